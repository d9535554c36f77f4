"""The rules, and the checks that need only the function and the access."""

from collections.abc import Iterator
from enum import StrEnum
from itertools import pairwise
from typing import Final

from holdfast.services.machine.functions.function import SimulatedFunction
from holdfast.services.machine.registers.capabilities import EXTENDED_CAPABILITIES, STANDARD_CAPABILITIES
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie import timing, walk_capabilities, walk_extended_capabilities

_DWORD_BYTES: Final = 4
_DECODING: Final = int(reg.Command.IO_SPACE | reg.Command.MEMORY_SPACE)


class Rule(StrEnum):
    """A rule for config accesses. The value describes an access that breaks it."""

    IN_RESET = "a request while its link was held down"
    LINK_DOWN = "more than a read of the Vendor ID while its link was down"
    YOUNG_LINK = "a request in the first 100 ms of its link"
    NOT_READY = "more than a read of the Vendor ID while it was not ready"
    AFTER_RESET = "a request within 100 ms of its reset"
    AFTER_POWER_STATE = "a request within 10 ms of a change of its power state"
    AFTER_VF_ENABLE = "a request within 100 ms of VF Enable"
    UNDEFINED_SPACE = "a request outside its header and capabilities"
    SHORT_BUS_RESET = "Secondary Bus Reset held for less than 1 ms"
    SUSPENDED_BRIDGE = "a bridge put into D3hot"
    BUSY_FLR = "an FLR while it could have transactions pending"
    LTR_BEFORE_PORT = "LTR enabled before it was enabled in the bridge above"
    LTR_BEFORE_LATENCIES = "LTR latencies changed after LTR was enabled"
    LTR_WIDTH = "LTR latencies not written as one dword"
    LATE_ARI_HIERARCHY = "ARI Capable Hierarchy changed after NumVFs was set"
    BAR_WHILE_DECODING = "a BAR or its size changed while it decoded"


def map_defined_space(function: SimulatedFunction) -> bytes:
    """Return a byte for each byte of config space: 1 in the header and in the capabilities, and 0 elsewhere.

    A capability that the simulator has not generated extends to the next one.
    """
    image = function.config_space.to_bytes()
    defined = bytearray(reg.CONFIG_SPACE_SIZE)
    ranges = [(0, reg.HEADER_SIZE), (reg.EXTENDED_START, reg.EXTENDED_START + _DWORD_BYTES)]
    for capabilities, templates, end in (
        (walk_capabilities(image), STANDARD_CAPABILITIES, reg.EXTENDED_START),
        (walk_extended_capabilities(image), EXTENDED_CAPABILITIES, reg.CONFIG_SPACE_SIZE),
    ):
        sizes = {} if function.spec.config_hex_dump else {item.identifier: item.size for item in templates}
        by_offset = sorted((offset, identifier) for identifier, offset in capabilities)
        for (offset, identifier), (following, _) in pairwise([*by_offset, (end, 0)]):
            ranges.append((offset, min(following, offset + sizes.get(identifier, end))))
    for start, stop in ranges:
        defined[start:stop] = b"\x01" * (stop - start)
    return bytes(defined)


def check_write(function: SimulatedFunction, offset: int, data: bytes, now: float) -> Iterator[Rule]:
    """Yield the rules that a write breaks by its value, or by its place in a sequence."""
    power_state = (function.value_written_to(reg.PM_CONTROL, offset, data) or 0) & reg.PM_POWER_STATE
    if power_state and function.spec.is_bridge:
        yield Rule.SUSPENDED_BRIDGE
    yield from _check_order(function, offset, data)
    if _starts_flr(function, offset, data) and _may_have_transactions(function, now):
        yield Rule.BUSY_FLR
    if function.get_register(reg.COMMAND) & _DECODING and _changes_bar(function, offset, data):
        yield Rule.BAR_WHILE_DECODING


def _check_order(function: SimulatedFunction, offset: int, data: bytes) -> Iterator[Rule]:
    if _find_changed_bits(function, reg.DEVICE_CONTROL_2, offset, data) & reg.DeviceControl2.LTR_ENABLE:
        is_enabling = not _has_ltr_enabled(function)
        if is_enabling and function.parent is not None and not _has_ltr_enabled(function.parent):
            yield Rule.LTR_BEFORE_PORT
    if any(_find_changed_bits(function, register, offset, data) for register in reg.LTR_REGISTERS):
        if _has_ltr_enabled(function):
            yield Rule.LTR_BEFORE_LATENCIES
        if len(data) < _DWORD_BYTES:
            yield Rule.LTR_WIDTH
    if function.get_register(reg.NUM_VFS):
        changed = _find_changed_bits(function, reg.SRIOV_CONTROL, offset, data)
        if changed & reg.SriovControl.ARI_CAPABLE_HIERARCHY:
            yield Rule.LATE_ARI_HIERARCHY


def list_quiet_periods(
    function: SimulatedFunction, offset: int, data: bytes
) -> Iterator[tuple[SimulatedFunction, float, Rule]]:
    """Yield the functions that must get no request after a write, each with the time and the rule."""
    if _starts_flr(function, offset, data):
        yield function, timing.FLR_COMPLETION_S, Rule.AFTER_RESET
    if _find_changed_bits(function, reg.PM_CONTROL, offset, data) & reg.PM_POWER_STATE:
        yield function, timing.PM_D3HOT_TO_D0_S, Rule.AFTER_POWER_STATE
    changes_vfs = _find_changed_bits(function, reg.SRIOV_CONTROL, offset, data) & reg.SriovControl.VF_ENABLE
    for virtual in function.virtual_functions() if changes_vfs and not function.vfs_enabled else ():
        yield virtual, timing.VF_ENABLE_TO_FIRST_CONFIG_S, Rule.AFTER_VF_ENABLE
    reports_link = function.port is not None and function.spec.link_active_reporting
    if changes_bus_reset(function, offset, data) and function.is_secondary_bus_in_reset and not reports_link:
        for child in function.children:
            yield child, timing.RESET_TO_FIRST_CONFIG_S, Rule.AFTER_RESET


def changes_bus_reset(function: SimulatedFunction, offset: int, data: bytes) -> bool:
    """Return whether a write sets or clears Secondary Bus Reset."""
    changed = _find_changed_bits(function, reg.BRIDGE_CONTROL, offset, data) if function.spec.is_bridge else 0
    return bool(changed & reg.BridgeControl.SECONDARY_BUS_RESET)


def _starts_flr(function: SimulatedFunction, offset: int, data: bytes) -> bool:
    """Return whether a write starts a Function Level Reset."""
    express = (function.value_written_to(reg.DEVICE_CONTROL, offset, data) or 0) & reg.DeviceControl.INITIATE_FLR
    advanced = (function.value_written_to(reg.AF_CONTROL, offset, data) or 0) & reg.AF_INITIATE_FLR
    return bool(advanced or (express and function.spec.flr))


def _may_have_transactions(function: SimulatedFunction, now: float) -> bool:
    if function.get_register(reg.COMMAND) & reg.Command.BUS_MASTER:
        return True
    waited_s = now - (function.pending_until - function.spec.pending_s)
    return function.has_transactions_pending(now) and waited_s < timing.TRANSACTIONS_PENDING_MAX_S


def _has_ltr_enabled(function: SimulatedFunction) -> bool:
    return bool(function.get_register(reg.DEVICE_CONTROL_2) & reg.DeviceControl2.LTR_ENABLE)


def _changes_bar(function: SimulatedFunction, offset: int, data: bytes) -> bool:
    sizes = reg.RESIZABLE_BAR_CONTROL[: len(function.spec.resizable_bar_indexes)]
    if any(_find_changed_bits(function, control, offset, data) for control in sizes):
        return True
    for bar in reg.BAR[: len(function.spec.bars)]:
        if function.value_written_to(bar, offset, data) not in {None, function.get_register(bar)}:
            return True
    return False


def _find_changed_bits(function: SimulatedFunction, register: reg.Register, offset: int, data: bytes) -> int:
    value = function.value_written_to(register, offset, data)
    return 0 if value is None else (value ^ function.get_register(register)) & register.rw

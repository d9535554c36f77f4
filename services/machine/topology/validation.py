"""Validate that the hardware in a topology file could exist. Each check yields error messages."""

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final, get_args

from holdfast.shared.pcie import Address, parse_function
from holdfast.shared.pcie import registers as reg

from .specs import (
    PORT_KINDS,
    PROPERTIES_BY_KIND,
    FunctionKind,
    FunctionSpec,
    InterruptVectorsSpec,
    InvalidHardwareError,
    SriovSpec,
    parse_error_names,
)

_EXPRESS_KINDS: Final[frozenset[FunctionKind]] = frozenset(get_args(FunctionKind)) - {"conventional"}
# Fields that only some kinds may have: name, whether it is set, the permitted kinds, and their name in messages.
_KIND_RESTRICTED_FIELDS: Final[
    tuple[tuple[str, Callable[[FunctionSpec], object], frozenset[FunctionKind], str], ...]
] = (
    ("slot", lambda spec: spec.slot, PORT_KINDS, "root ports and downstream ports"),
    ("dpc", lambda spec: spec.dpc, PORT_KINDS, "root ports and downstream ports"),
    ("cxl", lambda spec: spec.cxl, PORT_KINDS, "root ports and downstream ports"),
    ("intx", lambda spec: spec.intx, PORT_KINDS, "root ports and downstream ports"),
    (
        "link_active_reporting",
        lambda spec: not spec.link_active_reporting,
        PORT_KINDS,
        "root ports and downstream ports",
    ),
    ("rrs_visibility", lambda spec: not spec.rrs_visibility, frozenset({"root_port"}), "root ports"),
    ("collects", lambda spec: spec.associated_endpoints, frozenset({"event_collector"}), "event collectors"),
    ("ari", lambda spec: spec.ari, frozenset({"endpoint"}), "endpoints"),
    ("sriov", lambda spec: spec.sriov, frozenset({"endpoint"}), "endpoints"),
    ("acs", lambda spec: spec.acs, _EXPRESS_KINDS, "PCI Express functions"),
    ("ltr_enabled", lambda spec: spec.ltr_enabled, _EXPRESS_KINDS, "PCI Express functions"),
    ("ltr", lambda spec: spec.ltr, _EXPRESS_KINDS, "PCI Express functions"),
    ("resizable_bars", lambda spec: spec.resizable_bars, _EXPRESS_KINDS, "PCI Express functions"),
    ("pending_s", lambda spec: spec.pending_s, _EXPRESS_KINDS, "PCI Express functions"),
    ("suspends", lambda spec: spec.suspends, PORT_KINDS | {"upstream_port"}, "ports"),
    ("flr", lambda spec: spec.flr, _EXPRESS_KINDS, "PCI Express functions"),
    ("serial", lambda spec: spec.serial is not None, _EXPRESS_KINDS, "PCI Express functions"),
)
_MAX_BUS_NUMBER: Final = 0xFF
_ARI_FUNCTION_MASK: Final = 0xFF  # the function number in a requester ID, with ARI
# §6.13
_MAX_FUNCTION_NUMBER = 7
_MAX_ARI_FUNCTION_NUMBER = 0xFF
_MIN_BAR_BYTES: Final = 0x80  # §7.5.1.2.1: the minimum for a PCI Express memory BAR
_MAX_BAR_BYTES: Final = 0x0800_0000  # more would not fit below 4 GiB together with the rest
_MAX_BAR_COUNT: Final = 6
_DEVICE_MEMORY_START: Final = 0x8000_0000  # the firmware assigns addresses from here on
_SERIAL_NUMBER_BYTES: Final = 8


def validate_function(spec: FunctionSpec) -> None:
    """Validate one function in isolation. Raises InvalidHardwareError, naming the function."""
    for problem in _find_field_errors(spec):
        raise InvalidHardwareError(f"function {spec.address}: {problem}")


def validate_hierarchy(functions: tuple[FunctionSpec, ...]) -> None:
    """Validate that the functions are consistent with each other.

    Raises InvalidHardwareError, naming the one at fault.
    """
    for spec, problem in chain(
        _find_placement_errors(functions),
        _find_bus_conflicts(functions),
        _find_collector_errors(functions),
        _find_vf_address_conflicts(functions),
    ):
        raise InvalidHardwareError(f"function {spec.address}: {problem}")


def _find_field_errors(spec: FunctionSpec) -> Iterator[str]:
    if spec.is_bridge and (spec.bus is None or not spec.address.bus < spec.bus[0] <= spec.bus[1] <= _MAX_BUS_NUMBER):
        yield f"a {spec.kind} needs bus = [secondary, subordinate], above its own and at most 0xff"
    if not spec.is_bridge and spec.bus is not None:
        yield f"bus is valid only for bridges; kind is {spec.kind}"
    for name, is_set, kinds, owners in _KIND_RESTRICTED_FIELDS:
        if is_set(spec) and spec.kind not in kinds:
            yield f"{name} is valid only for {owners}; kind is {spec.kind}"
    if spec.intx and spec.vectors != InterruptVectorsSpec():
        yield "a port with intx has one interrupt line; remove `vectors`"
    if not spec.link_active_reporting and spec.slot is not None and spec.slot.hotplug:
        yield "a hotplug slot needs link_active_reporting (§7.5.3.6)"
    if not spec.present and PROPERTIES_BY_KIND[spec.kind].parent_kinds != PORT_KINDS:
        yield f"only a function below a port can be absent, not a {spec.kind}"
    if spec.sriov is not None:
        yield from _find_sriov_errors(spec, spec.sriov)
    yield from _find_config_errors(spec)
    yield from _find_bar_errors(spec)
    yield from _find_bar_reset_errors(spec)
    yield from _find_aer_and_quirk_errors(spec)
    if isinstance(spec.serial, str) and not _is_valid_serial(spec.serial):
        yield f"serial {spec.serial!r} is not eight bytes in hex, for example 00-11-22-33-44-55-66-77"


def _find_config_errors(spec: FunctionSpec) -> Iterator[str]:
    """Yield an error unless the captured config space is valid and matches the function's kind."""
    if not spec.config_hex_dump:
        return
    try:
        function = parse_function(spec.address, spec.captured_config_bytes, None)
    except ValueError as error:
        yield f"config: {error}"
        return
    if (
        function is None
        or function.kind.is_bridge != spec.is_bridge
        or function.kind.is_downstream_port != spec.is_port
    ):
        yield f"config is not that of a {spec.kind}"


def _find_sriov_errors(spec: FunctionSpec, sriov: SriovSpec) -> Iterator[str]:
    if not 0 <= sriov.enabled <= sriov.total or sriov.total < 1 or sriov.offset < 1 or sriov.stride < 1:
        yield "sriov needs total, offset and stride of at least 1, and enabled at most total"
    last = (spec.address.requester_id & _ARI_FUNCTION_MASK) + sriov.offset + sriov.stride * (sriov.total - 1)
    if last > (_MAX_ARI_FUNCTION_NUMBER if spec.ari else _MAX_FUNCTION_NUMBER):
        hint = "the highest is 255" if spec.ari else "without ari the highest is 7"
        yield f"the last of its virtual functions would be number {last}; {hint}"


def _find_bar_errors(spec: FunctionSpec) -> Iterator[str]:
    if spec.bars and spec.is_bridge:
        yield f"bars is valid only for endpoints; kind is {spec.kind}"
    if spec.msi_x_vector_count and not (spec.bars and 0 < spec.msi_x_vector_count <= reg.MSI_X_ENTRIES_MAX):
        yield f"msi_x is a number of vectors up to {reg.MSI_X_ENTRIES_MAX}, and needs a bar"
    if len(spec.bars) > _MAX_BAR_COUNT:
        yield f"{len(spec.bars)} bars; a function has at most {_MAX_BAR_COUNT}"
    for size in spec.bars:
        if not _MIN_BAR_BYTES <= size <= _MAX_BAR_BYTES or size & (size - 1):
            yield f"bar size {size:#x} is not a power of two from {_MIN_BAR_BYTES:#x} to {_MAX_BAR_BYTES:#x}"


def _find_bar_reset_errors(spec: FunctionSpec) -> Iterator[str]:
    if max(len(spec.bar_defaults), len(spec.resizable_bars)) > len(spec.bars):
        yield "bar_defaults and resizable_bars may have only one entry for each of bars"
    for size, address in zip(spec.bars, spec.bar_defaults, strict=False):
        if address % size or not 0 <= address < _DEVICE_MEMORY_START:
            yield f"bar default {address:#x} is not a multiple of the bar's size below {_DEVICE_MEMORY_START:#x}"
    for size, default in zip(spec.bars, spec.resizable_bars, strict=False):
        if default and (not reg.RESIZABLE_BAR_LEAST <= default <= size or default & (default - 1)):
            yield f"resizable bar size {default:#x} is not a power of two from 0x100000 to the bar's size"


def _find_aer_and_quirk_errors(spec: FunctionSpec) -> Iterator[str]:
    if spec.quirks and not spec.dpc:
        yield f"{', '.join(spec.quirks)} is a quirk of ports with dpc"
    if spec.latched_errors and not spec.aer:
        yield "stale names AER errors, and the function has no aer"
    try:
        parse_error_names(spec.latched_errors)
    except InvalidHardwareError as error:
        yield f"stale: {error}"


def _is_valid_serial(text: str) -> bool:
    try:
        return len(bytes.fromhex(text.replace("-", ""))) == _SERIAL_NUMBER_BYTES
    except ValueError:
        return False


def _find_placement_errors(functions: tuple[FunctionSpec, ...]) -> Iterator[tuple[FunctionSpec, str]]:
    """Check that each function is below a suitable bridge, on that bridge's secondary bus."""
    by_address = {spec.address: spec for spec in functions}
    for spec in functions:
        if spec.parent is None:
            continue
        parent = by_address.get(spec.parent)
        if parent is None:
            yield spec, f"its parent {spec.parent} is not in the file"
        elif parent.kind not in PROPERTIES_BY_KIND[spec.kind].parent_kinds:
            yield spec, f"a {spec.kind} cannot be under {parent.address}, an {parent.kind}"
        elif parent.bus is not None:
            secondary, subordinate = parent.bus
            if (spec.address.domain, spec.address.bus) != (parent.address.domain, secondary):
                yield spec, f"is under {parent.address}, whose secondary bus is {secondary:#04x}"
            if parent.is_port and spec.address.device and not spec.ari:
                yield spec, "a link has one device, number 0; a function number above 7 needs ari"
            if spec.bus is not None and spec.bus[1] > subordinate:
                yield spec, f"bus {spec.bus[1]:#04x} is above {subordinate:#04x}, the last of {parent.address}"


def _find_bus_conflicts(functions: tuple[FunctionSpec, ...]) -> Iterator[tuple[FunctionSpec, str]]:
    """Check that no two sibling bridges claim the same bus."""
    claimed: dict[tuple[int, Address | None, int], Address] = {}
    for spec in functions:
        for bus in range(spec.bus[0], spec.bus[1] + 1) if spec.bus else ():
            other = claimed.setdefault((spec.address.domain, spec.parent, bus), spec.address)
            if other != spec.address:
                yield spec, f"bus {bus:#04x} belongs to {other} already"


def _find_collector_errors(functions: tuple[FunctionSpec, ...]) -> Iterator[tuple[FunctionSpec, str]]:
    """Check that each event collector is on its endpoints' bus, and that each endpoint has only one (§7.9.10.2)."""
    by_address = {spec.address: spec for spec in functions}
    collected: dict[Address, Address] = {}
    for collector in functions:
        for address in collector.associated_endpoints:
            spec = by_address.get(address)
            other = collected.setdefault(address, collector.address)
            if spec is None or spec.kind != "integrated_endpoint":
                yield collector, f"collects {address}, which is not an integrated_endpoint in this file"
            if (address.domain, address.bus) != (collector.address.domain, collector.address.bus):
                yield collector, f"collects {address}, which is on another bus"
            if other != collector.address:
                yield collector, f"collects {address}, which reports to {other} already"


def _find_vf_address_conflicts(functions: tuple[FunctionSpec, ...]) -> Iterator[tuple[FunctionSpec, str]]:
    """Check that no function has the address of a virtual function, even a disabled one."""
    taken = {spec.address: spec.address for spec in functions}
    for spec in functions:
        for virtual in spec.sriov.vf_addresses(spec.address) if spec.sriov is not None else ():
            other = taken.setdefault(virtual, spec.address)
            if other != spec.address:
                yield spec, f"its virtual function {virtual} has the same address as {other}"

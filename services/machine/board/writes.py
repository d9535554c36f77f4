"""The side effects of a config write: resets, DPC triggers and slot commands.

`store_write` changes the bits, then `apply_write_effects` acts on them. In between, the interrupt levels are updated
for the bits that the write itself cleared or enabled.
"""

from typing import Final, NamedTuple

from holdfast.services.machine.functions.errors import trigger_dpc
from holdfast.services.machine.functions.function import SimulatedFunction
from holdfast.services.machine.functions.hang import Cure
from holdfast.services.machine.functions.port import hot_reset
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie import timing

_D0: Final = 0  # §7.5.2.2
_BUS_MASTER: Final = int(reg.Command.BUS_MASTER)


class SideEffectBits(NamedTuple):
    """The control bits whose transitions have side effects."""

    vfs_enabled: bool
    in_reset: bool
    power_state: int
    is_bus_master: bool


def store_write(function: SimulatedFunction, offset: int, data: bytes) -> SideEffectBits:
    """Change the writable bits, and return the control state from before the write.

    DPC Trigger Status cannot be cleared while RP Busy is set, and NumVFs is fixed while virtual functions are enabled
    (§9.3.3.7).
    """
    before = _read_control_state(function)
    containment = function.get_register(reg.DPC_STATUS)
    num_vfs = function.get_register(reg.NUM_VFS)
    _apply_bar_sizes(function)
    function.config_space.write_as_software(offset, len(data), int.from_bytes(data, "little"))
    _apply_bar_sizes(function)
    if containment & reg.DpcStatus.RP_BUSY:
        function.set_bits(reg.DPC_STATUS, containment & reg.DpcStatus.TRIGGER)
    if before.vfs_enabled:
        function.set_register(reg.NUM_VFS, num_vfs)
    return before


def _apply_bar_sizes(function: SimulatedFunction) -> None:
    """Give each resizable BAR the size in its control register, which a write or a reset may have changed."""
    for control, index in zip(reg.RESIZABLE_BAR_CONTROL, function.spec.resizable_bar_indexes, strict=False):
        exponent = (function.get_register(control) & reg.RESIZABLE_BAR_SIZE) >> reg.RESIZABLE_BAR_SIZE_SHIFT
        function.config_space.resize_bar(reg.BAR[index].offset, reg.RESIZABLE_BAR_LEAST << exponent)


def apply_write_effects(
    function: SimulatedFunction, before: SideEffectBits, offset: int, data: bytes, now: float
) -> None:
    """Apply the side effects of a config write, such as a reset. `before` is the state before the write."""
    if before.is_bus_master and not function.get_register(reg.COMMAND) & _BUS_MASTER:
        function.pending_until = now + function.spec.pending_s
    _apply_function_reset(function, before, offset, data, now)
    after = _read_control_state(function)
    _apply_secondary_bus_reset(function, before, after, now)
    if after.vfs_enabled and not before.vfs_enabled:
        for virtual in function.virtual_functions():
            virtual.config_space.hot_reset()
            virtual.ready_at = now + _ready_delay_s(virtual)
    port = function.port
    if port is None:
        return
    if (function.value_written_to(reg.LINK_CONTROL, offset, data) or 0) & reg.LinkControl.RETRAIN_LINK:
        port.link.retrain()
    if port.slot is not None:
        if function.value_written_to(reg.SLOT_STATUS, offset, data) is not None:
            port.slot.on_status_write()
        if function.value_written_to(reg.SLOT_CONTROL, offset, data) is not None:
            port.slot.on_control_write()
    software_trigger = (function.value_written_to(reg.DPC_CONTROL, offset, data) or 0) & reg.DpcControl.SOFTWARE_TRIGGER
    enabled = function.get_register(reg.DPC_CONTROL) & (
        reg.DpcControl.TRIGGER_ON_FATAL | reg.DpcControl.TRIGGER_ON_NONFATAL
    )
    if software_trigger and enabled:  # §7.9.14.3
        trigger_dpc(function, reg.DpcReason.SOFTWARE)


def _read_control_state(function: SimulatedFunction) -> SideEffectBits:
    return SideEffectBits(
        vfs_enabled=function.vfs_enabled,
        in_reset=function.is_secondary_bus_in_reset,
        power_state=function.get_register(reg.PM_CONTROL) & reg.PM_POWER_STATE,
        is_bus_master=bool(function.get_register(reg.COMMAND) & _BUS_MASTER),
    )


def _apply_function_reset(
    function: SimulatedFunction, before: SideEffectBits, offset: int, data: bytes, now: float
) -> None:
    """Reset the function on an FLR, or on a D3hot to D0 transition without No_Soft_Reset (§6.6.2, §5.3.1.4).

    Resetting a physical function clears VF Enable, which removes its virtual functions (§9.2.2.2).
    """
    express = (function.value_written_to(reg.DEVICE_CONTROL, offset, data) or 0) & reg.DeviceControl.INITIATE_FLR
    advanced = (function.value_written_to(reg.AF_CONTROL, offset, data) or 0) & reg.AF_INITIATE_FLR
    if (function.spec.flr and express) or advanced:
        function.config_space.hot_reset()
        function.ready_at = now + _ready_delay_s(function)
    elif function.spec.pm_reset and (before.power_state, _read_control_state(function).power_state) == (
        reg.PM_D3HOT,
        _D0,
    ):
        function.config_space.hot_reset()
        function.ready_at = now + timing.PM_D3HOT_TO_D0_S
    else:
        return
    if (above := function.port_above()) is not None:
        above.apply_cure(Cure.FUNCTION_RESET, function.address)


def _apply_secondary_bus_reset(
    bridge: SimulatedFunction, before: SideEffectBits, after: SideEffectBits, now: float
) -> None:
    """Reset the functions below a bridge. Below a port the link going down resets them again, which is harmless."""
    if after.in_reset and not before.in_reset:
        for port in filter(None, (function.port for function in bridge.subtree())):
            port.apply_cure(Cure.BUS_RESET)
    for child in bridge.children:
        if after.in_reset and not before.in_reset:
            hot_reset(child.subtree())
        elif before.in_reset and not after.in_reset:
            child.ready_at = now + _ready_delay_s(child)


def _ready_delay_s(function: SimulatedFunction) -> float:
    above = function.port_above()
    return function.spec.ready_delay_s if above is None else above.ready_delay_s(function)

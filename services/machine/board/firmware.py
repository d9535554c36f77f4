"""Firmware setup at power-on: bus numbers, memory and enables, all set through ordinary config writes."""

from collections.abc import Iterable, Sequence
from typing import Final

from holdfast.services.machine.functions.function import SimulatedFunction
from holdfast.services.machine.registers.capabilities import encode_bar_size
from holdfast.services.machine.topology.specs import InvalidHardwareError, SlotSpec
from holdfast.shared.pcie import NEVER_RESTORED_BITS
from holdfast.shared.pcie import registers as reg

_MMIO_START: Final = 0x8000_0000  # our choice: device memory below 4 GiB ...
_MMIO_END: Final = 0xFEC0_0000  # ... up to the interrupt controllers
_BRIDGE_WINDOW_GRANULARITY: Final = 0x0010_0000  # §7.5.1.3.8: bridge windows come in units of 1 MiB
# Linux hpmemsize: space for the next card in a hotplug slot.
_HOTPLUG_MEMORY_RESERVE: Final = 2 * _BRIDGE_WINDOW_GRANULARITY
_WINDOW_SHIFT: Final = 16
_IO_WINDOW_DISABLED: Final = 0x00F0  # §7.5.1.3.6: base above limit
_PREFETCHABLE_WINDOW_DISABLED: Final = 0xFFF0
_LTR_LATENCY: Final = 0x1003  # 3 ms, as on common workstations
_MSI_ADDRESS: Final = 0xFEE0_0000
_MSI_32_VECTORS: Final = 0x0050  # §7.7.1.2: Multiple Message Enable 101b
_COMMAND_ENABLES: Final = (
    reg.Command.MEMORY_SPACE | reg.Command.BUS_MASTER | reg.Command.SERR | reg.Command.INTX_DISABLE
)
_ROOT_ERROR_ENABLES: Final = (
    reg.RootErrorCommand.CORRECTABLE_ENABLE | reg.RootErrorCommand.NONFATAL_ENABLE | reg.RootErrorCommand.FATAL_ENABLE
)
_DPC_TRIGGER_BITS_BY_NAME: Final = {
    "fatal": reg.DpcControl.TRIGGER_ON_FATAL,
    "nonfatal": reg.DpcControl.TRIGGER_ON_NONFATAL,
    "off": 0,
}


def configure_functions(roots: Iterable[SimulatedFunction]) -> None:
    """Configure all functions. Raises InvalidHardwareError where the devices do not fit into memory."""
    cursor = _MMIO_START
    for root in roots:
        cursor = _assign_memory(root, cursor)
        for function in root.subtree():
            if function.spec.config_hex_dump:
                _configure_from_capture(function)
            else:
                _configure_defaults(function)
    if cursor > _MMIO_END:
        raise InvalidHardwareError(
            f"the BARs need {cursor - _MMIO_START:#x} bytes; the memory window has {_MMIO_END - _MMIO_START:#x}"
        )


def list_resources(function: SimulatedFunction) -> tuple[tuple[int, int], ...]:
    """Return the start and size of all six BARs; none for a captured function, whose sizes are unknown."""
    sizes = () if function.spec.config_hex_dump else (*function.spec.bars, *(0,) * len(reg.BAR))
    return tuple((size and function.get_register(bar), size) for bar, size in zip(reg.BAR, sizes, strict=False))


def configure_new_functions(port: SimulatedFunction, new: Sequence[SimulatedFunction]) -> None:
    """Configure endpoints in the free part of their port's window. One with a BAR that does not fit stays disabled."""
    base, limit = (port.get_register(row) << _WINDOW_SHIFT for row in (reg.MEMORY_BASE, reg.MEMORY_LIMIT))
    taken = [item for child in port.children if child not in new for item in list_resources(child) if item[0]]
    needs = [(size, bar, item) for item in new for bar, size in zip(reg.BAR, item.spec.bars, strict=False)]
    for size, bar, function in sorted(needs, key=lambda need: -need[0]):
        start = _align_up(base, size)
        for other, other_size in sorted(taken):
            if other < start + size and start < other + other_size:
                start = _align_up(other + other_size, size)
        if start + size <= limit + _BRIDGE_WINDOW_GRANULARITY:
            function.write_as_software(bar, start)
            taken.append((start, size))
        else:
            function.write_as_software(bar, 0)  # it does not fit, so it stays unassigned
    for function in new:
        if function.spec.config_hex_dump:
            _configure_from_capture(function)
        elif all(start for start, size in list_resources(function) if size):
            _configure_defaults(function)


def _assign_memory(function: SimulatedFunction, cursor: int) -> int:
    """Assign memory to the function and its subtree, starting at `cursor`. Return the end address.

    A function captured from a real host keeps its addresses.
    """
    if function.spec.config_hex_dump:
        for child in function.children:
            cursor = _assign_memory(child, cursor)
        return cursor
    if not function.spec.is_bridge:
        for register, size in zip(reg.BAR, function.spec.bars, strict=False):
            cursor = _align_up(cursor, size)
            function.write_as_software(register, cursor)
            cursor += size
        return cursor
    start = end = _align_up(cursor, _BRIDGE_WINDOW_GRANULARITY)
    for child in function.children:
        end = _assign_memory(child, end)
    slot = function.spec.slot
    reserve = _HOTPLUG_MEMORY_RESERVE if slot is not None and slot.hotplug else _BRIDGE_WINDOW_GRANULARITY
    end = _align_up(max(end, start + reserve), _BRIDGE_WINDOW_GRANULARITY)
    function.write_as_software(reg.MEMORY_BASE, start >> _WINDOW_SHIFT)
    function.write_as_software(reg.MEMORY_LIMIT, (end - 1) >> _WINDOW_SHIFT)
    return end


def _configure_from_capture(function: SimulatedFunction) -> None:
    """Write the config space captured from a real host, including registers that Holdfast does not know."""
    captured = function.spec.captured_config_bytes
    function.config_space.write_as_software(0, len(captured), int.from_bytes(captured, "little"))
    for register, action_bits in NEVER_RESTORED_BITS.items():
        function.clear_bits(register, action_bits)
    if function.spec.is_bridge:  # it may have been captured while it was runtime-suspended
        function.clear_bits(reg.PM_CONTROL, reg.PM_POWER_STATE)


def _configure_defaults(function: SimulatedFunction) -> None:
    """Apply the firmware's default settings. Writes to a capability that the function lacks are ignored."""
    spec = function.spec
    ari = any(child.caps.ari for child in function.children)
    if spec.bus is not None:
        function.write_as_software(reg.PRIMARY_BUS, spec.address.bus)
        function.write_as_software(reg.SECONDARY_BUS, spec.bus[0])
        function.write_as_software(reg.SUBORDINATE_BUS, spec.bus[1])
        function.write_as_software(reg.IO_BASE_LIMIT, _IO_WINDOW_DISABLED)
        function.write_as_software(reg.PREFETCHABLE_BASE, _PREFETCHABLE_WINDOW_DISABLED)
        function.write_as_software(reg.BRIDGE_CONTROL, reg.BridgeControl.SERR)
    function.write_as_software(reg.MSI_ADDRESS, _MSI_ADDRESS)
    function.write_as_software(reg.MSI_CONTROL, 0 if spec.intx else reg.MsiControl.ENABLE | _MSI_32_VECTORS)
    if spec.surprise_down_masked:
        function.set_bits(reg.UNCORRECTABLE_MASK, reg.Uncorrectable.SURPRISE_DOWN)
    function.write_as_software(reg.DEVICE_CONTROL, function.get_register(reg.DEVICE_CONTROL) | reg.ERROR_REPORTING)
    function.write_as_software(
        reg.DEVICE_CONTROL_2, reg.DeviceControl2.ARI_FORWARDING_ENABLE if spec.is_port and ari else 0
    )
    if spec.ltr_enabled and function.physical_function is None:
        _enable_ltr(function)
    for control, index in zip(reg.RESIZABLE_BAR_CONTROL, spec.resizable_bar_indexes, strict=False):
        function.write_as_software(control, encode_bar_size(spec.bars[index]))
    function.write_as_software(reg.ROOT_CONTROL, reg.RootControl.RRS_SOFTWARE_VISIBILITY)
    function.write_as_software(reg.ROOT_ERROR_COMMAND, _ROOT_ERROR_ENABLES)
    function.write_as_software(
        reg.DPC_CONTROL, _DPC_TRIGGER_BITS_BY_NAME[spec.dpc_trigger] | reg.DpcControl.INTERRUPT_ENABLE
    )
    if spec.sriov is not None and spec.sriov.enabled:
        function.write_as_software(reg.NUM_VFS, spec.sriov.enabled)
        hierarchy = reg.SriovControl.ARI_CAPABLE_HIERARCHY if spec.ari else 0
        function.write_as_software(
            reg.SRIOV_CONTROL, reg.SriovControl.VF_ENABLE | reg.SriovControl.VF_MEMORY_SPACE | hierarchy
        )
    if spec.slot is not None and spec.slot.hotplug:
        function.write_as_software(reg.SLOT_CONTROL, _initial_slot_control(spec.slot, occupied=bool(function.children)))
    function.write_as_software(
        reg.COMMAND, _COMMAND_ENABLES & ~reg.Command.INTX_DISABLE if spec.intx else _COMMAND_ENABLES
    )


def _enable_ltr(function: SimulatedFunction) -> None:
    """Enable LTR in a function, and in every bridge above it (§6.18)."""
    for register in reg.LTR_REGISTERS:
        function.write_as_software(register, _LTR_LATENCY)
    for item in function.path_to_root():
        item.set_bits(reg.DEVICE_CONTROL_2, reg.DeviceControl2.LTR_ENABLE)


def _initial_slot_control(slot: SlotSpec, *, occupied: bool) -> int:
    """Return Slot Control with the enables for the features of the slot and its initial indicator states."""
    bits = reg.SlotControl
    optional = (
        (slot.button, bits.ATTENTION_BUTTON_ENABLE),
        (slot.mrl, bits.MRL_CHANGED_ENABLE),
        (slot.power_controller, bits.POWER_FAULT_ENABLE),
        (slot.command_completed, bits.COMMAND_COMPLETED_ENABLE),
    )
    control = bits.HOTPLUG_INTERRUPT_ENABLE | bits.PRESENCE_CHANGED_ENABLE | bits.LINK_STATE_CHANGED_ENABLE
    power = reg.Indicator.ON if occupied else reg.Indicator.OFF
    indicators = reg.Indicator.OFF << reg.ATTENTION_INDICATOR_SHIFT | power << reg.POWER_INDICATOR_SHIFT
    return control | indicators | sum(bit for is_present, bit in optional if is_present)


def _align_up(value: int, size: int) -> int:
    return -(-value // size) * size

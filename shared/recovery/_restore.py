"""Restore config space after a reset: check the identity first, then write each register that differs, in order.

Only differences are written, so a second run writes nothing. The lease's mask stays in place: the Presence and Link
State Changed enables stay clear, and Surprise Down stays masked, until the lease closes. Bits that would start a reset
are never written, whatever the snapshot has.

A firmware or FPGA reload may change the layout of config space. A register of the old layout would then overwrite
whatever is at that offset now. So if a device was expected to change, the header of each capability is checked first.
The type 0 or type 1 header is always in the same place, and needs no check.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final

import msgspec

from holdfast.shared.handover.config_loss import has_address, iter_memory_addresses
from holdfast.shared.pcie import (
    Address,
    Capabilities,
    Function,
    IdentityField,
    RegisterValue,
    Topology,
    all_ones,
    is_answered,
    timing,
)
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.config_access import (
    Pause,
    RunOperations,
    modify_op,
    read_op,
    read_op_at,
    run_operation_groups,
    run_operations,
    set_bit,
    write_op,
    write_op_at,
)
from holdfast.shared.protocol.fabric import Operation, SavedFunction, SavedRegister, SavedReporting, SavedSlot

from ._identity import configuration_read_ops, list_saved_bars, split_configuration
from ._reactions import DPC_TRIGGER_ENABLES

# A function may drop a write just after it has become ready. Linux also writes and reads back
# (pci_restore_config_dword), and also gives up silently: the VERIFY step and the driver detect a failure.
MAX_RESTORE_ATTEMPTS: Final = 3
# §7.5.1.1.3: I/O, memory, bus master, SERR# and interrupt disable. A reset clears them all.
_COMMAND_ENABLES: Final = 0x0507
DISABLED_COMMAND: Final = int(reg.Command.INTX_DISABLE)  # as Linux writes it before a reset (pci_dev_save_and_disable)
_DECODING: Final = int(reg.Command.IO_SPACE | reg.Command.MEMORY_SPACE)
_BAR_REGISTERS: Final = (*reg.BAR, reg.RESIZABLE_BAR_CONTROL[0])
_MASK_REGISTERS: Final = (reg.SLOT_CONTROL, reg.UNCORRECTABLE_MASK, reg.DPC_CONTROL)
# The width of the id at the start of a capability.
_CAPABILITY_ID_BYTES: Final = 1
_EXTENDED_ID_BYTES: Final = 2
_CAPABILITY_IDS: Final = {
    capability.name.lower(): {int(capability)} for capability in (*reg.CapabilityId, *reg.ExtendedCapabilityId)
} | {"virtual_channel": {int(reg.ExtendedCapabilityId.VIRTUAL_CHANNEL), reg.VIRTUAL_CHANNEL_BESIDE_MFVC}}
# The capability registers that a snapshot may contain.
_CAPABILITY_REGISTERS: Final = (
    *reg.RESIZABLE_BAR_CONTROL, *reg.VF_RESIZABLE_BAR_CONTROL, *reg.VC_RESOURCE_CONTROL, *reg.TPH_TAGS_TABLE,
    *reg.POWER_MANAGEMENT_REGISTERS, reg.MSI_MASK, reg.MSI_MASK_32, *reg.MSI_REGISTERS, reg.MSI_DATA_32,
    *reg.EXPRESS_REGISTERS, *reg.AER_ROOT_REGISTERS, *reg.DPC_ROOT_REGISTERS, reg.PCI_X_COMMAND,
    *reg.FIXED_LAYOUT_CAPABILITIES, *reg.MFVC_RESOURCE_CONTROL,
)  # fmt: skip

# For each register: its field in SavedReporting, and the error reporting bits that are cleared.
_REPORTING_BITS_BY_REGISTER: Final[dict[reg.Register, tuple[str, int]]] = {
    reg.COMMAND: ("command", int(reg.Command.SERR)),
    reg.BRIDGE_CONTROL: ("bridge_control", int(reg.BridgeControl.SERR)),
    reg.DEVICE_CONTROL: (
        "device_control",
        int(reg.DeviceControl.NONFATAL_REPORTING | reg.DeviceControl.FATAL_REPORTING),
    ),
}


class RestoreTarget(msgspec.Struct, frozen=True):
    """A function to restore: its topology entry, its saved state, and the lease's constraints on it."""

    function: Function
    saved: SavedFunction
    slot: SavedSlot | None = None  # its slot, if the lease masks it
    accepted_fields: tuple[IdentityField, ...] = ()
    quarantined: bool = False  # its link must stay down
    firmware_owned: bool = False  # its AER and DPC registers must not be written
    saved_reporting: SavedReporting | None = None  # if the lease has disabled its error reporting
    has_pciehp: bool = False  # its mask was postponed, so no bind at the close would set its enables again
    port: Function | None = None  # directly above it


async def find_still_configured(
    targets: tuple[RestoreTarget, ...], topology: Topology, *, may_have_moved: bool
) -> tuple[RestoreTarget, ...]:
    """Return the functions that were not reset, or that their driver, the kernel or a tool has configured again.

    A reset clears Command and the bus numbers, and takes the BARs' addresses. `restore_config` writes Command last, so
    an interrupted restore does not count. `may_have_moved`: the kernel may have enumerated them again, which assigns
    BARs but leaves Command to a driver.
    """
    results = await run_operation_groups(
        [read_op(target.function, reg.SECONDARY_BUS), read_op(target.function, reg.COMMAND)]
        if target.function.kind.is_bridge
        else configuration_read_ops(target.function, topology)
        for target in targets
    )
    return tuple(
        target
        for target, values in zip(targets, results, strict=True)
        if _is_configured(target, values) or (may_have_moved and _have_bars_moved(target, values))
    )


def _is_configured(target: RestoreTarget, values: Sequence[RegisterValue]) -> bool:
    command = values[-1]
    if not is_answered(command) or not command & _COMMAND_ENABLES:
        return False
    if target.function.kind.is_bridge:
        return is_answered(values[0]) and values[0] != 0
    if command == DISABLED_COMMAND and _saved_value(target, reg.COMMAND) != DISABLED_COMMAND:
        return False  # its reset was interrupted
    saved_bars = list_saved_bars(target.saved)
    valid, bars, _ = split_configuration(values, saved_bars)
    return not has_address(saved_bars) or has_address(bars, valid)


def _have_bars_moved(target: RestoreTarget, values: Sequence[RegisterValue]) -> bool:
    """Return whether an endpoint has a BAR address that neither a reset nor a restore would have left."""
    if target.function.kind.is_bridge:
        return False
    saved_bars = list_saved_bars(target.saved)
    valid, bars, _ = split_configuration(values)
    new_addresses = {*iter_memory_addresses(bars)} - {*iter_memory_addresses(saved_bars)}
    return any(map(valid.includes, new_addresses))


def _saved_value(target: RestoreTarget, register: reg.Register) -> int:
    """Return the saved value of a register; 0 if it has none."""
    offset = target.function.register_offset(register) if target.function.has_register(register) else None
    return next((saved.value for saved in target.saved.registers if saved.offset == offset), 0)


def keep_only_mask_registers(target: RestoreTarget) -> RestoreTarget:
    """Return a port with only those saved registers that hold the lease's mask."""
    offsets = {target.function.register_offset(row) for row in _MASK_REGISTERS if target.function.has_register(row)}
    kept = tuple(saved for saved in target.saved.registers if saved.offset in offsets)
    return msgspec.structs.replace(target, saved=msgspec.structs.replace(target.saved, registers=kept))


async def wake_from_d3hot(targets: tuple[RestoreTarget, ...]) -> None:
    """Return functions that were saved in D0 from D3hot to D0, and wait.

    This finishes an interrupted power management reset. The transition resets a function whose No_Soft_Reset is clear
    (§5.3.1.4), so any write in the same step would be lost.
    """
    candidates = tuple(target.function for target in targets if _was_in_d0(target))
    values = await run_operations(read_op(function, reg.PM_CONTROL) for function in candidates)
    wake_operations = tuple(
        modify_op(function, reg.PM_CONTROL, mask=reg.PM_POWER_STATE, value=0)
        for function, control in zip(candidates, values, strict=True)
        if is_answered(control) and control & reg.PM_POWER_STATE
    )
    if wake_operations:
        await RunOperations(wake_operations)
        await Pause(timing.PM_SLOWEST_CHANGE_S)


def _was_in_d0(target: RestoreTarget) -> bool:
    if not target.function.has_register(reg.PM_CONTROL):
        return False
    offset = target.function.register_offset(reg.PM_CONTROL)
    return any(saved.offset == offset and not saved.value & reg.PM_POWER_STATE for saved in target.saved.registers)


async def drop_moved_capabilities(target: RestoreTarget) -> RestoreTarget:
    """Return `target` without the registers of capabilities that are no longer where they were."""
    capabilities = msgspec.structs.asdict(target.function.capabilities)
    ids = {base: _CAPABILITY_IDS[name] for name, base in capabilities.items() if base}
    address = target.saved.address
    values = await run_operations(
        read_op_at(address, base, _EXTENDED_ID_BYTES if base >= reg.EXTENDED_START else _CAPABILITY_ID_BYTES)
        for base in ids
    )
    moved = {
        base
        for (base, expected), actual in zip(ids.items(), values, strict=True)
        if not is_answered(actual) or actual not in expected
    }

    def is_valid(register: SavedRegister) -> bool:
        """Return whether a register is in the header, or in a capability that has not moved."""
        starts = (base for base in ids if base <= register.offset)
        return register.offset < reg.HEADER_SIZE or max(starts, default=0) not in moved

    kept = tuple(saved for saved in target.saved.registers if is_valid(saved))
    return msgspec.structs.replace(target, saved=msgspec.structs.replace(target.saved, registers=kept))


async def restore_config(targets: tuple[RestoreTarget, ...]) -> None:
    """Write back the registers that differ, function by function, in the order in which they were saved.

    The caller must have verified the identity of every target (docs/design/leases.md#rolling-forward).
    """
    await _restore_prerequisites(targets)
    registers = tuple((target, register) for target in targets for register in _restorable_registers(target))
    for attempt in range(MAX_RESTORE_ATTEMPTS + 1):
        values = await run_operations(
            read_op_at(target.saved.address, register.offset, register.width) for target, register in registers
        )
        corrections = (
            _correcting_write(target, register, current)
            for (target, register), current in zip(registers, values, strict=True)
        )
        writes = tuple(write for write in corrections if write is not None)
        if not writes:
            return
        if attempt < MAX_RESTORE_ATTEMPTS - 1:
            commands = {
                target.saved.address: current
                for (target, register), current in zip(registers, values, strict=True)
                if register.offset == reg.COMMAND.offset
            }
            writes = tuple(_postpone_decoding(targets, writes, commands))
        await RunOperations(writes)


def _postpone_decoding(
    targets: tuple[RestoreTarget, ...], writes: Sequence[Operation], commands: Mapping[Address, RegisterValue]
) -> Iterator[Operation]:
    """Keep a function from decoding until its BARs have read back. One that has dropped a write decodes anywhere."""
    for target in targets:
        own = [write for write in writes if write.function == target.saved.address]
        bars = {target.function.register_offset(row) for row in _BAR_REGISTERS if target.function.has_register(row)}
        if not target.function.kind.is_bridge and any(write.offset in bars for write in own):
            command = commands.get(target.saved.address, 0)
            if is_answered(command) and command & _DECODING:
                yield write_op(target.function, reg.COMMAND, DISABLED_COMMAND)
            own = [write for write in own if write.offset != reg.COMMAND.offset]
        yield from own


async def _restore_prerequisites(targets: tuple[RestoreTarget, ...]) -> None:
    """Set the bits that must be set before the saved registers are written, and that are not restored in time.

    A port clears LTR Mechanism Enable when its link drops, and would then reject the card's messages (§7.5.3.16).
    The addresses of virtual functions depend on ARI Capable Hierarchy, so it precedes NumVFs (§9.3.3.3.5).
    """
    ltr = int(reg.DeviceControl2.LTR_ENABLE)
    ari = int(reg.SriovControl.ARI_CAPABLE_HIERARCHY)
    bits = [
        (target.function, reg.SRIOV_CONTROL, ari) for target in targets if _saved_value(target, reg.SRIOV_CONTROL) & ari
    ]
    ports = {
        target.port.address: target.port
        for target in targets
        if target.port is not None and _saved_value(target, reg.DEVICE_CONTROL_2) & ltr
    }
    bits += [(port, reg.DEVICE_CONTROL_2, ltr) for port in ports.values()]
    if not bits:
        return
    values = await run_operations(read_op(function, register) for function, register, _ in bits)
    for (function, register, bit), value in zip(bits, values, strict=True):
        if is_answered(value) and not value & bit:
            await set_bit(function, register, bit)


def _restorable_registers(target: RestoreTarget) -> list[SavedRegister]:
    """Return the saved registers that this lease may write, in order.

    The two LTR latencies come first, as one dword: they must precede the enable bit, and some cards take no other width
    (pci_restore_ltr_state).
    """
    function = target.function
    registers = [
        saved
        for saved in target.saved.registers
        if not (target.firmware_owned and is_error_register(function, saved.offset, saved.width))
    ]
    offsets = [function.register_offset(row) for row in reg.LTR_REGISTERS if function.has_register(row)]
    others = [saved for saved in registers if saved.offset not in offsets]
    if len(others) == len(registers):
        return registers
    latencies = _saved_value(target, reg.LTR_NO_SNOOP) << 16 | _saved_value(target, reg.LTR_SNOOP)
    return [SavedRegister(offsets[0], 4, latencies), *others]


def is_error_register(function: Function, offset: int, width: int) -> bool:
    """Return whether an access touches the AER or DPC capability, which the firmware owns if it is firmware first."""
    caps = function.capabilities
    root = function.kind.receives_errors
    tables = (
        (caps.aer, reg.AER_ROOT_REGISTERS if root else reg.AER_REGISTERS),
        (caps.dpc, reg.DPC_ROOT_REGISTERS if root else reg.DPC_REGISTERS),
    )
    for base, table in tables:
        if not base:
            continue
        end = base + max(row.offset + row.width for row in table)
        if base < offset + width and offset < end:
            return True
    return False


def _correcting_write(target: RestoreTarget, register: SavedRegister, current: RegisterValue) -> Operation | None:
    """Return the write that corrects a register, or None. A register that does not respond is not written (P9).

    A difference in read-only bits is ignored. The writable bits of a BAR depend on its size, but the others read as
    before, so all its bits are compared.
    """
    if not is_answered(current):
        return None
    value = value_to_restore(target, register, current)
    capabilities = target.function.capabilities
    is_bridge = target.function.kind.is_bridge
    writable = _writable_bits(capabilities, is_bridge=is_bridge).get((register.offset, register.width), 0)
    if not (current ^ value) & (writable or all_ones(register.width)):
        return None
    return write_op_at(target.saved.address, register.offset, register.width, value)


@lru_cache(maxsize=256)
def _writable_bits(capabilities: Capabilities, *, is_bridge: bool) -> dict[tuple[int, int], int]:
    """Return the writable bits of every register that the function may have, by offset and width.

    If a list of registers is shorter in this function, the next capability may start within its range.
    """
    header = reg.TYPE1_HEADER_REGISTERS if is_bridge else reg.TYPE0_HEADER_REGISTERS
    writable = {(register.offset, register.width): register.rw for register in header}
    starts = sorted(base for base in msgspec.structs.astuple(capabilities) if base)
    starts.append(reg.CONFIG_SPACE_SIZE)
    for register in _CAPABILITY_REGISTERS:
        base = capabilities.base_offset(register)
        if not base:
            continue
        next_start = starts[bisect_right(starts, base)]
        if base + register.offset < next_start:
            writable[base + register.offset, register.width] = register.rw
    return writable


def value_to_restore(target: RestoreTarget, register: SavedRegister, current: int) -> int:
    """Return the value to write: the saved one, without reset bits, and with the lease's mask applied."""
    function = target.function
    slot = target.slot
    link_disable = int(reg.LinkControl.LINK_DISABLE)
    masks_surprise_down = slot is not None and slot.surprise_down_masked is not None
    surprise_down = int(reg.Uncorrectable.SURPRISE_DOWN)
    # Register, whether the row applies, the bits that are not restored, and their value instead.
    rows = (
        (reg.BRIDGE_CONTROL, function.kind.is_bridge, int(reg.BridgeControl.SECONDARY_BUS_RESET), 0),
        # A function that was runtime-suspended when it was saved stays in D0. A bridge in D3hot would forward nothing.
        (reg.PM_CONTROL, True, reg.PM_POWER_STATE, current & reg.PM_POWER_STATE),
        (reg.LINK_CONTROL, True, int(reg.LinkControl.RETRAIN_LINK), 0),
        (reg.LINK_CONTROL, True, link_disable, current & link_disable if target.quarantined else 0),
        (reg.SLOT_CONTROL, slot is not None and slot.native_hotplug, int(reg.MASKED_SLOT_ENABLES), 0),
        (reg.SLOT_CONTROL, target.has_pciehp, all_ones(register.width), current),
        (reg.DPC_CONTROL, slot is not None and bool(slot.dpc_triggers), DPC_TRIGGER_ENABLES, 0),
        (reg.UNCORRECTABLE_MASK, masks_surprise_down, surprise_down, surprise_down),
    )
    value = register.value
    for row, applies, bits, replacement in rows:
        if applies and function.has_register(row) and function.register_offset(row) == register.offset:
            value = value & ~bits | replacement
    if target.saved_reporting is not None:
        value &= ~disabled_reporting_bits(function, target.saved_reporting, register)
    return value


# --- Disabling error reporting ---
#
# Masking Surprise Down is not enough for some servers: their firmware restarts the host at any fatal message or SERR,
# and a firmware reload causes both. `hold --disable-error-reporting` requests this. Closing the lease sets exactly the
# bits that were set before.


def error_reporting_registers(function: Function) -> tuple[reg.Register, ...]:
    """Return the registers that have the function's error reporting enables."""
    return tuple(
        register
        for register in _REPORTING_BITS_BY_REGISTER
        if function.has_register(register) and (register is not reg.BRIDGE_CONTROL or function.kind.is_bridge)
    )


def make_saved_reporting(function: Function, register_values: tuple[int, ...]) -> SavedReporting:
    """Return the reporting bits that are set, given the values of `error_reporting_registers` in order."""
    values = dict(zip(error_reporting_registers(function), register_values, strict=True))
    enabled = {field: values.get(register, 0) & bits for register, (field, bits) in _REPORTING_BITS_BY_REGISTER.items()}
    return SavedReporting(function=function.address, **enabled)


def disabled_reporting_bits(function: Function, saved: SavedReporting, register: SavedRegister) -> int:
    """Return the bits of a saved register that stay clear while the lease is open."""
    location = register.offset, register.width
    for row in error_reporting_registers(function):
        if (function.register_offset(row), row.width) == location:
            return _saved_bits(saved, row)
    return 0


def disable_reporting_ops(function: Function, saved: SavedReporting) -> tuple[Operation, ...]:
    """Return the writes that clear the saved error reporting bits."""
    return _error_reporting_ops(function, saved, enable=False)


def restore_reporting_ops(function: Function, saved: SavedReporting) -> tuple[Operation, ...]:
    """Return the writes that set the saved error reporting bits again, and no others."""
    return _error_reporting_ops(function, saved, enable=True)


def _saved_bits(saved: SavedReporting, register: reg.Register) -> int:
    field, _ = _REPORTING_BITS_BY_REGISTER[register]
    bits: int = getattr(saved, field)
    return bits


def _error_reporting_ops(function: Function, saved: SavedReporting, *, enable: bool) -> tuple[Operation, ...]:
    return tuple(
        modify_op(function, register, mask=bits, value=bits if enable else 0)
        for register in error_reporting_registers(function)
        if (bits := _saved_bits(saved, register))
    )

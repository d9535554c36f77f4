"""Snapshots of each function's registers as software configured them, updated at every write by software.

After containment everything below the port reads all ones, and a hot reset clears Slot Control and the bus numbers. The
snapshot is then the only record of the values to restore (docs/design/leases.md#opening).

It holds each slot's enables as software set them. Neither a lease's mask nor the writes of a restore appear in it.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

import msgspec

from holdfast.services.fabric.hardware.interface import Resources
from holdfast.services.fabric.hardware.register_bits import written_bits_at
from holdfast.shared.handover.config_loss import has_address
from holdfast.shared.pcie import NEVER_RESTORED_BITS, Function, Incarnation, list_restore_writes, read_from_image
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.config_access import decode_link_rate
from holdfast.shared.protocol.fabric import Operation, SavedLink, SavedRegister, SavedReporting, SavedSlot, Verb
from holdfast.shared.recovery import DPC_TRIGGER_ENABLES, disabled_reporting_bits

_COMMAND_ENABLES: Final = int(reg.Command.IO_SPACE | reg.Command.MEMORY_SPACE | reg.Command.BUS_MASTER)
_SURPRISE_DOWN: Final = int(reg.Uncorrectable.SURPRISE_DOWN)
# The bits that a mask changes.
_MASK_BITS_BY_REGISTER: Final = {reg.SLOT_CONTROL: int(reg.MASKED_SLOT_ENABLES), reg.UNCORRECTABLE_MASK: _SURPRISE_DOWN}
_HOLD_MASK_BITS: Final = _MASK_BITS_BY_REGISTER | {reg.DPC_CONTROL: DPC_TRIGGER_ENABLES}  # a hold also disables DPC
# Bits that trigger an action when written. A power management reset passes through D3hot, and its lease may be taken
# over there.
_TRANSIENT_BITS: Final = NEVER_RESTORED_BITS | {reg.PM_CONTROL: reg.PM_POWER_STATE}
_ROM_INDEX: Final = 6  # in sysfs

type AssignedRanges = tuple[tuple[int, int, int], ...]  # the index in sysfs, the CPU address and the size


def list_assigned_ranges(resources: Resources) -> AssignedRanges:
    """Return the kernel's assignments to a function. The ROM is left out, because a mere read can assign it."""
    ranges = sorted(resources.ranges.items())
    return tuple((index, start, size) for index, (start, size) in ranges if start and index != _ROM_INDEX)


class FunctionSnapshot(msgspec.Struct, frozen=True):
    """A function, and the register values to restore after a reset, in the order of restoring."""

    function: Function
    registers: tuple[SavedRegister, ...] = ()
    link: SavedLink | None = None  # of a port: its speed and width when it was last seen up
    inode: Incarnation | msgspec.UnsetType = msgspec.UNSET  # the kernel device that had these registers
    ranges: AssignedRanges | msgspec.UnsetType = msgspec.UNSET  # that device's at the time; 0.11.0 did not store them

    def has_moved(self, now: Resources) -> bool:
        """Return whether the kernel has moved or resized a BAR of the same device since, as amdgpu's probe does.

        The registers would then take the device away from its driver, and must not be written.
        """
        return now.inode == self.inode and self.ranges not in {msgspec.UNSET, list_assigned_ranges(now)}

    def saved_value_of(self, register: reg.Register, base: int = 0) -> int | None:
        """Return the snapshot's value of a register; None if it is not restorable."""
        offset = base + register.offset
        return next(
            (saved.value for saved in self.registers if saved.offset == offset and saved.width == register.width), None
        )

    @property
    def is_blank(self) -> bool:
        """Whether nothing has configured the function. Linux lists a device before it assigns its addresses."""
        if self.function.kind.is_bridge:
            return not self.function.secondary_bus
        is_enabled = (self.saved_value_of(reg.COMMAND) or 0) & _COMMAND_ENABLES
        return not is_enabled and not has_address([self.saved_value_of(bar) or 0 for bar in reg.BAR])


@lru_cache(maxsize=1024)  # most functions are unchanged since the last enumeration
def take_snapshot(function: Function, image: bytes) -> FunctionSnapshot:
    """Take a snapshot from a function's config space."""
    link = None
    if function.is_port:
        link = decode_link_rate(function, read_from_image(image, function.capabilities, reg.LINK_STATUS) or 0)
    return FunctionSnapshot(
        function=function,
        registers=tuple(
            SavedRegister(offset, width, value) for offset, width, value in list_restore_writes(function, image)
        ),
        link=link,
    )


def snapshot_after_write(
    snapshot: FunctionSnapshot,
    operation: Operation,
    value: int,
    *,
    keep_enables: bool,
    saved_reporting: SavedReporting | None = None,
) -> FunctionSnapshot:
    """Return the snapshot after software has written `value`.

    `keep_enables`: the slot is masked, so its saved enables stay. `saved_reporting`: error reporting is disabled, so
    its saved bits stay.
    """
    function = snapshot.function
    actual = msgspec.structs.replace(operation, verb=Verb.WRITE, value=value)

    def updated(saved: SavedRegister) -> SavedRegister:
        touched = written_bits_at(actual, saved.offset, saved.width)
        if not touched.mask:
            return saved
        preserved = _bits_for_offset(saved.offset, function, _TRANSIENT_BITS)
        if keep_enables:
            preserved |= _bits_for_offset(saved.offset, function, _HOLD_MASK_BITS)
        if saved_reporting is not None:
            preserved |= disabled_reporting_bits(function, saved_reporting, saved)
        mask = touched.mask & ~preserved
        return SavedRegister(saved.offset, saved.width, (saved.value & ~mask) | (touched.value & mask))

    registers = tuple(map(updated, snapshot.registers))
    return snapshot if registers == snapshot.registers else msgspec.structs.replace(snapshot, registers=registers)


def _bits_for_offset(offset: int, function: Function, bits: Mapping[reg.Register, int]) -> int:
    """Return those of the `bits` that belong to the register at this offset."""
    matching = (
        register
        for register in bits
        if function.has_register(register) and function.register_offset(register) == offset
    )
    return next((int(bits[register]) for register in matching), 0)


def make_saved_slot(
    snapshot: FunctionSnapshot,
    control: int | None,
    mask: int | None,
    *,
    firmware_owned: bool = False,
    services: int = 0,
) -> SavedSlot:
    """Return a slot's state to save: from the register values if there are any, otherwise from the snapshot.

    `firmware_owned`: Surprise Down is not touched, so there is nothing to restore. `services`: the kernel's bound port
    services.
    """
    caps = snapshot.function.capabilities
    if control is None:
        control = snapshot.saved_value_of(reg.SLOT_CONTROL, caps.express) or 0
    if mask is None and caps.aer:
        mask = snapshot.saved_value_of(reg.UNCORRECTABLE_MASK, caps.aer)
    return SavedSlot(
        port=snapshot.function.address,
        enables=control & int(reg.MASKED_SLOT_ENABLES),
        surprise_down_masked=None if mask is None or firmware_owned else bool(mask & _SURPRISE_DOWN),
        services=services,
    )


def registers_with_mask_applied(snapshot: FunctionSnapshot, *, shared: bool = False) -> tuple[SavedRegister, ...]:
    """Return the registers as a holder may restore them: the slot's enables clear, and Surprise Down masked.

    `shared`: no driver handles the slot until the lease closes, so it must raise no interrupt at all. An unhandled
    interrupt would be the last one: once rebound, the kernel's driver gets no new edge from a status bit that stays
    enabled and set.
    """
    function = snapshot.function
    interrupt_enable = int(reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE) if shared else 0
    if not function.hotplug_capable:
        return snapshot.registers
    registers = []
    for saved in snapshot.registers:
        bits = _bits_for_offset(saved.offset, function, _MASK_BITS_BY_REGISTER)
        value = (
            saved.value & ~(bits | interrupt_enable)
            if saved.offset == function.register_offset(reg.SLOT_CONTROL)
            else saved.value | bits
        )
        registers.append(SavedRegister(saved.offset, saved.width, value))
    return tuple(registers)

"""Recognize resets and config space restores in the register writes that the fabric reports. No I/O.

A recovery enters its steps even if there is nothing to do in them, so only the writes show that a reset took place.
"""

from collections.abc import Iterator
from enum import StrEnum
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import (
    BRIDGE_CONTROL,
    COMMAND,
    POWER_INDICATOR,
    BridgeControl,
    DeviceControl,
    SlotControl,
)
from holdfast.shared.protocol.events import Event, LeaseExecuted
from holdfast.shared.protocol.fabric import Verb
from holdfast.shared.protocol.requests import Cause

_POWER_MASKS: Final = frozenset({SlotControl.POWER_OFF, SlotControl.POWER_OFF | POWER_INDICATOR})


class WriteEffect(StrEnum):
    """The notable effects of register writes, such as a reset. Each value is the label that is printed."""

    BUS_RESET = "Secondary Bus Reset asserted"
    BUS_RESET_END = "Secondary Bus Reset deasserted"
    POWER_OFF = "slot power switched off"
    POWER_ON = "slot power switched on"
    FLR = "Function Level Reset initiated"
    RESTORE = "config space restored"


def get_write_effects(event: Event) -> dict[WriteEffect, list[Address]]:
    """Return the notable effects of an event's register writes, each with the functions written to."""
    functions_by_effect: dict[WriteEffect, list[Address]] = {}
    executed = event.read(LeaseExecuted)
    for effect, function in dict.fromkeys(classify_writes(executed, event.cause) if executed else ()):
        functions_by_effect.setdefault(effect, []).append(function)
    return functions_by_effect


def classify_writes(executed: LeaseExecuted, cause: str | None) -> Iterator[tuple[WriteEffect, Address]]:
    """Yield the effect of each notable write, with its function. `cause` is that of the lease."""
    for write in executed.operations:
        if write.value is None:  # the function did not respond
            continue
        if (write.offset, write.mask) == (BRIDGE_CONTROL.offset, BridgeControl.SECONDARY_BUS_RESET):
            asserted = write.value & BridgeControl.SECONDARY_BUS_RESET
            yield WriteEffect.BUS_RESET if asserted else WriteEffect.BUS_RESET_END, write.function
        elif write.mask in _POWER_MASKS and write.offset != COMMAND.offset and cause == Cause.USER_RESET:
            yield WriteEffect.POWER_OFF if write.value & SlotControl.POWER_OFF else WriteEffect.POWER_ON, write.function
        elif write.mask == DeviceControl.INITIATE_FLR and len(executed.operations) == 1:  # its offset varies by device
            yield WriteEffect.FLR, write.function
        elif (write.verb, write.offset) == (Verb.WRITE, COMMAND.offset) and cause != Cause.SLOT_OPERATION:
            yield WriteEffect.RESTORE, write.function  # a restore ends with the Command register

"""Read the card of a slot from sysfs. Each read of a hung card costs a completion timeout."""

from collections.abc import Callable, Mapping
from typing import Final

from holdfast.shared.config_space.guard import Response
from holdfast.shared.config_space.layout import SERIAL_NUMBER

from .drive_place import DrivePlace
from .reading import CardReading, FunctionReading, Recovery, SlotReading, describe_card
from .slot import NO_RESPONSE, RRS_VENDOR_ID, Identities, SysfsFunction, SysfsSlot, has_kept_address

_RESPONSE_BY_IDS: Final = {NO_RESPONSE: Response.SILENT, RRS_VENDOR_ID: Response.NOT_READY}
_HEADER_BYTES: Final = 0x40
_FIRMWARE_BITS: Final = {0x08: 0xFF, 0x2C: 0xFFFF_FFFF}  # by offset: the revision and the subsystem


def read_card(
    slot: SysfsSlot,
    identities: Identities,
    find_recovery: Callable[[], Recovery] | None = None,
    *,
    carries_disk: bool = False,
) -> CardReading | None:
    """Read a slot and its card; None if the port does not respond, or the kernel has no devices there.

    The card is not read if `find_recovery` reports a recovery, because it must get no request right after a reset
    (PCIe r6.2 §6.6.1). `carries_disk`: as for `classify_card`.
    """
    registers = slot.read_registers()
    card = slot.list_card()
    if registers is None or not card:
        return None
    is_held_down = slot.is_link_held_down()
    is_held_by_software = is_held_down and slot.is_link_held_by_software()
    recovery = Recovery.POSSIBLE if find_recovery is None else find_recovery()
    if find_recovery is None or recovery is Recovery.NONE:
        ignored = {} if slot.has_resumed else _FIRMWARE_BITS
        functions = [_read_function(function, identities.get(function.name, {}), ignored) for function in card]
    else:
        functions = [FunctionReading(function.class_code, function.driver) for function in card]
    is_reseated = registers.pins.show_card and registers.pins.was_reseated(slot.have_pins_shown_card)
    reading = SlotReading(
        is_link_up=registers.is_link_up,
        is_held_down=is_held_down,
        is_held_by_software=is_held_by_software,
        is_hotplug_disabled=bool(slot.fabric_enables & ~registers.control),
        has_presence_event=registers.has_presence_event,
        is_present=registers.has_card,
        have_pins_shown_card=registers.declares_pins and bool(slot.have_pins_shown_card),
        is_presence_late=slot.is_presence_late,
        was_reseated=is_reseated and slot.trusts_presence_event,
        has_latched_event=registers.has_event,
        may_have_lost_event=slot.has_resumed or slot.follows_lease,
        follows_lease=slot.follows_lease,
        is_left_by_lease=slot.follows_lease,
        follows_kernel_reset=slot.follows_kernel_reset,
        carries_disk=carries_disk,
        drives=slot.locate_drives() if carries_disk else DrivePlace.NONE,
        recovery=recovery,
    )
    return describe_card(reading, functions)


def _read_function(function: SysfsFunction, expected: Mapping[int, int], ignored: Mapping[int, int]) -> FunctionReading:
    response = _RESPONSE_BY_IDS.get(function.read(0, 4), Response.READY)
    reading = FunctionReading(function.class_code, function.driver, response)
    if response is not Response.READY:
        return reading
    if _is_other_function(function, expected, ignored):
        return reading._replace(has_other_identity=True)
    return reading._replace(has_address=has_kept_address(function))


def _is_other_function(function: SysfsFunction, expected: Mapping[int, int], ignored: Mapping[int, int]) -> bool:
    """Return whether a function's identity differs. `expected` has dwords, and `ignored` has bits, both by offset."""
    dwords = {offset: value for offset, value in expected.items() if offset < _HEADER_BYTES}
    serial = [value for offset, value in sorted(expected.items()) if offset not in dwords]
    if serial:
        base = function.find_capability(SERIAL_NUMBER)  # new firmware may have moved it
        if base:
            dwords.update(zip((base + 4, base + 8), serial, strict=False))
    for offset, value in dwords.items():
        found = function.read(offset, 4)
        if found in {NO_RESPONSE, RRS_VENDOR_ID}:
            continue
        if (found ^ value) & ~ignored.get(offset, 0):
            return True
    return False

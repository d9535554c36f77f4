"""Read the card of a slot from sysfs, for `verdict`. Each read of a hung card costs a completion timeout."""

from collections.abc import Callable, Mapping
from typing import Final

from holdfast.shared.config_space.layout import SERIAL_NUMBER

from .reading import CardReading, Recovery, Symptom, classify_card
from .slot import NO_RESPONSE, RRS_VENDOR_ID, Identities, SysfsFunction, SysfsSlot, is_unconfigured
from .verdict import BLANK_FUNCTION_TABLE, DRIVERS_WHOSE_UNBIND_MAY_HANG, BlankFunctionConditions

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
    recovery = Recovery.POSSIBLE if find_recovery is None else find_recovery()
    drivers = {function.driver for function in card}
    is_passed_through = any("vfio" in driver for driver in drivers)
    response = Symptom.NOT_READ
    if find_recovery is None or recovery is Recovery.NONE:
        response = _read_response(card, identities, {} if slot.has_resumed else _FIRMWARE_BITS)
    if response is Symptom.UNCONFIGURED:
        may_hang_in_unbind = bool(drivers & DRIVERS_WHOSE_UNBIND_MAY_HANG)
        blank = BlankFunctionConditions(is_passed_through, may_hang_in_unbind, registers.has_event)
        if BLANK_FUNCTION_TABLE.evaluate(blank).result:
            response = Symptom.WORKING
    if registers.was_reseated and slot.trusts_presence_event:
        response = Symptom.OTHER_CARD
    may_reset_bus = not (is_passed_through or slot.follows_lease)
    return CardReading(
        response,
        is_link_up=registers.is_link_up,
        is_held_down=is_held_down,
        is_present=registers.has_card,
        have_pins_shown_card=registers.declares_pins and slot.have_pins_shown_card,
        has_event=registers.has_event or slot.has_resumed or slot.follows_lease,
        recovery=recovery,
        kind=classify_card([item.class_code for item in card], may_reset_bus=may_reset_bus, carries_disk=carries_disk),
    )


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


def _read_response(card: list[SysfsFunction], identities: Identities, ignored: Mapping[int, int]) -> Symptom:
    ids = {function: function.read(0, 4) for function in card}
    responding = [function for function in card if ids[function] not in {NO_RESPONSE, RRS_VENDOR_ID}]
    # The old driver configures a card that was swapped during a recovery, so its BARs do not show the swap.
    if any(_is_other_function(function, identities.get(function.name, {}), ignored) for function in responding):
        return Symptom.OTHER_CARD
    if not responding:
        return Symptom.NOT_READY if RRS_VENDOR_ID in ids.values() else Symptom.SILENT
    return Symptom.UNCONFIGURED if is_unconfigured(*responding) else Symptom.WORKING

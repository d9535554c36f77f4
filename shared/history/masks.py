"""Find the slots that a lease has really masked. No I/O."""

from collections.abc import Iterable

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import Event, LeaseMasked, LeaseUnmasked


def is_unmasking(event: Event) -> bool:
    """Return whether an event unmasks a slot, as opposed to leaving one that is quarantined or does not respond."""
    unmasked = event.read(LeaseUnmasked)
    return unmasked is not None and unmasked.verdict not in {"hold", "drop"}


def list_masked_slots(masked: LeaseMasked, lease_events: Iterable[Event]) -> list[Address]:
    """Return the slots that an event has masked.

    A slot below a link that is down gets its mask when it is restored, and another event reports that. Up to release
    0.9.0, only its unmasking showed it.
    """
    unmasked_ports: set[Address] = set()
    reported_ports: set[Address] = set()
    for event in lease_events if not all(slot.responded for slot in masked.slots) else ():
        if is_unmasking(event):
            unmasked_ports.add(event.port)
        elif (other := event.read(LeaseMasked)) is not None:
            reported_ports.update(slot.port for slot in other.slots if slot.responded)
    return [slot.port for slot in masked.slots if slot.responded or slot.port in unmasked_ports - reported_ports]

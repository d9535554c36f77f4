"""Find the request, or the press of the attention button, for which a slot was switched. No I/O."""

from collections.abc import Iterable, Sequence

from holdfast.shared.protocol.earlier_releases import follows_logged_link_down, is_power_request
from holdfast.shared.protocol.events import OFF_BY_BUTTON, Event, EventType, SlotChanged
from holdfast.shared.protocol.requests import SlotState
from holdfast.shared.protocol.routes import User


def find_removal_request(newest_first: Iterable[Event]) -> SlotChanged | None:
    """Return the change with which `power off` or the attention button has requested a removal.

    In mode protect, hotplug publishes the request, and the kernel service then publishes pciehp's change of the slot.
    """
    for event in newest_first:
        if (change := event.read(SlotChanged)) is None:
            continue
        if change.to in {SlotState.POWER_ON, SlotState.ON}:  # an earlier request was cancelled, or for another card
            return None
        if is_power_request(change) or change.to is SlotState.BLINKING_OFF:
            return change
        if change.before is SlotState.BLINKING_OFF:  # the card may have been lost while the indicator was blinking
            is_orderly = (
                not follows_logged_link_down(change) if event.service == User.KERNEL else change.why == OFF_BY_BUTTON
            )
            return change if is_orderly else None
    return None


def find_slot_request(lease_events: Sequence[Event], port_events: Iterable[Event]) -> SlotChanged | None:
    """Return the change with which a slot operation was requested; None if hotplug has acted on its own."""
    removal = next((event for event in lease_events if event.what is EventType.DEVICE_REMOVED), None)
    if removal is not None:
        earlier = (event for event in (*lease_events, *port_events) if event.at <= removal.at)
        return find_removal_request(sorted(earlier, key=lambda event: event.at)[::-1])
    changes = filter(None, (event.read(SlotChanged) for event in lease_events))
    return next((item for item in changes if is_power_request(item) or item.before is SlotState.BLINKING_ON), None)


def describe_slot_request(change: SlotChanged) -> str:
    """Return the label of a requested slot operation."""
    direction = "on" if change.to in {SlotState.POWER_ON, SlotState.ON} else "off"
    return f"Requested power-{direction}" if is_power_request(change) else f"Power-{direction} by the attention button"

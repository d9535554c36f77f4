"""Decide whether an operation or a single event reports a failure, for `history --failed`. No I/O."""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Final

from holdfast.shared.protocol.earlier_releases import is_power_request
from holdfast.shared.protocol.events import Event, EventType, SlotChanged
from holdfast.shared.protocol.requests import Cause, SlotState

from .event_table import is_error
from .lease_summaries import LeaseSummary, find_exit_code

_FAILURE_EVENT_TYPES: Final = frozenset(
    {EventType.SLOT_NOT_READY, EventType.LEASE_ORPHANED, EventType.QUARANTINE_ENTERED}
)
_MAX_REMOVAL_DELAY: Final = timedelta(seconds=60)  # after its request; a driver may need that long to unbind


def has_operation_failed(summary: LeaseSummary, own: Sequence[Event], port_events: Sequence[Event]) -> bool:
    """Return whether a lease has ended badly. `port_events`: the events of its port that belong to no lease."""
    if find_exit_code(own) or any(event.what in _FAILURE_EVENT_TYPES for event in own):
        return True
    if summary.cause != Cause.SLOT_OPERATION:
        return summary.succeeded is False
    removal = next((event for event in own if event.what is EventType.DEVICE_REMOVED), None)
    return removal is not None and not _was_requested(removal, (*own, *port_events))


def is_failure(event: Event, port_events: Iterable[Event]) -> bool:
    """Return whether an event that belongs to no operation reports a failure."""
    if event.what is EventType.DEVICE_REMOVED:
        return not _was_requested(event, port_events)
    return event.what in _FAILURE_EVENT_TYPES or (is_error(event) and event.what is not EventType.ERROR_CORRECTABLE)


def _was_requested(removal: Event, candidates: Iterable[Event]) -> bool:
    """Return whether `power off` or the attention button has requested a removal.

    In mode protect, hotplug publishes the request, and the kernel service then publishes pciehp's change of the slot.
    """
    recent = (event for event in candidates if timedelta() <= removal.at - event.at <= _MAX_REMOVAL_DELAY)
    for event in sorted(recent, key=lambda event: event.at, reverse=True):
        if (change := event.read(SlotChanged)) is None:
            continue
        if change.to in {SlotState.POWER_ON, SlotState.ON}:  # an earlier request was cancelled, or for another card
            return False
        if is_power_request(change) or change.to is SlotState.BLINKING_OFF:
            return True
    return False

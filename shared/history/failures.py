"""Decide whether an operation or a single event reports a failure, for `history --failed`. No I/O."""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Final

from holdfast.shared.protocol.earlier_releases import follows_logged_link_down, is_power_request
from holdfast.shared.protocol.events import Event, EventType, SlotChanged
from holdfast.shared.protocol.requests import Cause, SlotState
from holdfast.shared.protocol.routes import User

from .event_table import is_error
from .lease_summaries import LeaseSummary, find_exit_code

_FAILURE_EVENT_TYPES: Final = frozenset(
    {EventType.SLOT_NOT_READY, EventType.LEASE_ORPHANED, EventType.QUARANTINE_ENTERED}
)
_LINK_LOSS_EVENT_TYPES: Final = frozenset({EventType.CONTAINMENT_ENTERED, EventType.ERROR_FATAL})
_MAX_REMOVAL_DELAY: Final = timedelta(seconds=60)  # after its cause; a driver may need that long to unbind


def has_operation_failed(summary: LeaseSummary, own: Sequence[Event], port_events: Sequence[Event]) -> bool:
    """Return whether a lease has ended badly. `port_events`: the events of its port that belong to no lease."""
    if find_exit_code(own) or any(event.what in _FAILURE_EVENT_TYPES for event in own):
        return True
    if summary.cause != Cause.SLOT_OPERATION:
        return summary.succeeded is False
    removal = next((event for event in own if event.what is EventType.DEVICE_REMOVED), None)
    return removal is not None and _is_loss(removal, (*own, *port_events))


def is_failure(event: Event, port_events: Iterable[Event]) -> bool:
    """Return whether an event that belongs to no operation reports a failure."""
    if event.what is EventType.DEVICE_REMOVED:
        return _is_loss(event, port_events)
    return event.what in _FAILURE_EVENT_TYPES or (is_error(event) and event.what is not EventType.ERROR_CORRECTABLE)


def _is_loss(removal: Event, candidates: Iterable[Event]) -> bool:
    """Return whether a device was removed without a request.

    Holdfast does not see a request through sysfs, as for a virtual function. So a removal that is not hotplug's own
    slot operation is a loss only if the link went down before it.
    """
    recent = [event for event in candidates if timedelta() <= removal.at - event.at <= _MAX_REMOVAL_DELAY]
    if _was_requested(recent):
        return False
    return (removal.service == User.HOTPLUG and removal.lease is not None) or any(map(_shows_link_loss, recent))


def _shows_link_loss(event: Event) -> bool:
    if (change := event.read(SlotChanged)) is not None:
        return follows_logged_link_down(change)
    if event.what is EventType.LINK_DOWN:
        return event.service != User.KERNEL  # that service also publishes it after an orderly power-off
    return event.what in _LINK_LOSS_EVENT_TYPES


def _was_requested(recent: Iterable[Event]) -> bool:
    """Return whether `power off` or the attention button has requested a removal.

    In mode protect, hotplug publishes the request, and the kernel service then publishes pciehp's change of the slot.
    """
    for event in sorted(recent, key=lambda event: event.at, reverse=True):
        if (change := event.read(SlotChanged)) is None:
            continue
        if change.to in {SlotState.POWER_ON, SlotState.ON}:  # an earlier request was cancelled, or for another card
            return False
        if is_power_request(change) or SlotState.BLINKING_OFF in {change.before, change.to}:
            return True
    return False

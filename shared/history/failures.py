"""Decide whether an operation or a single event reports a failure, for `history --failed`. No I/O."""

from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Final

from holdfast.shared.protocol.earlier_releases import follows_logged_link_down
from holdfast.shared.protocol.events import Event, EventType, RecoveryClosed, SlotChanged
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.protocol.routes import User

from .causes import LOSS_TO_REMOVAL, share_cause
from .event_table import is_error
from .lease_summaries import LeaseSummary, find_exit_code
from .slot_requests import find_removal_request

_FAILURE_EVENT_TYPES: Final = frozenset(
    {EventType.SLOT_NOT_READY, EventType.LEASE_ORPHANED, EventType.QUARANTINE_ENTERED}
)
_LINK_LOSS_EVENT_TYPES: Final = frozenset({EventType.CONTAINMENT_ENTERED, EventType.ERROR_FATAL})
_RETURNS: Final = frozenset({EventType.DEVICE_ADDED, EventType.DEVICE_KEPT, EventType.LINK_UP})
# A later removal is judged by these.
PORT_STATE_EVENT_TYPES: Final = (
    _LINK_LOSS_EVENT_TYPES | _RETURNS | {EventType.LINK_DOWN, EventType.SLOT_CHANGED, EventType.RECOVERY_CLOSED}
)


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
    slot operation is a loss only if it follows from the loss of the link, or the link has not come back since.
    """
    newest_first = sorted((event for event in candidates if event.at <= removal.at), key=lambda event: event.at)[::-1]
    if find_removal_request(newest_first) is not None:
        return False
    if removal.service == User.HOTPLUG and removal.lease is not None:
        return True
    of_same_cause = (event for event in newest_first if share_cause(event, removal, LOSS_TO_REMOVAL))
    since_return = takewhile(lambda event: not _shows_return(event), newest_first)
    return any(map(_shows_link_loss, (*of_same_cause, *since_return)))


def _shows_return(event: Event) -> bool:
    closed = event.read(RecoveryClosed)
    return event.what in _RETURNS or (closed is not None and {*closed.verdicts.values()} == {Verdict.KEPT})


def _shows_link_loss(event: Event) -> bool:
    if (change := event.read(SlotChanged)) is not None:
        return follows_logged_link_down(change)
    if event.what is EventType.LINK_DOWN:
        return event.service != User.KERNEL  # that service also publishes it after an orderly power-off
    return event.what in _LINK_LOSS_EVENT_TYPES

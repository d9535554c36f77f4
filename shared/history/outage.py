"""Find the beginning and the result of the outage that a recovery ended. No I/O.

A recovery may begin long after its fault: the coordinator may have been down, or may have died in an earlier lease. So
a fault belongs to the next recovery of its port, however much later, unless an event in between shows that it was over.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Final

from holdfast.shared.protocol import events
from holdfast.shared.protocol.error_recoveries import ERROR_CAUSES, is_abandoned_recovery
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType, IgnoreReason
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import ChannelState

from .causes import KERNEL_ERROR_TO_LEASE, share_cause

_AER_FAULTS: Final = frozenset({EventType.ERROR_FATAL, EventType.ERROR_NONFATAL})
FAULT_EVENT_TYPES: Final = _AER_FAULTS | {EventType.CONTAINMENT_ENTERED, EventType.LINK_DOWN}
_OUTAGE_ENDS: Final = frozenset(
    {
        EventType.LINK_UP,
        EventType.CONTAINMENT_RELEASED,
        EventType.DEVICE_ADDED,
        EventType.DEVICE_KEPT,
        EventType.DEVICE_REMOVED,
        EventType.RECOVERY_CLOSED,
    }
)
_RESULTS: Final = frozenset({EventType.RECOVERY_CLOSED, EventType.DEVICE_ADDED, EventType.DEVICE_REMOVED})
OUTAGE_EVENT_TYPES: Final = FAULT_EVENT_TYPES | _OUTAGE_ENDS | {EventType.ERROR_IGNORED, EventType.LEASE_PREEMPTED}
# An earlier lease of the same outage may have brought the link back. Its successor shows that, and the mask around it.
INHERITED_EVENT_TYPES: Final = frozenset(
    {EventType.LEASE_MASKED, EventType.CONTAINMENT_RELEASED, EventType.LINK_UP, EventType.LEASE_UNMASKED}
)
CONTEXT_EVENT_TYPES: Final = OUTAGE_EVENT_TYPES | INHERITED_EVENT_TYPES  # of other leases, which a lease's view needs
_KERNEL_SERVICE: Final = "kernel"


def find_outage_start(port_events: Iterable[Event], opening: Event) -> datetime:
    """Return the time of the first fault that was still open at a lease's first event, or else that event's.

    `port_events` are those of the lease's port, in any order.
    """
    lease_start = opening.at
    relevant = sorted((event for event in port_events if event.what in CONTEXT_EVENT_TYPES), key=lambda event: event.at)
    unfinished = _find_predecessors(relevant, opening.lease)
    faults: list[Event] = []
    for event in relevant:
        if event.at >= lease_start:
            break
        if event.what in FAULT_EVENT_TYPES:
            # An older error had a recovery by the kernel that left no event.
            if event.service != _KERNEL_SERVICE or share_cause(event, opening, KERNEL_ERROR_TO_LEASE):
                faults.append(event)
        elif event.what is EventType.LEASE_MASKED and event.lease in unfinished and event.cause in ERROR_CAUSES:
            faults.append(event)  # the service that found the fault may have died before it could publish it
        elif event.what in _OUTAGE_ENDS and event.lease not in unfinished:
            faults.clear()
        elif (ignored := event.read(events.ErrorIgnored)) is not None and ignored.reason is not IgnoreReason.CONTAINED:
            faults = [fault for fault in faults if fault.what not in _AER_FAULTS]
    return faults[0].at if faults else lease_start


def list_results(others: Iterable[Event], lease: str | None) -> list[Event]:
    """Return the events with which anything but this lease has ended a fault, or has changed the card."""
    results = (event for event in others if event.what in _RESULTS and (event.lease is None or event.lease != lease))
    return [event for event in results if not (is_abandoned_recovery(event) or find_successor([event]))]


def _find_predecessors(oldest_first: Sequence[Event], lease: str | None) -> set[str | None]:
    """Return the lease, and all leases whose work it continues."""
    leases: set[str | None] = {lease}
    for event in reversed(oldest_first):
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeasePreempted(successor=successor) | events.RecoveryClosed(preempted_by=str(successor)):
                if successor in leases:
                    leases.add(event.lease)
            case events.RecoveryClosed() if is_abandoned_recovery(event):
                leases.add(event.lease)
    return leases


def find_successor(lease_events: Iterable[Event]) -> str | None:
    """Return the lease that continues a recovery, or None if this lease has finished it or is still open."""
    closings = (event.read(events.RecoveryClosed) for event in lease_events)
    return next((closed.preempted_by for closed in closings if closed is not None and closed.preempted_by), None)


def find_next_fault(lease_events: Iterable[Event]) -> str | None:
    """Return the trace id of the error that has taken a recovery's result over, if there is one."""
    closings = (event.read(events.RecoveryClosed) for event in lease_events)
    return next((closed.next_fault for closed in closings if closed is not None and closed.next_fault), None)


def find_final_verdicts(lease_events: Iterable[Event]) -> dict[str, Verdict]:
    """Return the verdict for each function of a lease, as far as its events show one.

    A driver that was notified of a permanent failure has failed, even before the recovery is closed. The coordinator's
    second stage follows the kernel's recovery, so its verdicts replace the kernel's.
    """
    verdicts: dict[str, Verdict] = {}
    for event in sorted(lease_events, key=lambda event: (event.service != _KERNEL_SERVICE, event.at)):
        if (closed := event.read(events.RecoveryClosed)) is not None:
            verdicts |= closed.verdicts
        elif (vote := event.read(events.RecoveryVote)) is not None and vote.step == ChannelState.PERM_FAILURE:
            verdicts[str(vote.function)] = Verdict.FAILED
    return verdicts

"""Select the events that belong to one lease, and turn them into the lines of its log. No I/O."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple, Self

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import to_builtins
from holdfast.shared.protocol.error_recoveries import ERROR_CAUSES
from holdfast.shared.protocol.events import (
    EVENT_DATA_CLASSES,
    Event,
    EventType,
    LeasePreempted,
    RecoveryClosed,
    RecoveryStarted,
    RecoveryStep,
    RecoveryWaiting,
)
from holdfast.shared.protocol.fabric import Verdict

from .causes import AROUND_LEASE, has_recorded_cause, knows_cause, share_cause
from .chronology import SentenceBuilder, order_events
from .outage import FAULT_EVENT_TYPES, INHERITED_EVENT_TYPES, find_final_verdicts, find_outage_start, list_results
from .text import EVENT_FORMATS, CauseOrConsequence, get_event_reason

# A lease is finished when both the fabric's lease and the coordinator's recovery have ended, if they began.
ACTIVITY_BY_START_EVENT: Final = {
    EventType.LEASE_OPENED: "lease",
    EventType.RECOVERY_STARTED: "recovery",
    EventType.RECOVERY_WAITING: "recovery",
}
_STARTS: Final = FAULT_EVENT_TYPES | {EventType.LEASE_MASKED}
_RECOVERED_VERDICTS: Final = frozenset({Verdict.KEPT, Verdict.REBOUND})
_ACTIVITY_BY_END_EVENT: Final = {
    EventType.LEASE_CLOSED: "lease",
    EventType.LEASE_PREEMPTED: "lease",
    EventType.RECOVERY_CLOSED: "recovery",
}


def find_last_recovery(events: Iterable[Event]) -> str | None:
    """Return the lease of the recovery that started last; None if there was none."""
    started = [event.lease for event in events if event.what is EventType.RECOVERY_STARTED and event.lease is not None]
    return started[-1] if started else None


def mentions_lease(event: Event, lease: str) -> bool:
    """Return whether an event refers to the lease: as its own, its successor, its blocker or its enclosing lease."""
    if event.lease == lease:
        return True
    match event.read(EVENT_DATA_CLASSES[event.what]):
        case LeasePreempted(successor=related) | RecoveryClosed(preempted_by=related):
            return related == lease
        case RecoveryWaiting(blocking_lease=related) | RecoveryStarted(enclosing_lease=related):
            return related == lease
    return False


class LeaseFootprint(NamedTuple):
    """The ports and functions that a lease's events concern, the faults that it has handled, and its place in time.

    One trace id may have several leases. An event belongs to the next of them if it is a cause, and to the previous one
    if it is a consequence.
    """

    addresses: frozenset[str]
    trace_ids: frozenset[str]
    first: Event
    last: Event
    outage_starts: Mapping[Address, datetime]  # by port: of the first fault that the lease recovers from
    earlier_results: Sequence[Event] = ()
    next_start: datetime | None = None  # of another fault or lease

    @classmethod
    def from_events(cls, lease_events: Sequence[Event], others: Iterable[Event] = ()) -> Self:
        """Return the extent of a lease's events. What precedes and follows it is searched for in `others`."""
        addresses: set[str] = set()
        for event in lease_events:
            functions = getattr(event.read(EVENT_DATA_CLASSES[event.what]), "functions", ())
            addresses.update(map(str, (event.port, *functions)))
        is_known = knows_cause(lease_events)
        if not is_known:
            lease_events = [msgspec.structs.replace(event, trace_id=None) for event in lease_events]
        first = min(lease_events, key=lambda event: event.at)
        last = max(lease_events, key=lambda event: event.at)
        nearby = [event for event in others if str(event.port) in addresses]
        outage_starts = {}
        if (opening := find_error_recovery_start(lease_events)) is not None and opening.lease is not None:
            # A recovery also clears the errors below its port. On real hardware, its result cannot name those.
            ports = {event.port for event in nearby if is_known and event.what in FAULT_EVENT_TYPES}
            opening = msgspec.structs.replace(opening, at=first.at)
            for port in (opening.port, *ports):
                outage_starts[port] = find_outage_start((item for item in nearby if item.port == port), opening)
        own = (event for event in lease_events if event.what is not EventType.LEASE_REFUSED)  # that has the request's
        starts = (event.at for event in nearby if event.at > last.at and event.what in _STARTS)
        return cls(
            frozenset(addresses),
            frozenset[str]().union(*(event.trace_ids for event in own)),
            first,
            last,
            outage_starts,
            list_results((event for event in nearby if event.at < first.at), first.lease),
            min(starts, default=None),
        )

    @property
    def outage_start(self) -> datetime:
        """The time of the fault at the lease's own port; without one, that of its first event."""
        return next(iter(self.outage_starts.values()), self.first.at)

    def includes(self, event: Event) -> bool:
        """Return whether an event that does not name this lease belongs to it."""
        if str(event.port) not in self.addresses:
            return False
        if event.lease is not None:
            return event.what in INHERITED_EVENT_TYPES and self.outage_start <= event.at < self.first.at
        relation = EVENT_FORMATS[EVENT_DATA_CLASSES[event.what]].relation
        if event.at < self.first.at:
            return relation is CauseOrConsequence.CAUSE and self._is_cause(event)
        if event.at <= self.last.at:
            return event.trace_id in self.trace_ids or not (has_recorded_cause(event) and has_recorded_cause(self.last))
        if event.trace_id in self.trace_ids and self.next_start is not None and event.at >= self.next_start:
            return False
        return relation is CauseOrConsequence.CONSEQUENCE and share_cause(
            event, self.last, AROUND_LEASE, self.trace_ids
        )

    def _is_cause(self, event: Event) -> bool:
        if event.at >= min(self.outage_start, self.outage_starts.get(event.port, self.first.at)):
            return True
        if event.trace_id in self.trace_ids:
            return not any(item.at >= event.at and event.trace_id in item.trace_ids for item in self.earlier_results)
        return share_cause(event, msgspec.structs.replace(self.first, at=self.outage_start), AROUND_LEASE)


def find_error_recovery_start(lease_events: Iterable[Event]) -> Event | None:
    """Return the event with which a lease began to recover from an error; None for a reset, hold or slot operation."""
    first = next((event for event in lease_events if event.what in ACTIVITY_BY_START_EVENT), None)
    return first if first is not None and first.cause in ERROR_CAUSES else None


def add_related_events(events: Sequence[Event], lease_events: Sequence[Event]) -> list[Event]:
    """Return a lease's events plus those without a lease that concern its ports and functions during its outage.

    They are in the order in which they happened; a disconnected service stores its events later than the others.
    """
    return order_events([*lease_events, *filter(LeaseFootprint.from_events(lease_events, events).includes, events)])


def is_lease_finished(events: Iterable[Event], lease: str) -> bool:
    """Return whether the events show the end of the lease."""
    event_types = [event.what for event in events if event.lease == lease]
    begun = {ACTIVITY_BY_START_EVENT[event_type] for event_type in event_types if event_type in ACTIVITY_BY_START_EVENT}
    ended = {_ACTIVITY_BY_END_EVENT[event_type] for event_type in event_types if event_type in _ACTIVITY_BY_END_EVENT}
    return bool(ended) and begun <= ended


def has_lost_start(events: Iterable[Event], lease: str) -> bool:
    """Return whether the events show the end of a fabric's lease, but not its start, which has expired from the log."""
    event_types = {event.what for event in events if event.lease == lease}
    return EventType.LEASE_CLOSED in event_types and EventType.LEASE_OPENED not in event_types


class LeaseLogLine(msgspec.Struct, frozen=True):
    """One line of a lease's log."""

    elapsed_s: float  # since the first event, by the services' timestamps
    step: str | None  # the recovery step in progress
    text: str
    reason: str | None
    event: Event

    def as_json(self) -> dict[str, Any]:
        """Return the event in the usual JSON form, plus the fields of this line."""
        added = {"since_s": self.elapsed_s, "step": self.step, "text": self.text, "why": self.reason}
        return {**to_builtins(self.event), **added}


class LeaseLogBuilder:
    """Turns the stored and the live events of one lease into log lines."""

    def __init__(self, lease: str, recorded: Iterable[Event]) -> None:
        """Start from stored events, at least one of which mentions the lease."""
        recorded = tuple(recorded)
        self.lease = lease
        self._lease_events = [event for event in recorded if mentions_lease(event, lease)]
        self._stored_events = add_related_events(recorded, self._lease_events)
        self.first_event = self._stored_events[0]
        self.opening_event = next((event for event in self._lease_events if event.lease == lease), self.first_event)
        self._current_step: str | None = None
        self._sentences = SentenceBuilder()

    @property
    def is_finished(self) -> bool:
        """Whether the end of the lease has been seen."""
        return is_lease_finished(self._lease_events, self.lease)

    def describe_losses(self) -> str:
        """Return the functions that the lease has not brought back, each with its verdict; empty if there are none."""
        verdicts = find_final_verdicts([event for event in self._lease_events if event.lease == self.lease])
        lost = (f"{name} {verdict}" for name, verdict in verdicts.items() if verdict not in _RECOVERED_VERDICTS)
        return ", ".join(lost)

    def stored_lines(self) -> Iterator[LeaseLogLine]:
        """Return the lines of the stored events, in chronological order."""
        return map(self._make_line, self._stored_events)

    def add_event(self, event: Event) -> LeaseLogLine | None:
        """Return the line for a live event, or None if it does not belong to the lease."""
        if mentions_lease(event, self.lease):
            self._lease_events.append(event)
            return self._make_line(event)
        extent = LeaseFootprint.from_events(self._lease_events)
        if not self.is_finished and event.at > extent.last.at:
            extent = extent._replace(last=msgspec.structs.replace(extent.last, at=event.at))
        return self._make_line(event) if extent.includes(event) else None

    def _make_line(self, event: Event) -> LeaseLogLine:
        step_event = event.read(RecoveryStep)
        if event.lease == self.lease and step_event is not None:
            self._current_step = step_event.step
        since_s = max(0.0, round((event.at - self.first_event.at).total_seconds(), 6))  # a live event may be older
        why = get_event_reason(event.read(EVENT_DATA_CLASSES[event.what]))
        line = LeaseLogLine(since_s, self._current_step, self._sentences.format(event), why, event)
        if event.lease == self.lease and event.what is EventType.RECOVERY_CLOSED:
            self._current_step = None
        return line

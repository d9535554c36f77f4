"""Find the events of one lease in an audit log of any size."""

import contextlib
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import Session, describe_service_name, parse_literal_address, resolve_lease_id
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol.error_recoveries import is_abandoned_recovery
from holdfast.shared.protocol.events import Event, EventType, RecoveryClosed, RecoveryProgress
from holdfast.shared.protocol.trace_context import TRACE_ID_PATTERN

from .lease_log import ACTIVITY_BY_START_EVENT, find_error_recovery_start, find_last_recovery, is_lease_finished
from .outage import CONTEXT_EVENT_TYPES, find_next_fault, find_successor

# Events are stored slightly out of order: a service may have been disconnected, and clocks differ. So this much more is
# read at both ends.
_MAX_TIMESTAMP_DISORDER_S: Final = 10.0
# A backlog, or the events from beyond a step of the clock, may be on the wrong side of a lease. This many are read.
_MAX_MISPLACED_EVENTS: Final = 1000
_MAX_OUTAGE_EVENTS: Final = 1000  # read before a recovery, to find its fault
_OPERATION_EVENT_TYPES: Final = (EventType.RECOVERY_STARTED, EventType.RECOVERY_JOINED, EventType.RECOVERY_CLOSED)
_PORT_IN_LEASE_ID: Final = re.compile(r"-([0-9a-f]{4,8}-[0-9a-f]{2}-[0-9a-f]{2}-[0-7])-")
_DEVICE_NAME_CHARACTERS: Final = re.compile(r"[:(/]")  # 3b:00.0, slot:41, Slot(41), /dev/nvme0n1


def select_lease(events: Sequence[Event], text: str | None, host: str) -> str:
    """Return the lease whose ID is or contains `text`; without `text`, that of the last recovery.

    Raises Failure unless exactly one matches.
    """
    if text is None:
        last = find_last_recovery(events)
        if last is None:
            raise Failure(
                ExitCode.ABSENT, f"host {host!r} has no recovery in its audit log; `holdfast history` lists all events"
            )
        return last
    lease_ids = (event.lease for event in events if event.lease is not None)
    unknown = f"no lease or device matches {text!r} on host {host!r}; `holdfast history` lists the lease ids"
    return resolve_lease_id(text, lease_ids, not_found_message=describe_service_name(text) or unknown)


class LeaseWithEvents(msgspec.Struct, frozen=True):
    """A lease, all events of its host from shortly before to shortly after it, and the first one's sequence number.

    For a recovery, `events` begins with the earlier events of its port, among which is its fault.
    """

    lease: str
    events: tuple[Event, ...]
    first_sequence: int


async def find_lease_record(session: Session, text: str | None) -> LeaseWithEvents:
    """Find a lease by a part of its id, its trace id, or the device that it recovered last; by default the last one.

    Raises Failure if there is no match, or more than one.
    """
    if text is not None and _DEVICE_NAME_CHARACTERS.search(text):
        return await _read_final_record(session, await _find_last_lease_of_device(session, text))
    if text is None:
        return await _read_final_record(session, None)
    if TRACE_ID_PATTERN.fullmatch(text.lower()):
        return await _read_final_record(session, await _find_lease_of_trace(session, text.lower()))
    try:
        return await _read_lease_record(session, text)
    except Failure as no_lease:
        if no_lease.code is not ExitCode.ABSENT:
            raise
        try:
            await session.resolve(text)  # it may be an interface, a disk or a serial number
        except Failure:
            raise no_lease from None
    return await _read_final_record(session, await _find_last_lease_of_device(session, text))


async def _read_final_record(session: Session, text: str | None) -> LeaseWithEvents:
    """Return the record of a lease or, if another one continues its recovery, of the lease that has the result."""
    record = await _read_lease_record(session, text)
    seen = set()
    while record.lease not in seen:
        seen.add(record.lease)
        own = [event for event in record.events if event.lease == record.lease]
        if successor := find_successor(own) or await _find_continuation(session, own):
            with contextlib.suppress(Failure):  # its events may not be stored yet
                record = await _read_lease_record(session, successor)
        elif next_fault := find_next_fault(own):
            with contextlib.suppress(Failure):  # its recovery may not have begun yet
                record = await _read_lease_record(session, await _find_lease_of_trace(session, next_fault))
    return record


async def _find_continuation(session: Session, lease_events: Iterable[Event]) -> str | None:
    """Return the lease that has continued a recovery after the fabric had ended it alone."""
    for closed in filter(is_abandoned_recovery, lease_events):
        async for _, event in session.read_events_newest_first((EventType.RECOVERY_PROGRESS,), (closed.port,)):
            if event.lease == closed.lease or event.at < closed.at:
                break
            if (progress := event.read(RecoveryProgress)) is not None and progress.continues == closed.lease:
                return event.lease
    return None


async def _find_lease_of_trace(session: Session, trace_id: str) -> str:
    """Return the last recovery, reset or hold that has handled a trace, or else its last slot operation.

    Raises Failure.
    """
    for event_types in (_OPERATION_EVENT_TYPES, (EventType.LEASE_OPENED, EventType.LEASE_CLOSED)):
        async for _, event in session.read_events_newest_first(event_types):
            if trace_id in event.trace_ids and event.lease is not None:
                return event.lease
    raise Failure(
        ExitCode.ABSENT,
        f"no lease on host {session.host!r} has the trace id {trace_id}: it is unknown, has expired from the log, "
        "or belongs to an event that has needed no lease; `holdfast history` lists the events",
    )


async def _find_last_lease_of_device(session: Session, device: str) -> str:
    """Return the lease of the last recovery, reset or hold that covered a device or port. Raises Failure."""
    try:
        address, topology = await session.resolve(device)
    except Failure:
        # The audit log can be read without the fabric, and it outlives removed devices.
        literal_address = parse_literal_address(device)
        if literal_address is None:
            raise
        address = literal_address
        topology = Topology()
    above = (bridge.address for bridge in topology if bridge.routes_to(address))
    ports = (*above, address, *(below.address for below in topology.descendants(address)))
    # A vote is published under its endpoint, which finds a recovery when the topology is unknown.
    async for _, event in session.read_events_newest_first(
        (EventType.RECOVERY_STARTED, EventType.RECOVERY_VOTE), ports
    ):
        if event.lease is not None:
            return event.lease
    hint = f"`holdfast history {address}` lists its events"
    raise Failure(ExitCode.ABSENT, f"{device}: no recovery, reset or hold in the audit log; {hint}")


async def _find_lease_start(session: Session, text: str | None) -> tuple[str, int]:
    """Return the ID of the lease that `text` selects, and the sequence number from which to read its events."""
    candidates: list[tuple[int, Event]] = []
    for event_types, port in _list_start_event_filters(text):
        async for sequence, event in session.read_events_newest_first(event_types, (port,)):
            if event.lease is not None and (text is None or text in event.lease):
                candidates.append((sequence, event))
                if text in {None, event.lease}:
                    break
        if candidates:
            break
    lease = select_lease([event for _, event in reversed(candidates)], text, session.host)
    first_sequence = await _find_start_sequence(
        session, *next(candidate for candidate in candidates if candidate[1].lease == lease)
    )
    return lease, first_sequence


async def _read_lease_record(session: Session, text: str | None) -> LeaseWithEvents:
    lease, first_sequence = await _find_lease_start(session, text)
    events: list[Event] = []
    lease_events: list[Event] = []
    is_closed = False
    misplaced_count = 0
    async for event in session.read_events(since_sequence=first_sequence):
        events.append(event)
        if event.lease == lease:
            lease_events.append(event)
            is_closed = is_lease_finished(lease_events, lease)
        elif is_closed:
            later_s = (event.at - lease_events[-1].at).total_seconds()
            if later_s < -_MAX_TIMESTAMP_DISORDER_S:
                misplaced_count += 1
            if later_s > _MAX_TIMESTAMP_DISORDER_S or misplaced_count == _MAX_MISPLACED_EVENTS:
                break
    start = find_error_recovery_start(lease_events)
    earlier = [] if start is None else await _read_since_previous_recovery(session, start, first_sequence)
    slots = {event.port for event in lease_events if event.what is EventType.LEASE_UNMASKED}
    if start is not None and any(event.what is EventType.LEASE_MASKED for event in earlier):
        earlier += await _read_unmasks(session, slots - {start.port}, earlier[0], first_sequence)
    return LeaseWithEvents(lease, (*earlier, *events), first_sequence)


async def _read_since_previous_recovery(session: Session, start: Event, before_sequence: int) -> list[Event]:
    """Return the events that begin or end an outage of a recovery's port, since its last completed recovery."""
    found: list[Event] = []
    async for _, event in session.read_events_newest_first(
        sorted({*CONTEXT_EVENT_TYPES, EventType.SLOT_DEFERRED}), (start.port,), before_sequence=before_sequence
    ):
        closed = event.read(RecoveryClosed)
        is_completed = closed is not None and closed.preempted_by is None and not is_abandoned_recovery(event)
        if is_completed or len(found) == _MAX_OUTAGE_EVENTS:
            break
        found.append(event)
    return found[::-1]


async def _read_unmasks(
    session: Session, slots: Collection[Address], since: Event, before_sequence: int
) -> list[Event]:
    """Return the events with which an earlier lease has unmasked these slots. Each is published under its slot."""
    found: list[Event] = []
    if slots:
        unmasks = session.read_events_newest_first((EventType.LEASE_UNMASKED,), slots, before_sequence=before_sequence)
        async for _, event in unmasks:
            if event.at < since.at:
                break
            found.append(event)
    return found


def _list_start_event_filters(text: str | None) -> Iterator[tuple[Iterable[EventType], str]]:
    """Yield the event types and port under which to search for a lease's start, fastest first.

    Most lease IDs contain the port.
    """
    if text is None:
        yield (EventType.RECOVERY_STARTED,), "*"
        return
    if (match := _PORT_IN_LEASE_ID.search(text)) is not None:
        yield (EventType.LEASE_OPENED,), match[1]
    yield (EventType.LEASE_OPENED,), "*"
    yield ACTIVITY_BY_START_EVENT, "*"
    yield (EventType.LEASE_CLOSED,), "*"  # its start has expired


async def _find_start_sequence(session: Session, first: int, start_event: Event) -> int:
    """Return the sequence number of an event stored well before any event of the lease of `start_event`."""
    async for sequence, event in session.read_events_newest_first(
        ACTIVITY_BY_START_EVENT, (start_event.port,), before_sequence=first
    ):
        if event.lease == start_event.lease:
            first = sequence
            start_event = event
        elif event.what is not EventType.RECOVERY_WAITING:  # the previous lease
            break
    misplaced_count = 0
    async for sequence, event in session.read_events_newest_first(before_sequence=first):
        earlier_s = (start_event.at - event.at).total_seconds()
        if earlier_s < -_MAX_TIMESTAMP_DISORDER_S:
            misplaced_count += 1
        if earlier_s > _MAX_TIMESTAMP_DISORDER_S or misplaced_count == _MAX_MISPLACED_EVENTS:
            break
        first = sequence
    return first

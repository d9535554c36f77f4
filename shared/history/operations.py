"""Condense events into one row for each operation, and for each other event that matters to an operator. No I/O."""

import re
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.earlier_releases import find_requester, is_power_request, was_found_at_startup
from holdfast.shared.protocol.error_recoveries import ERROR_CAUSES, is_abandoned_recovery
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType, IgnoreReason
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import Cause, SlotState

from .causes import has_recorded_cause
from .escalations import MAX_WAIT, EscalationRecord, EscalationTracker, find_conclusion
from .event_table import build_error_row, build_lease_row, is_error
from .failures import PORT_STATE_EVENT_TYPES, has_operation_failed, is_failure
from .lease_log import ACTIVITY_BY_START_EVENT, LeaseFootprint, add_related_events, is_lease_finished
from .lease_summaries import (
    NO_NEW_DEVICE_LABEL,
    LeaseSummary,
    find_exit_code,
    find_worst_verdict,
    is_unused_kernel_lease,
    summarize_lease,
)
from .outage import CONTEXT_EVENT_TYPES, FAULT_EVENT_TYPES, find_final_verdicts
from .text import describe_cause, describe_event

# These bound the memory and the reading, and decide nothing else.
_QUIET_GAP: Final = timedelta(seconds=60)  # after it the rows are built, unless a lease or an error is still open
_MAX_STEP_DISTANCE: Final = timedelta(minutes=10)  # how much further back to read, for the first step of an escalation
_REMEMBERED_EVENTS: Final = 16  # of each port, from earlier batches
_MAX_BATCH_EVENTS: Final = 5000  # the audit log may be too large for memory
_CONTEXT_EVENTS: Final = 200
_REQUESTED_CAUSES: Final = frozenset({Cause.USER_RESET, Cause.HOLD, Cause.ORPHAN_REPAIR, Cause.QUARANTINE_RELEASE})
_VERDICTS_WITH_REMOVAL: Final = frozenset({Verdict.REMOVED, Verdict.REPLACED})
_BUTTON_OUTCOMES: Final = {  # by the slot's state after the press
    SlotState.BLINKING_OFF: "Power-off requested",
    SlotState.BLINKING_ON: "Power-on requested",
    SlotState.ON: "Power-off cancelled",
    SlotState.OFF: "Power-on cancelled",
}
UNKNOWN_REQUESTER: Final = "a client without a key"
_PROCESS_SUFFIX: Final = re.compile(r"-\d+$")  # of a service's instance name
_ADVICE: Final = re.compile(r"; [^;]*holdfast .*")  # it was meant for that moment
_UNCORRECTABLE_TYPES: Final = FAULT_EVENT_TYPES - {EventType.LINK_DOWN}
_ERROR_RESULT_TYPES: Final = frozenset({EventType.RECOVERY_CLOSED, EventType.LEASE_CLOSED})
_OWN_ROW_TYPES: Final = frozenset({
    EventType.DEVICE_ADDED, EventType.DEVICE_REMOVED, EventType.LINK_DOWN, EventType.SLOT_BUTTON, EventType.SLOT_LATCH,
    EventType.SLOT_NOT_READY, EventType.LEASE_ORPHANED, EventType.QUARANTINE_ENTERED, EventType.QUARANTINE_RELEASED,
})  # fmt: skip


class HistoryRow(msgspec.Struct, frozen=True, kw_only=True):
    """One operation, or `count` equal events outside any. `actor` is the requester, or else the service that acted."""

    at: datetime
    host: str
    port: Address
    device: Address | None
    what: str
    outcome: str = ""
    actor: str = ""
    lease: str | None = None
    count: int = 1
    finding: events.FindingMade | None = None
    is_escalation: bool = False
    has_failed: bool = False
    failure_events: tuple[Event, ...] = ()  # of a row that has failed: its own, and those of its cause

    def may_begin_before(self, at: datetime) -> bool:
        """Return whether events older than this time may hold an earlier step of its operation."""
        return self.is_escalation and self.at - at < _MAX_STEP_DISTANCE


class RowBuilder:
    """Turns events, which arrive in the order of time, into rows."""

    def __init__(self) -> None:
        self._batch: list[Event] = []
        self._flush_size = _MAX_BATCH_EVENTS
        self._reported_leases: set[tuple[str, str]] = set()  # hotplug may add to a lease long after its end
        self._escalations = EscalationTracker()
        self._earlier = defaultdict[tuple[str, Address], deque[Event]](lambda: deque(maxlen=_REMEMBERED_EVENTS))

    def add_event(self, event: Event) -> list[HistoryRow]:
        """Add an event, and return the rows that are complete."""
        is_quiet = bool(self._batch) and event.at - self._batch[-1].at > _QUIET_GAP
        is_due = (is_quiet and not self._escalations.has_pending(event.at)) or len(self._batch) >= self._flush_size
        rows = self._flush_finished(event.at) if is_due else []
        if not self._escalations.add_event(event) or event.lease is not None:
            self._batch.append(event)
        return rows

    def finish(self) -> list[HistoryRow]:
        """Return the remaining rows."""
        return self._build_rows(self._batch, None)

    def _flush_finished(self, now: datetime) -> list[HistoryRow]:
        """Return the rows of the batch, and keep the events of the open leases. A full batch waits for none."""
        open_leases = {key for key, own in _group_by_lease(self._batch).items() if _is_open(key[1], own)}
        abandoned = {(event.host, event.lease) for event in self._batch if is_abandoned_recovery(event)}
        open_leases |= {(host, lease) for host, lease in abandoned - _list_continued_leases(self._batch) if lease}
        last_at = self._batch[-1].at
        is_waiting = any(
            (event.host, event.lease) in open_leases and last_at - event.at < MAX_WAIT for event in self._batch
        ) or any(now - error.at < MAX_WAIT for error in _list_open_errors(self._batch))
        if is_waiting and len(self._batch) < self._flush_size:
            return []
        # A recovery that is about to begin has its error among the last events.
        recent = self._batch[-_CONTEXT_EVENTS:] if len(self._batch) >= self._flush_size else ()
        open_leases |= {(event.host, event.lease) for event in recent if event.lease is not None}
        kept = {*map(id, recent), *(id(event) for event in self._batch if (event.host, event.lease) in open_leases)}
        done = [event for event in self._batch if id(event) not in kept]
        self._batch = [event for event in self._batch if id(event) in kept]
        self._flush_size = len(self._batch) + _MAX_BATCH_EVENTS
        return self._build_rows(done, now)

    def _build_rows(self, batch: Sequence[Event], now: datetime | None) -> list[HistoryRow]:
        """Return the rows of these events, and of the escalations that have ended by `now`; with None, of all."""
        context = defaultdict[tuple[str, Address], list[Event]](list)
        for event in batch:
            if event.lease is None or event.what in CONTEXT_EVENT_TYPES:
                context[event.host, event.port].append(event)
        past = {place: [*self._earlier[place], *own] for place, own in context.items()}
        for event in (event for event in batch if event.what in PORT_STATE_EVENT_TYPES):
            self._earlier[event.host, event.port].append(event)
        rows = []
        handled = set[int]()  # by the identity of their data, which a redated copy of an event shares
        for (host, lease), own in _group_by_lease(batch).items():
            addresses = map(Address.parse, LeaseFootprint.from_events(own).addresses)
            nearby = [event for address in addresses for event in context[host, address]]
            related = add_related_events(nearby, own)
            is_new = (host, lease) not in self._reported_leases
            if is_new and (row := _build_operation_row(lease, own, related, past.get((host, own[0].port), ()))):
                self._reported_leases.add((host, lease))
                rows.append(_attach_events(row, [*own, *nearby], related))
                handled |= _find_summarized(own, related)
        # Hotplug sees the link change of a kernel's recovery only some time after its end.
        busy = {(row.host, row.port) for row in rows}
        handled |= {
            id(item.data) for item in batch if item.what is EventType.SLOT_IGNORED and (item.host, item.port) in busy
        }
        others = (event for event in batch if id(event.data) not in handled or _is_always_shown(event))
        rows = [row for row in rows if (row.host, row.lease) not in self._escalations.leases]
        continued = _list_continued_leases(batch)
        rows = [row for row in rows if (row.host, row.lease) not in continued]
        rows += map(_build_escalation_row, self._escalations.pop_complete(now))
        return sorted((*rows, *_build_event_rows(others, past)), key=lambda row: row.at)


def _list_open_errors(batch: Sequence[Event]) -> list[Event]:
    """Return the errors that await their recovery, as when the coordinator is down."""
    results = (event for event in batch if event.what in _ERROR_RESULT_TYPES)
    ended = frozenset[str]().union(*(event.trace_ids for event in results))
    errors = (event for event in batch if event.what in _UNCORRECTABLE_TYPES and has_recorded_cause(event))
    return [event for event in errors if event.trace_id not in ended]


def _attach_events(row: HistoryRow, stored: Iterable[Event], related: Iterable[Event]) -> HistoryRow:
    """Give a row that has failed its related events as they were stored; `related` may have redated copies."""
    if not row.has_failed:
        return row
    by_data = {id(event.data): event for event in stored}
    return msgspec.structs.replace(row, failure_events=tuple(by_data.get(id(item.data), item) for item in related))


def _list_continued_leases(batch: Iterable[Event]) -> set[tuple[str, str | None]]:
    """Return the recoveries that the next coordinator has taken up. The row of its own lease begins at their fault."""
    steps = (event for event in batch if event.what is EventType.RECOVERY_PROGRESS and event.cause in ERROR_CAUSES)
    return {(event.host, event.data["continues"]) for event in steps if event.data.get("continues")}


def _group_by_lease(batch: Iterable[Event]) -> dict[tuple[str, str], list[Event]]:
    by_lease = defaultdict[tuple[str, str], list[Event]](list)
    for event in batch:
        if event.lease is not None and event.what is not EventType.LEASE_REFUSED:
            by_lease[event.host, event.lease].append(event)
    return by_lease


def _is_open(lease: str, own: Sequence[Event]) -> bool:
    return any(event.what in ACTIVITY_BY_START_EVENT for event in own) and not is_lease_finished(own, lease)


def _find_summarized(own: Sequence[Event], related: Sequence[Event]) -> set[int]:
    """Return the events that an operation's row stands for, by the identity of their data."""
    summarized = {id(event.data) for event in related if event.what is not EventType.ERROR_CORRECTABLE}
    return summarized - {id(event.data) for event in _find_unreported_changes(own, related)}


def _find_unreported_changes(own: Sequence[Event], related: Iterable[Event]) -> Iterator[Event]:
    """Yield each removal that came too late for its function's verdict, and any return of that function.

    The kernel may end a recovery before a pulled card has left. The operation's row then does not show the removal.
    """
    closed_at = min((event.at for event in own if event.what is EventType.RECOVERY_CLOSED), default=None)
    if closed_at is None:
        return
    verdicts = find_final_verdicts(own)
    removed = set[Address]()
    for event in related:
        if event.lease is not None:
            continue
        if (removal := event.read(events.DeviceRemoved)) is not None:
            verdict = verdicts.get(str(removal.function))
            if verdict is Verdict.FAILED or (event.at >= closed_at and verdict not in _VERDICTS_WITH_REMOVAL):
                removed.add(removal.function)
                yield event
        elif (addition := event.read(events.DeviceAdded)) is not None and addition.function in removed:
            yield event


def _is_always_shown(event: Event) -> bool:
    return event.what is EventType.FINDING_MADE or "injected" in event.data or bool(event.data.get("new_identity"))


def _build_operation_row(
    lease: str, own: list[Event], related: list[Event], port_events: Sequence[Event]
) -> HistoryRow | None:
    """Return the row of a lease; None for a slot operation that has changed nothing."""
    if all(event.what is EventType.DEVICE_KEPT for event in own):  # hotplug may publish that long after the lease
        return None
    if is_unused_kernel_lease(own):
        return None
    summary = summarize_lease(lease, own, related)
    change = next((data for event in own if (data := event.read(events.SlotChanged))), None)
    is_slot_operation = summary.cause == Cause.SLOT_OPERATION
    if is_slot_operation and not (summary.outcome or change):
        return None
    error = build_lease_row(lease, summary.port, related, has_failed=False)
    what = describe_cause(summary.cause or "lease").removeprefix("a ")
    requester = ""
    if is_slot_operation and change is not None:
        what, requester = _describe_slot_change(change)
    elif command := _find_command(own):
        what = f"{what} for {command}"
    elif error.error:
        what = f"{what} ({error.error.removeprefix('DPC triggered: ')})".removesuffix(" (DPC triggered)")
    return HistoryRow(
        at=summary.started_at,
        host=own[0].host,
        port=summary.port,
        device=_find_device(own, summary.port, error.function),
        what=what,
        outcome=_uncapitalize(_describe_outcome(summary, own)),
        actor=requester or _find_actor(own),
        lease=lease,
        has_failed=has_operation_failed(summary, own, port_events),
    )


def _describe_slot_change(change: events.SlotChanged) -> tuple[str, str]:
    """Return the reason for a change, and its requester; that is empty if there was no request."""
    if (requester := find_requester(change)) is not None:
        return change.why.removesuffix(f", by {requester}"), requester  # the name has a column of its own
    return change.why, UNKNOWN_REQUESTER if is_power_request(change) and not change.is_resumed else ""


def _build_escalation_row(record: EscalationRecord) -> HistoryRow:
    """Return one row for all steps. Its lease is that of the last step, which has the result."""
    first = record.first
    own = record.last_step
    lease = next(reversed(record.steps))
    summary = summarize_lease(lease, own, own)
    duration_s = (summary.started_at - first.at).total_seconds() + summary.duration_s
    summary = msgspec.structs.replace(summary, duration_s=duration_s)
    has_failed = summary.succeeded is False
    conclusion = find_conclusion(own)
    change = record.change
    if change is not None and (
        conclusion is None or (conclusion.has_succeeded and change.what is EventType.DEVICE_ADDED)
    ):
        has_failed = change.what is not EventType.DEVICE_ADDED
        label = "Device added" if change.what is EventType.DEVICE_ADDED else "Device removed"
        duration_s = max(duration_s, (change.at - first.at).total_seconds())
        summary = msgspec.structs.replace(summary, outcome=label, succeeded=None, duration_s=duration_s)
    elif summary.outcome == NO_NEW_DEVICE_LABEL:
        summary = msgspec.structs.replace(summary, outcome="No device was added")
        has_failed = True
    start = first.read(events.RecoveryStarted)
    is_escalation = start is not None and bool(start.escalation)
    name = "escalation" if is_escalation else "reset"
    return HistoryRow(
        at=first.at,
        host=first.host,
        port=first.port,
        device=record.device,
        what=f"{name} ({', '.join(step.label for step in record.steps.values())})",
        outcome=_uncapitalize(_describe_outcome(summary, own)),
        actor=_find_actor([first]),
        is_escalation=is_escalation,
        has_failed=has_failed,
        failure_events=(*own, *((change,) if change and change not in own else ())) if has_failed else (),
        lease=lease,
    )


def _find_command(own: Sequence[Event]) -> str:
    starts = filter(None, (event.read(events.RecoveryStarted) for event in own))
    return next((start.command for start in starts if start.command), "")


def _find_actor(own: Sequence[Event]) -> str:
    """Return the requester of an operation, or else the service that performed it; empty if its start is unknown."""
    for event in own:
        if (start := event.read(events.RecoveryStarted)) is not None:
            unnamed = UNKNOWN_REQUESTER if event.cause in _REQUESTED_CAUSES else event.service
            return str(start.holder or start.evidence.get("by", unnamed)).removeprefix("hold ")
    opened = next((data for event in own if (data := event.read(events.LeaseOpened))), None)
    return "" if opened is None else _PROCESS_SUFFIX.sub("", opened.holder)


def _find_device(own: Sequence[Event], port: Address, reporter: Address | None) -> Address | None:
    """Return a function of which the row's outcome is true: the error's reporter, the target, or the first one."""
    verdicts = find_final_verdicts(own)
    changes = (event.read(events.DeviceRemoved) or event.read(events.DeviceAdded) for event in own)
    changed = [change.function for change in changes if change is not None]
    if changed and not verdicts:  # a slot operation
        return reporter if reporter in changed else changed[0]
    starts = filter(None, (event.read(events.RecoveryStarted) for event in own))
    named = [reporter, *(function for start in starts for function in start.functions)]
    named += map(Address.parse, sorted(verdicts))
    named += (getattr(event.read(EVENT_DATA_CLASSES[event.what]), "function", None) for event in own)
    # A lease above may have preempted this one, for an error of a function above.
    below = [function for function in named if function is not None and function != port and function.bus >= port.bus]
    worst = find_worst_verdict(own)
    fallback = next(iter(below), None) if worst in {None, Verdict.KEPT} else None  # as for a search that adds a card
    return next((function for function in below if verdicts.get(str(function)) is worst), fallback)


def _describe_outcome(summary: LeaseSummary, own: Sequence[Event]) -> str:
    if _is_open(summary.lease, own):
        return "In progress, or no end was recorded"
    if summary.outcome is None:
        outcome = _describe_end_without_verdict(summary, own)
    else:
        empty = "Released" if summary.cause == Cause.QUARANTINE_RELEASE else "No device"
        outcome = empty if _has_no_device(summary, own) else summary.outcome.removesuffix(" by hotplug")
        outcome += f" after {summary.duration_s:.1f} s" if summary.is_closed else ""
    if any(closed.degraded for event in own if (closed := event.read(events.RecoveryClosed))):
        outcome += ", with a degraded link"
    if (exit_code := find_exit_code(own)) is None:
        outcome += "; exit code unknown" if _find_command(own) else ""
    elif not exit_code or summary.outcome is None:  # otherwise the summary begins with it
        outcome += f"; exit code {exit_code}"
    if layout_change := _find_layout_change(own):
        outcome += f"; {layout_change}"
    broken = next((data for event in own if (data := event.read(events.RecoveryBroken))), None)
    return outcome if broken is None else f"{outcome}; broken by {broken.by}"


def _find_layout_change(own: Sequence[Event]) -> str | None:
    reports = filter(None, (event.read(events.RecoveryProgress) for event in own))
    return next((report.why for report in reports if report.has_new_layout), None)


def _describe_end_without_verdict(summary: LeaseSummary, own: Sequence[Event]) -> str:
    if any(event.what is EventType.LEASE_PREEMPTED for event in own):
        return "Continued under another lease"
    endings = (event.read(events.SlotNotReady) or event.read(events.RecoveryClosed) for event in own)
    failure = next((_ADVICE.sub("", ending.why) for ending in endings if ending is not None and ending.why), None)
    if failure:
        return failure
    if not summary.is_closed:
        return _without_address(own[-1])
    presses = filter(None, (event.read(events.SlotButton) for event in own))
    if (press := next(presses, None)) is not None:
        return _BUTTON_OUTCOMES.get(press.state, "Closed")
    changes = ((data.before, data.to) for event in own if (data := event.read(events.SlotChanged)))
    is_off = (SlotState.OFF, SlotState.POWER_OFF) in changes  # it had no device to remove
    return "Slot off" if is_off else "Closed"


def _has_no_device(summary: LeaseSummary, own: Sequence[Event]) -> bool:
    """Return whether only a port has come through.

    A function without a port has its own lease, and gets driver calls.
    """
    is_alone = {*find_final_verdicts(own)} == {str(summary.port)}
    is_own_target = summary.cause == Cause.USER_RESET or any(event.what is EventType.RECOVERY_VOTE for event in own)
    return bool(summary.succeeded) and is_alone and not is_own_target and own[0].service != "kernel"


def _build_event_row(event: Event) -> HistoryRow | None:
    """Return the row of an event that belongs to no operation, unless it is routine."""
    data = event.read(EVENT_DATA_CLASSES[event.what])
    row = HistoryRow(
        at=event.at,
        host=event.host,
        port=event.port,
        device=getattr(data, "function", None),
        what=_without_address(event),
    )
    match data:
        case events.FindingMade():
            return msgspec.structs.replace(row, finding=data)
        case events.LeaseExecuted(injected=injected, by=by) if injected:
            return msgspec.structs.replace(row, actor=by)
        case events.LeaseRefused(role=role):
            return msgspec.structs.replace(row, actor=role)
        case events.SlotIgnored(reason=IgnoreReason.SAME_DEVICE):
            return row
        case events.DeviceKept(new_identity=identity, why=why) if identity:
            return msgspec.structs.replace(row, what=why, outcome="device kept")
        case events.SlotChanged(to=SlotState.POWER_ON | SlotState.POWER_OFF) if is_power_request(data):
            what, requester = _describe_slot_change(data)  # mode protect takes no lease for it
            return msgspec.structs.replace(row, what=what, actor=requester)
        case events.DeviceAdded() if was_found_at_startup(data):
            return None
    if is_error(event):
        error = build_error_row(event)
        count = 1 + getattr(data, "suppressed_count", 0)
        return msgspec.structs.replace(
            row,
            device=error.function,
            what=_uncapitalize(error.error),
            outcome=_uncapitalize(error.outcome),
            count=count,
        )
    return row if event.what in _OWN_ROW_TYPES else None


def _build_event_rows(
    others: Iterable[Event], by_port: Mapping[tuple[str, Address], Sequence[Event]]
) -> Iterator[HistoryRow]:
    """Return the rows of events outside any operation.

    Errors and refusals come in floods, so merge those of an hour.
    """
    merged: dict[object, HistoryRow] = {}
    for number, event in enumerate(others):
        if (row := _build_event_row(event)) is None:
            continue
        if is_failure(event, by_port.get((event.host, event.port), ())):
            row = msgspec.structs.replace(row, has_failed=True, failure_events=(event,))
        may_flood = is_error(event) or event.what is EventType.LEASE_REFUSED
        hour = row.at.timestamp() // MAX_WAIT.total_seconds()
        key = (row.host, row.port, row.device, row.what, row.actor, hour) if may_flood else number
        if (first := merged.get(key)) is not None:
            failure_events = (*first.failure_events, *row.failure_events)
            row = msgspec.structs.replace(first, count=first.count + row.count, failure_events=failure_events)
        merged[key] = row
    return iter(merged.values())


def _uncapitalize(label: str) -> str:
    """Write a label of the web UI as the events' sentences do. A released example searches for `device added`."""
    return label if label[:2].isupper() else label[:1].lower() + label[1:]


def _without_address(event: Event) -> str:
    return _ADVICE.sub("", describe_event(event))

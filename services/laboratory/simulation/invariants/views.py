"""Check that `history`, `logs` and `timeline` would print what has happened in a run (P10)."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.client import Session
from holdfast.shared.history.lease_log import LeaseLogBuilder
from holdfast.shared.history.operations import UNKNOWN_REQUESTER, HistoryRow, RowBuilder
from holdfast.shared.history.outage import find_final_verdicts, find_successor
from holdfast.shared.history.search import find_lease_record
from holdfast.shared.history.timeline import build_timeline
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import Event, EventType, RecoveryProgress
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.write_effects import WriteEffect, get_write_effects

_RESETS: Final = frozenset({WriteEffect.BUS_RESET, WriteEffect.POWER_OFF})
_VERDICT_BY_CLAIM: Final = {
    "device kept, driver rebound": Verdict.REBOUND,
    "device kept": Verdict.KEPT,
    "device replaced": Verdict.REPLACED,
    "device removed": Verdict.REMOVED,
    "recovery failed": Verdict.FAILED,
}
_TOLERANCE_S: Final = 1e-6


def _is_reset(event: Event) -> bool:
    is_release = event.what is EventType.CONTAINMENT_RELEASED and event.service == "fabric"
    return event.lease is not None and (is_release or not _RESETS.isdisjoint(get_write_effects(event)))


def _list_masked_ports(some_events: Iterable[Event]) -> set[Address]:
    masks = filter(None, (event.read(events.LeaseMasked) for event in some_events))
    return {slot.port for masked in masks for slot in masked.slots if slot.responded}


async def check_lease_views(session: Session, history: Sequence[Event]) -> list[Violation]:
    """Check that each reset in the log and the timeline of a lease comes after the masks that covered it."""
    if not any(map(_is_reset, history)):
        return []
    violations: list[Violation] = []
    for lease in dict.fromkeys(event.lease for event in history if event.what is EventType.RECOVERY_STARTED):
        violations += await _check_stored_lease(session, lease, history)
    continuing = (event.lease for event in history if getattr(event.read(RecoveryProgress), "continues", None))
    for lease in dict.fromkeys(filter(None, (*(find_successor((event,)) for event in history), *continuing))):
        violations += await _check_stored_lease(session, lease, history)
    return violations


async def _check_stored_lease(session: Session, lease: str | None, history: Sequence[Event]) -> list[Violation]:
    if not any(event.lease == lease and event.what is EventType.LEASE_OPENED for event in history):
        return []
    record = await find_lease_record(session, lease)
    return list(_check_lease_view(record.lease, record.events, history))


def _check_lease_view(lease: str, recorded: Sequence[Event], history: Sequence[Event]) -> Iterator[Violation]:
    shown = [line.event for line in LeaseLogBuilder(lease, recorded).stored_lines()]
    timeline = build_timeline(recorded, lease)
    for position, reset in enumerate(shown):
        if not _is_reset(reset):
            continue
        covering = _list_masked_ports(event for event in history if event.lease == reset.lease and event.at < reset.at)
        for port in sorted(covering - _list_masked_ports(shown[:position])):
            yield Violation(
                Harm.FALSE_RESULT,
                f"P10: the log of {lease} shows a reset at {reset.port} without the mask of {port} before it",
            )
        reset_s = (reset.at - timeline.started).total_seconds()
        bars = {lane.name: lane.bars for lane in timeline.lanes}
        for port in sorted(covering) if reset_s >= 0 else ():
            if not any(bar.start - _TOLERANCE_S <= reset_s <= bar.end for bar in bars.get(f"mask {port}", ())):
                yield Violation(
                    Harm.FALSE_RESULT,
                    f"P10: the timeline of {lease} shows a reset at {reset.port} outside the mask of {port}",
                )


def check_history_rows(history: Sequence[Event], request_count: int) -> list[Violation]:
    """Check the device and the client that each row names. `request_count`: the requests that clients have sent."""
    builder = RowBuilder()
    rows = [*(row for event in history for row in builder.add_event(event)), *builder.finish()]
    violations = [violation for row in rows for violation in _check_claim(row, history)]
    # Simulated clients have no keys. An escalation sends many requests, but is one row.
    named = Counter(row.what for row in rows if row.actor == UNKNOWN_REQUESTER)
    if named.total() > request_count:
        violations.append(
            Violation(
                Harm.FALSE_RESULT,
                f"P10: the history names a client in {dict(named)}, but there were {request_count} requests",
            )
        )
    return violations


def _check_claim(row: HistoryRow, history: Sequence[Event]) -> Iterator[Violation]:
    claim = next((verdict for text, verdict in _VERDICT_BY_CLAIM.items() if row.outcome.startswith(text)), None)
    if claim is None or row.lease is None or row.device is None:
        return
    own = [event for event in history if event.lease == row.lease]
    later = (event for event in history if event.at >= row.at and _is_change_of(event, row.device))
    if claim is Verdict.REMOVED and any(event.what is EventType.DEVICE_REMOVED for event in later):
        return
    verdict = find_final_verdicts(own).get(str(row.device))
    if row.is_escalation and claim is Verdict.FAILED and verdict is Verdict.REMOVED:
        return  # it has removed the device for an enumeration, and has failed to bring it back
    if verdict is not claim:
        yield Violation(
            Harm.FALSE_RESULT,
            f'P10: the history says "{row.outcome}" of {row.device}, whose verdict in {row.lease} is {verdict}',
        )
    elif claim is Verdict.KEPT and _is_switched_off(row, history):
        yield Violation(Harm.FALSE_RESULT, f'P10: the history says "{row.outcome}" of {row.device}, whose slot is off')


def _is_change_of(event: Event, function: Address) -> bool:
    change = event.read(events.DeviceAdded) or event.read(events.DeviceRemoved)
    return change is not None and change.function == function


def _is_switched_off(row: HistoryRow, history: Sequence[Event]) -> bool:
    """Return whether the last change of a row's device is its removal by a power-off, before that row."""
    assert row.device is not None
    last = next((event for event in reversed(history) if _is_change_of(event, row.device)), None)
    if last is None or last.what is not EventType.DEVICE_REMOVED or last.at >= row.at or last.lease is None:
        return False
    operation = [event for event in history if event.lease == last.lease]
    if any(event.what is EventType.LEASE_PREEMPTED for event in operation):
        return False  # before it had cut the power
    changes = (event.read(events.SlotChanged) for event in operation)
    return any(change is not None and change.on_request for change in changes)

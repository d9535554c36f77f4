"""Taking over from a dead or preempted holder, without losing any pending driver callback."""

import asyncio
from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

from holdfast.services.coordinator.host import HostCoordinator
from holdfast.services.coordinator.sessions.journal import new_journal_record
from holdfast.services.coordinator.sessions.registry import SessionTable
from holdfast.services.coordinator.sessions.start import (
    finish_pending_callbacks,
    resume_or_close_journal,
    start_session,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason, Refused, encode
from holdfast.shared.protocol.events import Event, EventType, RecoveryStarted
from holdfast.shared.protocol.fabric import (
    FunctionOutcome,
    FunctionResult,
    LeaseList,
    Open,
    Opened,
    PendingCallbacks,
    Priority,
    RetiredLease,
    Scope,
    Verb,
    Verdict,
)
from holdfast.shared.protocol.records import RecoveryRecord, RecoveryState, SessionDetails
from holdfast.shared.protocol.requests import Cause, DriverStep, ResetMethod, Vote
from holdfast.shared.runtime import KvRecordEntry
from holdfast.shared.runtime.ports import LeaseHandle, RefusedError
from tests.unit.fabric.fake_hardware import CARD, NESTED, ROOT
from tests.unit.recovery.scripted_hardware import BRIDGE_CONTROL

from .host_bench import (
    HostBench,
    hold_session,
    reset_session,
    set_pending_callbacks,
    take_over_and_finish,
    unfinished_record,
    wrote_bus_reset,
)
from .session_bench import HANGS

pytestmark = pytest.mark.virtual_time


async def test_p3_pending_callbacks_are_stored_before_drivers_are_called() -> None:
    rig = HostBench()
    rig.votes = {(NESTED, DriverStep.ERROR_DETECTED): Vote.NO_HANDLER}
    rig.sessions.start_session_task(rig.session())
    await rig.wait_for_sessions()
    expected = f"error_detected {CARD}, error_detected {NESTED}"
    stored = [line for line in rig.transcript if line.startswith("owe")]
    assert stored == [f"owe {expected}", f"owe unbind {NESTED}, {expected}"]
    for line, callback in zip(stored, (f"error_detected {CARD} frozen", f"unbind {NESTED} normal"), strict=True):
        assert rig.transcript.index(line) < rig.transcript.index(callback)


@pytest.mark.parametrize("cause", [Cause.QUARANTINE_RELEASE, Cause.DPC])
async def test_p3_driver_unbound_under_an_earlier_lease_is_rebound(cause: Cause) -> None:
    """The previous holder died, was preempted or left a quarantine. The new holder must rebind the driver."""
    rig = HostBench(cause=cause)
    rig.bench.trigger_dpc(ROOT)
    set_pending_callbacks(rig, unbind=(CARD,))
    await take_over_and_finish(rig)
    assert rig.called(DriverStep.BIND) == [CARD]
    assert rig.called(DriverStep.SLOT_RESET) == [NESTED]
    assert rig.records[-1].verdicts[str(CARD)] is Verdict.REBOUND


@pytest.mark.parametrize("pending_step", ["reset_prepare", "error_detected"])
async def test_p3_successor_of_an_interrupted_reset_always_resets(pending_step: str) -> None:
    """It is unknown whether the state that the earlier reset cleared has been restored."""
    rig = HostBench(cause=Cause.AER_NONFATAL, reach=Scope.DRIVER_CALLBACKS)
    rig.votes = dict.fromkeys([(item, DriverStep.ERROR_DETECTED) for item in (CARD, NESTED)], Vote.RECOVERED)
    set_pending_callbacks(rig, **{pending_step: (CARD,)})
    await take_over_and_finish(rig)
    assert wrote_bus_reset(rig)
    assert rig.called(DriverStep.RESET_DONE) == ([CARD] if pending_step == "reset_prepare" else [])
    assert rig.called(DriverStep.RESUME) == [CARD, NESTED]


async def test_p3_callbacks_inherited_by_widening_are_finished() -> None:
    """A reset below was running when a driver above asked for one."""
    rig = HostBench(cause=Cause.AER_NONFATAL, reach=Scope.DRIVER_CALLBACKS)
    widen = rig.open_lease

    async def preempting_open(command: Open) -> Any:
        assert rig.lease.pending_callbacks is not None
        set_pending_callbacks(rig, error_detected=rig.lease.pending_callbacks.error_detected, reset_prepare=(CARD,))
        return await widen(command)

    rig.open_lease = preempting_open  # type: ignore[method-assign]
    rig.sessions.start_session_task(rig.session())
    await rig.wait_for_sessions()
    assert rig.called(DriverStep.RESET_DONE) == [CARD]


async def test_p3_user_reset_finishes_callbacks_of_an_earlier_recovery() -> None:
    rig = HostBench(cause=Cause.USER_RESET)
    rig.lease = msgspec.structs.replace(rig.lease, priority=Priority.USER)
    set_pending_callbacks(rig, unbind=(NESTED,), error_detected=(CARD, NESTED))
    await take_over_and_finish(rig)
    assert (rig.called(DriverStep.SLOT_RESET), rig.called(DriverStep.RESUME)) == ([CARD], [CARD])
    assert rig.called(DriverStep.BIND) == [NESTED]


@pytest.mark.parametrize("ended", [False, True])
async def test_preempting_a_hold_stops_its_inner_reset_and_inherits_callbacks(*, ended: bool) -> None:
    """This also holds if the hold has already ended because its heartbeat was refused."""
    rig = HostBench(cause=Cause.HOLD)
    hold = hold_session(rig)
    rig.sessions.start_session_task(hold)
    await asyncio.sleep(0.1)
    rig.votes = {(NESTED, DriverStep.RESET_PREPARE): HANGS}
    rig.sessions.start_session_task(reset_session(rig, inside=hold.id))
    await asyncio.sleep(1.0)
    if ended:
        await rig.sessions.cancel_session(hold)
    await rig.sessions.cancel_preempted_sessions([hold.id], LeaseHandle(preempting_lease(rig).lease))
    assert rig.sessions.find_session("u-inside") is None
    assert rig.lease.pending_callbacks == PendingCallbacks(reset_prepare=(CARD, NESTED))
    (inner,) = rig.events_of("recovery.closed")  # the fabric publishes the result of the hold
    assert inner["verdicts"] == {str(CARD): "failed"}
    assert "its hold was preempted by r-2" in inner["why"]


async def test_p3_second_of_two_concurrent_grants_stops_the_first_session() -> None:
    """The first session is still waiting for one that it has preempted itself."""
    rig = HostBench()
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): HANGS}
    rig.sessions.start_session_task(rig.session())
    await asyncio.sleep(0.1)
    event = RecoveryStarted(functions=(CARD,), scope=Scope.LINK_RESET)
    first, second = preempting_lease(rig), preempting_lease(rig)
    second = Opened(lease=msgspec.structs.replace(second.lease, id="r-3"), preempted=("r-2",))
    beginning = asyncio.create_task(start_session(rig.sessions, first, new_journal_record(first.lease), event))
    await asyncio.sleep(0)
    await start_session(rig.sessions, second, new_journal_record(second.lease), event)
    await beginning
    assert rig.sessions.find_session("r-2") is None
    await rig.sessions.shut_down(0.0)


def grant_any_lease(rig: HostBench) -> None:
    async def opens(command: Open) -> Opened:
        rig.lease = msgspec.structs.replace(rig.lease, id=command.id)
        return Opened(lease=rig.lease)

    rig.open_lease = opens  # type: ignore[method-assign]


async def resume_and_finish(rig: HostBench, record: RecoveryRecord) -> None:
    grant_any_lease(rig)
    await resume_or_close_journal(rig.sessions, record)
    await rig.wait_for_sessions()


async def test_p13_reset_whose_lease_has_ended_is_not_made_later() -> None:
    """Its user has had a result, and may have passed the card on."""
    rig = HostBench(cause=Cause.USER_RESET)
    rig.lease = msgspec.structs.replace(rig.lease, priority=Priority.USER)
    details = SessionDetails(function=CARD, method=ResetMethod.BUS)
    record = msgspec.structs.replace(
        new_journal_record(rig.lease, details=details), lease="u-0", step=DriverStep.RESET_PREPARE
    )
    rig.records = [record]
    rig.journal_entries = (KvRecordEntry("recovery", encode(record), 1),)
    await resume_and_finish(rig, record)
    assert not rig.calls
    assert not wrote_bus_reset(rig)
    assert rig.records[-1].state is RecoveryState.CLOSED


async def test_p10_recovery_resumed_under_new_lease_names_its_predecessor() -> None:
    rig = HostBench()
    record = unfinished_record(rig)
    await resume_and_finish(rig, record)
    assert rig.events_of("recovery.progress")[0]["continues"] == record.lease
    assert len(rig.events_of("recovery.closed")) == 1
    assert rig.called(DriverStep.BIND) == [CARD]


async def test_p3_callbacks_of_an_expired_hold_are_finished_under_a_new_lease() -> None:
    """The hold's tool has exited, so nothing else remains to resume and its journal is closed."""
    rig = HostBench(cause=Cause.HOLD)
    record = msgspec.structs.replace(new_journal_record(rig.lease), lease="x-0", step="held")
    rig.records = [record]
    await resume_or_close_journal(rig.sessions, record)
    assert rig.records[-1].state is RecoveryState.CLOSED
    assert rig.calls == []
    rig.lease = msgspec.structs.replace(rig.lease, priority=Priority.USER, cause=Cause.ORPHAN_REPAIR)
    set_pending_callbacks(rig, unbind=(CARD,), reset_prepare=(NESTED,))
    grant_any_lease(rig)
    await finish_pending_callbacks(rig.sessions, rig.bench.topology.lease_address(CARD))
    await rig.wait_for_sessions()
    assert (rig.called(DriverStep.BIND), rig.called(DriverStep.RESET_DONE)) == ([CARD], [NESTED])


async def test_hold_takeover_finishes_callbacks_of_inner_reset() -> None:
    rig = HostBench(cause=Cause.HOLD)
    rig.lease = msgspec.structs.replace(rig.lease, priority=Priority.HOLD)
    inner = msgspec.structs.replace(
        new_journal_record(rig.lease, details=SessionDetails(enclosing_lease=rig.lease.id)),
        lease="u-inside",
        votes_by_step={"reset_prepare": {CARD: Vote.NONE}},
    )
    rig.records = [inner]
    rig.journal_entries = (KvRecordEntry("recovery", encode(inner), 1),)
    await take_over_and_finish(rig)
    assert rig.called(DriverStep.RESET_DONE) == [CARD]


async def test_successor_restores_storm_count_of_open_recovery() -> None:
    rig = HostBench()
    rig.settings = msgspec.structs.replace(rig.settings, storm_recoveries=2, storm_s=60.0)
    rig.sessions = SessionTable(rig, rig, rig.bench.topology)  # type: ignore[arg-type]
    rig.bench.trigger_dpc(ROOT)
    rig.stop_before = "slot_reset"
    await rig.session(msgspec.structs.replace(new_journal_record(rig.lease), recent_starts_s=(0.0, 20.0))).run()
    rig.stop_before = ""
    rig.lease = msgspec.structs.replace(rig.lease, age_s=30.0)
    now = asyncio.get_running_loop().time()
    await take_over_and_finish(rig)
    assert rig.sessions.storms.is_storm_limit_reached(ROOT, now + 9)
    assert not rig.sessions.storms.is_storm_limit_reached(ROOT, now + 11), (
        "the lease is 30 s old, the recovery before it 50 s"
    )


def preempting_lease(rig: HostBench) -> Opened:
    """Return the reply for a recovery that has preempted the bench's lease."""
    return Opened(lease=msgspec.structs.replace(rig.lease, id="r-2"), preempted=(rig.lease.id,))


@pytest.mark.parametrize("step", ["reset", "ready"])
async def test_successor_repeats_reset_only_if_it_may_not_have_happened(step: str) -> None:
    """The step is journaled before the bit is written, and success must not be reported without a reset."""

    rig = HostBench(cause=Cause.USER_RESET)
    rig.lease = msgspec.structs.replace(rig.lease, priority=Priority.USER)
    votes = {"reset_prepare": dict.fromkeys((CARD, NESTED), Vote.NONE)}
    begun = new_journal_record(rig.lease, details=SessionDetails(function=CARD, method=ResetMethod.BUS))
    rig.records = [msgspec.structs.replace(begun, step=step, votes_by_step=votes)]
    await take_over_and_finish(rig)
    assert wrote_bus_reset(rig) is (step == "reset")
    assert rig.called(DriverStep.RESET_PREPARE) == []
    assert rig.called(DriverStep.RESET_DONE) == [CARD, NESTED]


async def test_refused_inner_reset_fails_and_the_hold_calls_reset_done() -> None:
    rig = HostBench(cause=Cause.HOLD)
    hold = hold_session(rig)
    rig.sessions.start_session_task(hold)
    await asyncio.sleep(0.1)
    execute = rig.execute

    async def refuses(handle: Any, operations: Any, provided: Any = ()) -> Any:
        if any(item.verb is not Verb.READ and item.offset == BRIDGE_CONTROL for item in operations):
            raise RefusedError(Refused(reason=Reason.NOT_MASKED, message="00:01.0 does not take the mask"))
        return await execute(handle, operations, provided)

    rig.execute = refuses  # type: ignore[method-assign]
    rig.sessions.start_session_task(reset_session(rig, inside=hold.id))
    await asyncio.sleep(1.0)
    assert rig.records[-1].lease == "u-inside"
    assert rig.records[-1].state is RecoveryState.CLOSED
    assert set(rig.records[-1].verdicts.values()) == {Verdict.FAILED}
    assert rig.called(DriverStep.RESET_DONE) == []
    hold.release()
    await rig.wait_for_sessions()
    assert rig.called(DriverStep.RESET_DONE) == [CARD, NESTED]


async def test_inner_reset_resumes_when_its_hold_is_taken_over() -> None:
    """Its requester waits for its own result, and no driver gets reset_done twice."""

    rig = HostBench(cause=Cause.HOLD)
    rig.lease = msgspec.structs.replace(rig.lease, priority=Priority.HOLD)
    details = SessionDetails(function=CARD, method=ResetMethod.BUS, enclosing_lease=rig.lease.id)
    votes = {"reset_prepare": {CARD: Vote.NONE}}
    inner = msgspec.structs.replace(
        new_journal_record(rig.lease, details=details),
        lease="u-inside",
        priority=Priority.USER,
        step="reset_prepare",
        votes_by_step=votes,
    )
    rig.records = [inner]
    rig.journal_entries = (KvRecordEntry("recovery", encode(inner), 1),)
    await take_over_and_finish(rig)
    closed = [record for record in rig.records if record.state is RecoveryState.CLOSED]
    assert [record.lease for record in closed] == ["u-inside", rig.lease.id]
    assert rig.called(DriverStep.RESET_PREPARE) == [NESTED]
    assert rig.called(DriverStep.RESET_DONE) == [CARD, NESTED]


@pytest.mark.parametrize(
    ("ended_s", "counted"), [(30.0, True), (60.0, False), (None, False)], ids=["lately", "long_ago", "unknown"]
)
async def test_successor_counts_closed_recoveries_by_the_fabric_clock(ended_s: float | None, counted: bool) -> None:
    rig = HostBench()
    rig.settings = msgspec.structs.replace(rig.settings, storm_recoveries=2, storm_s=60.0)
    sessions = SessionTable(rig, rig, rig.bench.topology)  # type: ignore[arg-type]
    ended = msgspec.structs.replace(
        new_journal_record(rig.lease, details=SessionDetails(duration_s=5.0)),
        state=RecoveryState.CLOSED,
        recent_starts_s=(0.0, 20.0),
        step="closed",
    )
    rig.journal_entries = (KvRecordEntry("recovery", encode(ended), 1),)
    known = {} if ended_s is None else {rig.lease.id: ended_s}

    async def leases(port: Address | None = None) -> LeaseList:  # noqa: ARG001
        return LeaseList(leases=(), retired_age_s=known)

    rig.list_leases = leases  # type: ignore[method-assign]
    assert await HostCoordinator(sessions)._scan_for_orphans()
    assert sessions.storms.is_storm_limit_reached(ROOT, asyncio.get_running_loop().time()) is counted


@pytest.mark.parametrize(
    ("whose", "finished", "reads"), [("own", True, False), ("own", False, True), ("another's", True, True)]
)
async def test_journals_are_reread_only_if_one_may_be_left_open(whose: str, *, finished: bool, reads: bool) -> None:
    rig = HostBench()
    host = HostCoordinator(rig.sessions)
    assert await host._scan_for_orphans()
    read: list[str] = []

    async def keys(_prefix: str) -> tuple[KvRecordEntry, ...]:
        read.append(_prefix)
        return ()

    rig.keys = keys  # type: ignore[method-assign]
    lease = rig.sessions.new_lease_id("r", ROOT) if whose == "own" else "r-1"
    closed = Event(
        what=EventType.LEASE_CLOSED, host="lab", port=ROOT, service="fabric", seq=1, at=datetime.now(UTC), lease=lease
    )
    host._on_lease_closed(closed)
    rig.sessions.on_session_end(finished)
    assert await host._scan_for_orphans()
    assert bool(read) is reads


@pytest.mark.parametrize("priority", [Priority.RECOVERY, Priority.USER], ids=["recovery", "reset"])
async def test_work_of_an_earlier_boot_is_not_resumed(priority: Priority) -> None:
    rig = HostBench()
    details = SessionDetails(function=CARD, method=ResetMethod.BUS)
    record = new_journal_record(rig.lease, priority=priority, details=details)
    rig.records.append(record)
    rig.retired = (RetiredLease(lease=rig.lease.ref, from_earlier_boot=True),)
    await resume_or_close_journal(rig.sessions, record)
    await rig.wait_for_sessions()
    assert not wrote_bus_reset(rig)
    assert (rig.records[-1].lease, rig.records[-1].state) == (record.lease, RecoveryState.CLOSED)


async def test_p13_lease_that_was_closed_without_a_result_gets_one_from_its_outcomes() -> None:
    """Release 0.10.0 has closed it."""
    rig = HostBench(cause=Cause.HOLD)
    rig.records.append(record := new_journal_record(rig.lease, step="held"))
    outcome = FunctionOutcome(function=CARD, result=FunctionResult.FAILED)
    rig.retired = (RetiredLease(lease=rig.lease.ref, outcomes=(outcome,)),)
    await resume_or_close_journal(rig.sessions, record)
    assert rig.events_of("recovery.closed") == [{"verdicts": {str(CARD): "failed"}}]


async def test_p13_reset_that_the_kernel_service_has_not_confirmed_fails() -> None:
    rig = HostBench(cause=Cause.USER_RESET)
    rig.lease = msgspec.structs.replace(rig.lease, priority=Priority.USER, reset_targets=(CARD,))
    session = reset_session(rig, method=ResetMethod.KERNEL)
    rig.votes = {(CARD, DriverStep.RESET): Vote.NONE}  # as after a refusal
    await session._reset_by_kernel(CARD)
    assert not session.make_report().was_reset

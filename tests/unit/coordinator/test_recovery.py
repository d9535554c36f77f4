"""A complete recovery: which drivers are called, which registers are written, and what is journaled."""

import asyncio
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from holdfast.services.coordinator.sessions.journal import new_journal_record
from holdfast.services.coordinator.sessions.recovery import RecoverySession
from holdfast.services.coordinator.sessions.session import HostAccess
from holdfast.shared.pcie import NO_ANSWER, Address, RegisterValue, Topology
from holdfast.shared.protocol import Refused
from holdfast.shared.protocol.fabric import Closed, Operation, PendingCleanup, Precondition, Scope, Verdict
from holdfast.shared.protocol.records import RecoveryState, Step
from holdfast.shared.protocol.requests import Cause, ChannelState, DriverCall, DriverResult, DriverStep, Vote
from holdfast.shared.runtime.ports import LeaseHandle
from tests.unit.fabric.fake_hardware import CARD, DPC_STATUS, NESTED, ROOT
from tests.unit.recovery.scripted_hardware import BAR0, BAR_VALUE, BRIDGE_CONTROL, SBR, TRIGGER

from .session_bench import HANGS, SessionBench

pytestmark = pytest.mark.virtual_time

BOTH = [CARD, NESTED]


def index_of(transcript: list[str], start: str) -> int:
    return next(number for number, line in enumerate(transcript) if line.startswith(start))


async def test_containment_from_mask_to_resume() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    await rig.session().run()
    last = rig.records[-1]
    assert last.state is RecoveryState.CLOSED
    assert set(last.verdicts.values()) == {Verdict.KEPT}
    assert rig.bench.get(CARD, BAR0, 4) == BAR_VALUE
    assert not rig.bench.get(ROOT, DPC_STATUS) & TRIGGER
    for step in (DriverStep.ERROR_DETECTED, DriverStep.SLOT_RESET, DriverStep.RESUME):
        assert rig.called(step) == BOTH
    assert not [line for line in rig.transcript if line.startswith(f"write {ROOT} {BRIDGE_CONTROL:#x}")]


async def test_every_step_is_journaled_before_it_begins() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    await rig.session().run()
    transcript = rig.transcript
    steps = [line.removeprefix("journal ") for line in transcript if line.startswith("journal ")]
    assert steps == ["error_detected", "reset", "release", "slot_reset", "resume", "close", "closed"]
    assert index_of(transcript, "journal error_detected") < index_of(transcript, "error_detected")
    assert index_of(transcript, "journal release") < index_of(transcript, f"write {ROOT}")
    assert index_of(transcript, "journal slot_reset") < index_of(transcript, "slot_reset")
    assert (
        index_of(transcript, "journal close") < index_of(transcript, "close") < index_of(transcript, "journal closed")
    )


async def test_fatal_error_triggers_bus_reset() -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    await rig.session().run()
    assert f"write {ROOT} {BRIDGE_CONTROL:#x} {SBR:#x}" in rig.transcript
    assert f"write {ROOT} {BRIDGE_CONTROL:#x} 0x0" in rig.transcript
    assert rig.called(DriverStep.SLOT_RESET) == BOTH
    assert set(rig.records[-1].verdicts.values()) == {Verdict.KEPT}


async def test_p8_removed_card_is_not_reset_and_gets_perm_failure() -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    rig.bench.pull_card(ROOT)
    await rig.session().run()
    assert not [line for line in rig.transcript if line.startswith(f"write {ROOT} {BRIDGE_CONTROL:#x}")]
    assert rig.called(DriverStep.SLOT_RESET) == rig.called(DriverStep.RESUME) == []
    failures = [call.function for call in rig.calls if call.channel is ChannelState.PERM_FAILURE]
    assert failures == BOTH


async def test_handled_nonfatal_error_resets_nothing() -> None:
    rig = SessionBench(cause=Cause.AER_NONFATAL, reach=Scope.DRIVER_CALLBACKS)
    rig.votes = {(card, DriverStep.ERROR_DETECTED): Vote.CAN_RECOVER for card in BOTH}
    await rig.session().run()
    assert rig.called(DriverStep.MMIO_ENABLED) == rig.called(DriverStep.RESUME) == BOTH
    assert rig.called(DriverStep.SLOT_RESET) == []
    assert not [line for line in rig.transcript if line.startswith(("write", "open"))]


async def test_one_need_reset_vote_escalates_for_all_drivers() -> None:
    rig = SessionBench(cause=Cause.AER_NONFATAL, reach=Scope.DRIVER_CALLBACKS)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): Vote.CAN_RECOVER}
    await rig.session().run()
    assert index_of(rig.transcript, "open reset") < index_of(rig.transcript, f"write {ROOT} {BRIDGE_CONTROL:#x}")
    assert rig.called(DriverStep.SLOT_RESET) == BOTH
    assert rig.records[-1].scope is Scope.LINK_RESET


async def test_joined_fatal_error_escalates() -> None:
    rig = SessionBench(cause=Cause.AER_NONFATAL, reach=Scope.DRIVER_CALLBACKS)
    rig.votes = {(card, DriverStep.ERROR_DETECTED): Vote.RECOVERED for card in BOTH}
    session = rig.session()

    def joins(call: DriverCall) -> None:
        if call.function == NESTED and call.step is DriverStep.ERROR_DETECTED:
            assert session.describe_for_joining(ROOT).joinable
            session.join_error(Cause.AER_FATAL, (CARD,), {})
        if call.step is DriverStep.SLOT_RESET:
            assert not session.describe_for_joining(ROOT).joinable

    rig.before_call = joins
    await session.run()
    assert rig.called(DriverStep.SLOT_RESET) == BOTH
    assert "recovery.escalated" in [name for name, _ in rig.published]


async def test_p3_only_driver_without_callbacks_is_rebound() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): Vote.NO_HANDLER}
    await rig.session().run()
    assert rig.called(DriverStep.UNBIND) == rig.called(DriverStep.BIND) == [CARD]
    assert rig.called(DriverStep.SLOT_RESET) == rig.called(DriverStep.RESUME) == [NESTED]
    assert rig.rebound == (CARD,), "the fabric is told, and hotplug by it"
    verdicts = rig.records[-1].verdicts
    assert (verdicts[str(CARD)], verdicts[str(NESTED)]) == (Verdict.REBOUND, Verdict.KEPT)


async def test_hung_driver_fails_only_its_own_function() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): HANGS}
    await rig.session().run()
    verdicts = rig.records[-1].verdicts
    assert (verdicts[str(CARD)], verdicts[str(NESTED)]) == (Verdict.FAILED, Verdict.KEPT)
    assert rig.called(DriverStep.SLOT_RESET) == [NESTED]
    waited = [data for name, data in rig.published if name == "recovery.progress" and "waiting" in data]
    assert len(waited) >= 9


async def test_p4_no_driver_resumes_on_a_replaced_device() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.bench.swap_card(CARD, serial=0x99)
    await rig.session().run()
    assert rig.called(DriverStep.SLOT_RESET) == rig.called(DriverStep.RESUME) == []
    assert [call.function for call in rig.calls if call.channel is ChannelState.PERM_FAILURE] == [CARD, NESTED]


async def test_p2_successor_finishes_from_every_step_without_repeats() -> None:
    for step in ("error_detected", "reset", "release", "slot_reset", "resume", "close"):
        rig = SessionBench()
        rig.bench.trigger_dpc(ROOT)
        rig.stop_before = step
        await rig.session().run()
        assert "close" not in rig.transcript, "the first one dies before"
        record = rig.records[-1] if rig.records else None
        rig.stop_before = ""
        await rig.session(record).run()
        assert rig.records[-1].state is RecoveryState.CLOSED, step
        assert set(rig.records[-1].verdicts.values()) == {Verdict.KEPT}, step
        for callback in (DriverStep.ERROR_DETECTED, DriverStep.SLOT_RESET, DriverStep.RESUME):
            assert rig.called(callback) == BOTH, f"{callback} after dying before {step}"


async def test_p7_fenced_holder_stops_at_once() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): HANGS}

    def preempt(call: DriverCall) -> None:
        rig.fenced = call.function == CARD

    rig.before_call = preempt
    session = rig.session()
    await session.run()
    assert not session.finished
    assert rig.records[-1].state is RecoveryState.OPEN
    assert not [line for line in rig.transcript if line.startswith(("write", "close"))]


async def test_p10_heartbeat_refused_during_close_does_not_lose_the_result() -> None:
    """The fabric has closed the lease and refuses the heartbeat, while the reply to the close is in transit."""

    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    close = rig.close_lease

    async def close_and_answer_late(handle: LeaseHandle, *arguments: Any) -> Closed | Refused:
        closed = await close(handle, *arguments)
        rig.fenced = True
        await handle.lost.wait()
        await asyncio.sleep(1)
        return closed

    rig.close_lease = close_and_answer_late  # type: ignore[method-assign,assignment]
    session = rig.session()
    await session.run()
    assert session.finished
    assert rig.records[-1].state is RecoveryState.CLOSED


async def test_p8_card_pulled_just_before_the_reset_is_not_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier read proves nothing: presence is checked atomically with the write of the reset bit."""

    rig = SessionBench(cause=Cause.AER_FATAL)
    execute = rig.execute

    async def pulled_just_now(
        handle: LeaseHandle, operations: Sequence[Operation], provided: Sequence[Precondition] = ()
    ) -> tuple[RegisterValue, ...]:
        if any(item.offset == BRIDGE_CONTROL and item.value & SBR for item in operations):
            rig.bench.pull_card(ROOT)
            if Precondition(port=ROOT, present=True) in provided:
                return (NO_ANSWER,)
        return await execute(handle, operations, provided)

    monkeypatch.setattr(rig, "execute", pulled_just_now)
    await rig.session().run()
    assert f"write {ROOT} {BRIDGE_CONTROL:#x} {SBR:#x}" not in rig.transcript
    skipped: list[Any] = [data["skipped"] for _, data in rig.published if "skipped" in data]
    assert skipped == ["no card is present"]
    assert rig.records[-1].step == Step.CLOSED


@pytest.mark.parametrize("cause", [Cause.AER_FATAL, Cause.AER_NONFATAL, Cause.DPC, Cause.EDR, Cause.QUARANTINE_RELEASE])
async def test_p8_recovery_ends_if_its_port_was_removed(cause: Cause) -> None:
    """The port is no longer in the topology, so nothing can be reset, but the lease must still close (P2)."""

    rig = SessionBench(cause=cause)
    rig.bench.topology = Topology()
    await rig.session().run()
    assert rig.transcript[-2:] == ["close", "journal closed"]
    assert not [line for line in rig.transcript if line.startswith("write")]


async def test_p3_card_inserted_just_before_its_error_is_restored() -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    before = Topology(tuple(item for item in rig.bench.topology if item.address not in {CARD, NESTED}))
    state = HostAccess(rig, rig, before)  # type: ignore[arg-type]
    await RecoverySession(state, LeaseHandle(rig.lease), new_journal_record(rig.lease)).run()
    assert rig.called(DriverStep.SLOT_RESET) == [CARD, NESTED]
    assert rig.bench.get(CARD, BAR0, 4) == BAR_VALUE
    assert set(rig.records[-1].verdicts.values()) == {Verdict.KEPT}


async def test_p10_perm_failure_is_final_even_if_device_responds_at_close() -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    rig.bench.pull_card(ROOT)
    await rig.session().run()  # the bench's close reports every function as present
    assert rig.records[-1].verdicts[str(CARD)] is Verdict.FAILED
    assert rig.records[-1].verdicts[str(ROOT)] is Verdict.KEPT


async def test_successor_resets_for_a_cause_that_joined_its_predecessor() -> None:
    rig = SessionBench(cause=Cause.AER_NONFATAL, reach=Scope.DRIVER_CALLBACKS)
    rig.votes = {(card, DriverStep.ERROR_DETECTED): Vote.RECOVERED for card in BOTH}
    session = rig.session()
    saving: list[asyncio.Task[None]] = []

    def join(call: DriverCall) -> None:
        if call.function == NESTED:
            session.join_error(Cause.AER_FATAL, (CARD,), {})
            saving.append(asyncio.create_task(session.journal.save()))  # before the reply

    rig.before_call = join
    rig.stop_before = Step.RESET
    await session.run()
    rig.stop_before, rig.before_call = "", lambda _: None
    await rig.session(rig.records[-1]).run()
    assert rig.called(DriverStep.SLOT_RESET) == BOTH


async def test_preempting_recovery_calls_pending_reset_done() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    await rig.session(new_journal_record(rig.lease, votes_by_step={DriverStep.RESET_PREPARE: {CARD: Vote.NONE}})).run()
    assert rig.called(DriverStep.RESET_DONE) == [CARD]


async def test_drivers_of_one_device_are_called_serially() -> None:
    """CARD and NESTED are functions of one device: callbacks are serial within it."""

    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    request, active, together = rig.request, set[Address](), list[set[Address]]()

    async def tracked(subject: str, message: DriverCall, reply: Any, *, timeout_s: float) -> DriverResult:
        if not isinstance(message, DriverCall):
            return await request(subject, message, reply, timeout_s=timeout_s)
        active.add(message.function)
        together.append(set(active))
        answer = await request(subject, message, reply, timeout_s=timeout_s)
        active.remove(message.function)
        return answer

    rig.request = tracked  # type: ignore[method-assign,assignment]
    await rig.session().run()
    assert {len(item) for item in together} == {1}


def contained_bench() -> SessionBench:
    """Return a bench whose lease was opened over a contained port."""
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.lease = msgspec.structs.replace(rig.lease, pending_cleanup=PendingCleanup(contained=(ROOT,)))
    return rig


@pytest.mark.parametrize("unbinds", [False, True])
async def test_reset_step_after_dpc_is_journaled_only_if_it_unbinds(*, unbinds: bool) -> None:
    rig = contained_bench()
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): Vote.NO_HANDLER} if unbinds else {}
    await rig.session().run()
    assert f"write {ROOT} {BRIDGE_CONTROL:#x} {SBR:#x}" not in rig.transcript
    assert ("journal reset" in rig.transcript) is unbinds
    assert set(rig.records[-1].verdicts.values()) == ({Verdict.REBOUND, Verdict.KEPT} if unbinds else {Verdict.KEPT})


async def test_p3_successor_after_dpc_neither_resets_nor_repeats_callbacks() -> None:
    rig = contained_bench()
    rig.stop_before = "release"
    await rig.session().run()
    rig.stop_before = ""
    await rig.session(rig.records[-1]).run()
    assert f"write {ROOT} {BRIDGE_CONTROL:#x} {SBR:#x}" not in rig.transcript
    assert rig.called(DriverStep.ERROR_DETECTED) == rig.called(DriverStep.RESUME) == BOTH


async def test_p3_p6_unresponsive_port_waits_for_upstream_recovery() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.before_call = lambda _: rig.bench.unreachable.add(ROOT)
    asyncio.get_running_loop().call_later(0.5, setattr, rig, "fenced", True)  # preempted by the upstream recovery
    await rig.session().run()
    assert rig.called(DriverStep.ERROR_DETECTED) == BOTH
    assert not [call for call in rig.calls if call.channel is ChannelState.PERM_FAILURE]
    assert rig.records[-1].state is RecoveryState.OPEN


async def test_unresponsive_port_without_upstream_recovery_fails_its_drivers() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.before_call = lambda _: rig.bench.unreachable.add(ROOT)
    await rig.session().run()
    assert [call.function for call in rig.calls if call.channel is ChannelState.PERM_FAILURE] == BOTH
    assert rig.records[-1].state is RecoveryState.CLOSED

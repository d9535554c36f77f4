"""Breaking a lease: no driver is waited for, and nothing stays masked (P2, P7)."""

import asyncio

import msgspec
import pytest

from holdfast.services.coordinator.commands import break_lease
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import Role, Verdict
from holdfast.shared.protocol.records import RecoveryState
from holdfast.shared.protocol.requests import Accepted, BreakLease, Cause, DriverStep
from tests.unit.fabric.fake_hardware import CARD, NESTED, ROOT

from .host_bench import HostBench, hold_session, reset_session, wrote_bus_reset
from .session_bench import HANGS

pytestmark = pytest.mark.virtual_time


async def test_break_skips_hung_driver_and_resumes_the_others() -> None:
    rig = HostBench()
    rig.bench.trigger_dpc(ROOT)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): HANGS}
    rig.sessions.start_session_task(rig.session())
    await asyncio.sleep(1.0)
    start = asyncio.get_running_loop().time()
    assert await rig.request_break() == Accepted(lease=rig.lease.id, joined=True)
    await rig.wait_for_sessions()
    assert asyncio.get_running_loop().time() - start < rig.settings.driver_s / 2
    last = rig.records[-1]
    assert (last.state, last.broken_by) == (RecoveryState.CLOSED, "ann")
    assert (last.verdicts[str(CARD)], last.verdicts[str(NESTED)]) == (Verdict.FAILED, Verdict.KEPT)
    assert rig.called(DriverStep.RESUME) == [NESTED]
    assert [(data["by"], data["step"]) for data in rig.events_of("recovery.broken")] == [("ann", "error_detected")]


async def test_break_shortens_timeout_of_later_callbacks() -> None:
    rig = HostBench()
    rig.settings = msgspec.structs.replace(rig.settings, driver_s=3600.0)
    rig.bench.trigger_dpc(ROOT)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): HANGS, (NESTED, DriverStep.SLOT_RESET): HANGS}
    rig.sessions.start_session_task(rig.session())
    await asyncio.sleep(1.0)
    start = asyncio.get_running_loop().time()
    await rig.request_break()
    await rig.wait_for_sessions()
    assert asyncio.get_running_loop().time() - start < 10.0
    assert [rig.records[-1].verdicts[str(function)] for function in (CARD, NESTED)] == [Verdict.FAILED] * 2


async def test_p7_successor_continues_under_a_new_token() -> None:
    rig = HostBench()
    rig.bench.trigger_dpc(ROOT)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): HANGS}
    first = rig.lease.token
    rig.sessions.start_session_task(rig.session())
    await asyncio.sleep(1.0)
    await rig.request_break()
    await rig.wait_for_sessions()
    assert rig.takeover_count == 1
    tokens = {call.token for call in rig.calls if call.step is not DriverStep.ERROR_DETECTED}
    assert tokens == {first + 1}


async def test_break_shortens_ready_timeout_and_disables_retries() -> None:
    rig = HostBench()
    rig.settings = msgspec.structs.replace(rig.settings, ready_s=60.0)
    rig.bench.trigger_dpc(ROOT)
    rig.bench.ready_s = {CARD: 1e9, NESTED: 1e9}
    rig.sessions.start_session_task(rig.session())
    await asyncio.sleep(5.0)
    start = asyncio.get_running_loop().time()
    await rig.request_break()
    await rig.wait_for_sessions()
    assert asyncio.get_running_loop().time() - start < 5.0
    assert rig.transcript[-2:] == ["close", "journal closed"]


@pytest.mark.parametrize("releases", [True, False])
async def test_p7_broken_hold_revokes_client_and_ends_on_release_or_timeout(*, releases: bool) -> None:
    rig = HostBench(cause=Cause.HOLD)
    session = hold_session(rig)
    rig.sessions.start_session_task(session)
    await asyncio.sleep(1.0)
    await rig.request_break()
    await rig.request_break()
    assert not session.is_active
    await asyncio.sleep(1.0)
    assert "close" not in rig.transcript, "its program may still run (P7)"
    assert rig.transcript.count("revoke") == 1
    if releases:
        session.release()
        await asyncio.sleep(1.0)
    else:
        await asyncio.sleep(rig.lease.heartbeat_timeout_s)
    assert rig.transcript[-2:] == ["close", "journal closed"]
    assert rig.records[-1].broken_by == "ann"
    assert len(rig.events_of("recovery.broken")) == 1


async def test_lease_without_session_is_taken_over_and_closed() -> None:
    rig = HostBench()
    rig.bench.trigger_dpc(ROOT)
    rig.stop_before = "slot_reset"
    await rig.session().run()
    rig.stop_before = ""
    assert await rig.request_break() == Accepted(lease=rig.lease.id, joined=True)
    await rig.wait_for_sessions()
    last = rig.records[-1]
    assert (last.state, last.broken_by) == (RecoveryState.CLOSED, "ann")
    assert set(last.verdicts.values()) == {Verdict.KEPT}
    assert [data["by"] for data in rig.events_of("recovery.broken")] == ["ann"]


@pytest.mark.parametrize(("role", "reason"), [(None, Reason.UNKNOWN_LEASE), (Role.HOTPLUG, Reason.POLICY)])
async def test_slot_operation_and_closed_lease_cannot_be_broken(role: Role | None, reason: Reason) -> None:
    rig = HostBench()
    rig.lease_is_listed = role is not None
    rig.lease = msgspec.structs.replace(rig.lease, role=role or rig.lease.role)
    reply = await rig.request_break()
    assert isinstance(reply, Refused)
    assert reply.reason is reason
    assert not rig.takeover_count


async def test_reset_broken_before_start_calls_reset_done_without_resetting() -> None:
    rig = HostBench()
    rig.votes = {(NESTED, DriverStep.RESET_PREPARE): HANGS}
    rig.sessions.start_session_task(reset_session(rig))
    await asyncio.sleep(1.0)
    await rig.request_break()
    await rig.wait_for_sessions()
    assert not wrote_bus_reset(rig)
    assert rig.called(DriverStep.RESET_DONE) == [CARD]
    assert rig.records[-1].state is RecoveryState.CLOSED


async def test_hold_with_hung_inner_reset_can_be_broken_but_the_reset_cannot() -> None:
    rig = HostBench(cause=Cause.HOLD)
    rig.settings = msgspec.structs.replace(rig.settings, driver_s=3600.0)
    hold = hold_session(rig)
    rig.sessions.start_session_task(hold)
    await asyncio.sleep(1.0)
    rig.votes = {(CARD, DriverStep.RESET_PREPARE): HANGS}
    rig.sessions.start_session_task(reset_session(rig, inside=hold.id))
    await asyncio.sleep(1.0)
    refused = await break_lease(rig.sessions, rig.lease.port, BreakLease(lease="u-inside"))
    assert isinstance(refused, Refused)
    assert hold.id in refused.message
    await rig.request_break()
    hold.release()
    await asyncio.sleep(5.0)
    assert rig.transcript[-2:] == ["close", "journal closed"]


@pytest.mark.parametrize("released", [False, True])
async def test_breaking_hold_finishes_callbacks_and_closes_inner_reset(
    released: bool,
) -> None:
    rig = HostBench(cause=Cause.HOLD)
    hold = hold_session(rig)
    rig.sessions.start_session_task(hold)
    await asyncio.sleep(0.1)
    rig.votes = {(NESTED, DriverStep.RESET_PREPARE): HANGS}
    rig.sessions.start_session_task(reset_session(rig, inside=hold.id))
    await asyncio.sleep(1.0)
    if released:
        hold.release()  # the release waits for the reset
        await asyncio.sleep(0.1)
    await rig.request_break()
    hold.release()
    await rig.wait_for_sessions()
    assert rig.called(DriverStep.RESET_DONE) == [CARD, NESTED], "also the one that has not answered: it may yet"
    assert not wrote_bus_reset(rig)
    assert rig.events_of("recovery.closed")[0]["verdicts"] == {str(CARD): "failed"}
    assert rig.records[-1].lease == hold.id

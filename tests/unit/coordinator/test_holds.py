import asyncio

import msgspec
import pytest

from holdfast.services.coordinator.commands import release_hold
from holdfast.services.coordinator.commands import start_hold as take_hold
from holdfast.services.coordinator.sessions.hold import HELD_STEP, HoldSession
from holdfast.services.coordinator.sessions.journal import new_journal_record
from holdfast.shared.pcie import IdentityField
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import Open, Verdict, hash_client_key
from holdfast.shared.protocol.records import RecoveryState, SessionDetails
from holdfast.shared.protocol.requests import Accepted, Cause, DriverStep, Hold, HoldDriverPolicy, ReleaseHold
from holdfast.shared.runtime.ports import LeaseHandle
from tests.unit.fabric.fake_hardware import CARD, NESTED, ROOT
from tests.unit.recovery.scripted_hardware import BAR0, BAR_VALUE

from .host_bench import HostBench, hold_session
from .session_bench import CLIENT_KEY, SessionBench

pytestmark = pytest.mark.virtual_time


def make_hold_session(rig: SessionBench) -> HoldSession:
    return HoldSession(rig.host_access, LeaseHandle(rig.lease), new_journal_record(rig.lease))


async def test_p2_hold_lasts_while_client_heartbeats_and_ends_on_timeout() -> None:
    rig = SessionBench(cause=Cause.HOLD)
    session = make_hold_session(rig)
    running = asyncio.create_task(session.run())
    for _ in range(10):
        await asyncio.sleep(rig.lease.heartbeat_timeout_s * 0.9)
        rig.client_heartbeat()
    was_active = session.is_active
    assert was_active
    assert rig.records[-1].step == HELD_STEP
    await asyncio.sleep(rig.lease.heartbeat_timeout_s * 1.1)
    assert not session.is_active
    await running
    assert rig.records[-1].state is RecoveryState.CLOSED


async def test_p7_expired_client_is_revoked_first_and_late_heartbeat_counts() -> None:
    rig = SessionBench(cause=Cause.HOLD)
    rig.before_revoke = rig.client_heartbeat  # a heartbeat at the last moment
    running = asyncio.create_task(make_hold_session(rig).run())
    await asyncio.sleep(rig.lease.heartbeat_timeout_s * 1.5)
    assert rig.transcript[-1] == "revoke"
    await running
    assert rig.transcript.count("revoke") == 1
    ended = asyncio.get_running_loop().time() - rig.started
    assert ended >= 2 * rig.lease.heartbeat_timeout_s  # time is virtual


async def test_p2_state_left_by_the_tool_is_rolled_forward() -> None:
    rig = SessionBench(cause=Cause.HOLD)
    session = make_hold_session(rig)
    running = asyncio.create_task(session.run())
    await asyncio.sleep(1.0)
    rig.bench.trigger_dpc(ROOT)
    session.release()
    await running
    assert rig.bench.get(CARD, BAR0, 4) == BAR_VALUE
    assert set(rig.records[-1].verdicts.values()) == {Verdict.KEPT}
    assert rig.transcript[-2:] == ["close", "journal closed"]


async def test_hold_options_go_to_the_fabric_and_its_refusal_is_returned() -> None:
    commands: list[Open] = []

    async def refuses(command: Open) -> Refused:
        commands.append(command)
        return Refused(reason=Reason.POLICY, message="the firmware owns Surprise Down")

    rig = HostBench(cause=Cause.HOLD)
    rig.open_lease = refuses  # type: ignore[method-assign]
    accept = (IdentityField.REVISION, IdentityField.SERIAL)
    request = Hold(port=ROOT, client=hash_client_key("a key"), holder="ann", accept=accept, quiet_errors=True)
    reply = await take_hold(rig.sessions, ROOT, request)
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.POLICY
    (command,) = commands
    assert (command.accepted_fields, command.quiet_errors, command.holder) == (accept, True, "ann")
    assert command.client_key_digest == hash_client_key("a key")


@pytest.mark.parametrize(
    ("key", "drivers", "is_released", "joins"),
    [
        pytest.param(CLIENT_KEY, None, False, True, id="repeated"),
        pytest.param("another", None, False, False, id="another client"),
        pytest.param(CLIENT_KEY, HoldDriverPolicy.UNBIND, False, False, id="drivers still bound"),
        pytest.param(CLIENT_KEY, None, True, False, id="closing"),
    ],
)
async def test_request_gets_the_open_hold_only_if_it_is_the_same(key, drivers, is_released, joins) -> None:
    async def refuses(_command: Open) -> Refused:
        return Refused(reason=Reason.LEASE_CONFLICT, message="another lease comes first")

    rig = HostBench(cause=Cause.HOLD)
    rig.open_lease = refuses  # type: ignore[method-assign]
    session = hold_session(rig)
    rig.sessions.start_session_task(session)
    if is_released:
        session.release()
    reply = await take_hold(rig.sessions, ROOT, Hold(port=ROOT, client=hash_client_key(key), drivers=drivers))
    assert (reply == Accepted(lease=session.id, joined=True)) is joins
    session.release()
    await rig.wait_for_sessions()


async def test_timeout_of_a_client_starts_when_its_request_is_answered() -> None:
    """The first reply was too late, so the client does not know the id for its heartbeats yet."""
    rig = HostBench(cause=Cause.HOLD)
    session = hold_session(rig)
    rig.sessions.start_session_task(session)
    await asyncio.sleep(rig.lease.heartbeat_timeout_s * 0.9)
    await take_hold(rig.sessions, ROOT, Hold(port=ROOT, client=hash_client_key(CLIENT_KEY)))
    await asyncio.sleep(rig.lease.heartbeat_timeout_s * 0.9)
    assert "revoke" not in rig.transcript
    await rig.wait_for_sessions()


async def test_only_the_client_of_a_hold_releases_it() -> None:
    rig = HostBench(cause=Cause.HOLD)
    session = hold_session(rig)
    rig.sessions.start_session_task(session)
    reply = await release_hold(rig.sessions, ROOT, ReleaseHold(lease=session.id, key="a guess"))
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.FENCED
    assert "lease break" in reply.message
    assert session.is_active
    assert isinstance(await release_hold(rig.sessions, ROOT, ReleaseHold(lease=session.id, key=CLIENT_KEY)), Accepted)
    await rig.wait_for_sessions()
    assert rig.records[-1].state is RecoveryState.CLOSED


async def test_exit_code_of_a_repeated_release_is_published_once() -> None:
    rig = HostBench(cause=Cause.HOLD)
    session = hold_session(rig)
    rig.sessions.start_session_task(session)
    for _ in range(2):
        await release_hold(rig.sessions, ROOT, ReleaseHold(lease=session.id, key=CLIENT_KEY, exit_code=3))
    await rig.wait_for_sessions()
    assert [event["exit_code"] for event in rig.events_of("recovery.progress") if "exit_code" in event] == [3]


async def test_hold_unbinds_drivers_before_the_tool_and_rebinds_after() -> None:
    rig = SessionBench(cause=Cause.HOLD)
    session = HoldSession(
        rig.host_access,
        LeaseHandle(rig.lease),
        new_journal_record(rig.lease, details=SessionDetails(unbinds_drivers=True)),
    )
    running = asyncio.create_task(session.run())
    await asyncio.sleep(1.0)
    assert rig.called(DriverStep.UNBIND) == [CARD, NESTED]
    assert rig.records[-1].step == HELD_STEP
    session.release()
    await running
    assert rig.called(DriverStep.BIND) == [CARD, NESTED]
    assert [rig.records[-1].verdicts[str(function)] for function in (CARD, NESTED)] == [Verdict.REBOUND] * 2


@pytest.mark.parametrize("is_shared", [True, False])
async def test_p3_real_host_saves_registers_again_after_unbind(is_shared: bool) -> None:
    """A reset restores the saved state, and the next driver expects the state that the unbind left."""
    rig = SessionBench(cause=Cause.HOLD)
    rig.bench.topology = msgspec.structs.replace(rig.bench.topology, owned_ports=() if is_shared else None)
    session = HoldSession(
        rig.host_access,
        LeaseHandle(rig.lease),
        new_journal_record(rig.lease, details=SessionDetails(unbinds_drivers=True)),
    )
    running = asyncio.create_task(session.run())
    await asyncio.sleep(1.0)
    opened = [index for index, line in enumerate(rig.transcript) if line.startswith("open")]
    unbound = max(index for index, line in enumerate(rig.transcript) if line.startswith(DriverStep.UNBIND))
    assert opened[-1:] == ([unbound + 1] if is_shared else [])
    session.release()
    await running

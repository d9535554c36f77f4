"""An operator breaks a lease: no driver is awaited any longer, and the port is restored as usual (P2)."""

import signal

import pytest

from holdfast.shared.protocol import Reason, Refused, subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import HeartbeatAck
from holdfast.shared.protocol.requests import Accepted, AcceptReply, BreakLease
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.conftest import TOPOLOGIES
from tests.integration.hold_client import HeldPort
from tests.integration.invariants import assert_kept, verdicts
from tests.simulated import simulated

pytestmark = simulated("module")

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
TWO_FUNCTION_PORT, FIRST, SECOND = "0000:00:02.0", "0000:02:00.0", "0000:02:00.1"


# Drivers may take an hour here, so only a break can end a lease.
bench = simulated_stack_fixture((TOPOLOGIES / "bench.toml").read_text(), driver_s=3600)


async def request_break(bench: Bench, lease: str) -> Accepted | Refused:
    message = BreakLease(lease=lease, requested_by="ann")
    reply = await bench.request(subjects.coordinator(bench.host, "break"), message, AcceptReply)
    assert isinstance(reply, Accepted | Refused)
    return reply


async def start_hung_recovery(bench: Bench, port: str, function: str, step: str, name: str) -> tuple[str, int]:
    """Start a recovery whose driver hangs in a step. Return its lease and the event mark before it."""
    await bench.hang_driver(function, step, name=name)
    since = bench.mark()
    await bench.inject("dpc", port, reason="uncorrectable")

    async def entered() -> str | None:
        steps = (event for event in bench.events(EventType.RECOVERY_STEP, port, since) if event.data["step"] == step)
        return next((event.lease for event in steps), None)

    return await bench.eventually(entered, f"step {step} of {port}"), since


@pytest.mark.parametrize("step", ["error_detected", "slot_reset", "resume"])
async def test_p2_break_ends_hung_recovery_and_keeps_other_functions(bench: Bench, step: str) -> None:
    async with assert_kept(bench, TWO_FUNCTION_PORT, except_for=[SECOND], resets=True):
        lease, since = await start_hung_recovery(bench, TWO_FUNCTION_PORT, SECOND, step, "mlx5_core")
        assert await request_break(bench, lease) == Accepted(lease=lease, joined=True)
        record = await bench.wait_closed(TWO_FUNCTION_PORT, lease)
        assert verdicts(record) == {FIRST: "kept", SECOND: "failed"}
        broken = await bench.wait_event(EventType.RECOVERY_BROKEN, TWO_FUNCTION_PORT, since=since)
        assert (broken.data, broken.lease) == ({"by": "ann", "step": step}, lease)
        await bench.unhang_driver(SECOND, name="mlx5_core")
        since = bench.mark()
        await bench.inject("dpc", TWO_FUNCTION_PORT, reason="uncorrectable")  # the hung driver recovers from this one
        started = await bench.wait_event(EventType.RECOVERY_STARTED, TWO_FUNCTION_PORT, since=since)
        assert verdicts(await bench.wait_closed(TWO_FUNCTION_PORT, started.lease)) == {FIRST: "kept", SECOND: "kept"}


async def test_p7_client_of_broken_hold_is_fenced_and_can_release(bench: Bench) -> None:
    async with assert_kept(bench, PORT, resets=False):
        hold = await HeldPort.take(bench, PORT)
        assert isinstance(await hold.send_heartbeat(), HeartbeatAck)
        assert isinstance(await request_break(bench, hold.lease), Accepted)

        async def refused() -> Refused | None:
            reply = await hold.send_heartbeat()
            return reply if isinstance(reply, Refused) else None

        assert (await bench.eventually(refused, "the client is refused")).reason is Reason.FENCED
        assert isinstance(await hold.release(), Accepted)
        record = await bench.wait_closed(PORT, hold.lease)
        assert verdicts(record) == {CARD: "kept"}


async def test_p2_broken_hold_without_heartbeats_ends_by_itself(bench: Bench) -> None:
    async with assert_kept(bench, PORT, resets=False):
        hold = await HeldPort.take(bench, PORT)
        await request_break(bench, hold.lease)
        assert verdicts(await bench.wait_closed(PORT, hold.lease)) == {CARD: "kept"}


async def test_p2_break_works_after_coordinator_crash(bench: Bench) -> None:
    async with assert_kept(bench, PORT, except_for=[CARD], resets=True):
        lease, since = await start_hung_recovery(bench, PORT, CARD, "error_detected", "nvme")
        bench.kill("coordinator", signal.SIGKILL)
        await bench.restart("coordinator")
        await bench.wait_event(EventType.LEASE_TAKEN_OVER, PORT, since=since)
        assert isinstance(await request_break(bench, lease), Accepted)
        assert verdicts(await bench.wait_closed(PORT, lease)) == {CARD: "failed"}
        await bench.unhang_driver(CARD)
        since = bench.mark()
        await bench.inject("dpc", PORT, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
        assert verdicts(await bench.wait_closed(PORT, started.lease)) == {CARD: "kept"}


async def test_break_of_unknown_lease_is_refused(bench: Bench) -> None:
    refused = await request_break(bench, "r-of-yesterday")
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.UNKNOWN_LEASE

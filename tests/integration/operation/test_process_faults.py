"""Leases under process faults: frozen, displaced or dead holders, and a NATS server that loses its storage."""

import asyncio
import signal
from typing import Any

import pytest

from holdfast.shared.client import Session
from holdfast.shared.client._services import query_services
from holdfast.shared.health import Health
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import (
    HeartbeatAck,
    Open,
    Opened,
    OpenReply,
    Priority,
    Role,
    Scope,
    TakenOver,
    TakeOver,
    TakeOverReply,
)
from holdfast.shared.protocol.requests import (
    Accepted,
    AcceptReply,
    Cause,
    Recover,
    Reset,
    ResetMethod,
    SlotReply,
    SlotReport,
    SlotRequest,
)
from holdfast.shared.settings.target import BusTarget
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.conftest import TOPOLOGIES, StartStack
from tests.integration.hold_client import HeldPort
from tests.integration.invariants import assert_kept, opened_leases, read_enables, verdicts, wait_quiet
from tests.integration.port_faults import read_pending_status
from tests.integration.slots import NEVER_S, slot_report, wait_for_state
from tests.simulated import on_processes, simulated
from tests.topologies import EVENT_COLLECTOR_TOPOLOGY, slot

pytestmark = simulated()

BENCH = (TOPOLOGIES / "bench.toml").read_text()
SWITCH = (TOPOLOGIES / "switch.toml").read_text()
QUICK = {"HOLDFAST_RECONCILE_S": "3"}
INTEGRATED = f"{BENCH}\n{EVENT_COLLECTOR_TOPOLOGY}"
PORT, CARD = Address.parse("00:01.0"), "01:00.0"


quick = simulated_stack_fixture(BENCH, reconcile_s=3)  # for the tests that kill no service


async def wait_for_step(bench: Bench, port: Address | str, step: str, since: int) -> None:
    """Wait until a recovery of the port has begun a step."""

    async def has_entered() -> bool | None:
        return step in {event.data["step"] for event in bench.events(EventType.RECOVERY_STEP, port, since)} or None

    await bench.eventually(has_entered, f"step {step} of {port}")


async def start_hung_recovery(bench: Bench, since: int, step: str) -> str:
    """Trigger DPC with a driver that hangs in one callback. Return the lease once that callback has begun."""
    await bench.hang_driver(CARD, step)
    await bench.inject("dpc", PORT, reason="uncorrectable")
    started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
    await wait_for_step(bench, PORT, step, since)
    assert started.lease is not None
    return started.lease


async def try_unhang_driver(bench: Bench) -> bool:
    """Release the hung driver; for `Bench.eventually` while NATS is down."""
    await bench.unhang_driver(CARD)
    return True


async def wait_for_no_lease(bench: Bench) -> None:
    """Wait until no lease is open."""

    async def has_no_lease() -> bool | None:
        return None if (await bench.leases()).leases else True

    await bench.eventually(has_no_lease, "no lease")


async def test_p7_coordinator_frozen_past_timeout_is_fenced_and_starts_nothing(start_stack: StartStack) -> None:
    """The requests queued in its socket are stale, and the standby has finished its lease."""
    bench = await start_stack(BENCH, environment=QUICK)
    await bench.stack.spawn("coordinator", "standby")
    since = bench.mark()
    async with assert_kept(bench, str(PORT), resets=True):
        lease = await start_hung_recovery(bench, since, "slot_reset")
        bench.kill("coordinator", signal.SIGSTOP)
        await bench.unhang_driver(CARD)
        record = await bench.wait_closed(PORT, lease)
        assert verdicts(record) == {"0000:01:00.0": "kept"}
        after = bench.mark()
        old = Recover(port=PORT, cause=Cause.DPC, functions=(PORT,))
        for _ in range(6):  # one of the two subscribers is frozen
            pending_request = bench.bus.request(
                subjects.coordinator(bench.host, "recover"), old, AcceptReply, timeout_s=0.3
            )
            await asyncio.gather(pending_request, return_exceptions=True)
        bench.kill("coordinator", signal.SIGCONT)
        await asyncio.sleep(2)
    assert bench.events(EventType.LEASE_TAKEN_OVER, PORT, since)
    assert not opened_leases(bench, after, PORT)
    assert await bench.recovery(PORT) == record


@simulated("module")
async def test_p9_recovery_request_for_healthy_port_does_nothing(quick: Bench) -> None:
    bench = quick
    since = bench.mark()
    async with assert_kept(bench, str(PORT), resets=False):
        for cause in (Cause.DPC, Cause.AER_FATAL, Cause.AER_NONFATAL):
            request = Recover(port=PORT, cause=cause, functions=(Address.parse(CARD),))
            await bench.request(subjects.coordinator(bench.host, "recover"), request, AcceptReply)
            closed = await bench.wait_event(EventType.RECOVERY_CLOSED, PORT, since=since)
            assert closed.data["why"] == "no error is pending; nothing to recover"
    assert not opened_leases(bench, since, PORT)


@pytest.mark.campaign
@simulated("module")
async def test_p2_lease_taken_over_repeatedly_still_ends_unmasked(quick: Bench) -> None:
    """However often a successor fails, another must follow: nothing else would remove the mask."""
    bench = quick
    before, since = await read_enables(bench, [PORT]), bench.mark()
    command = Open(
        id="x-robbed",
        port=PORT,
        priority=Priority.HOLD,
        cause=Cause.HOLD,
        holder="test",
        scope=Scope.LINK_RESET,
        heartbeat_timeout_s=0.5,
    )
    opened = await bench.request(subjects.command(bench.host, Role.COORDINATOR, "open"), command, OpenReply)
    assert isinstance(opened, Opened)
    assert (await read_enables(bench, [PORT]))[str(PORT)] == 0
    for number in range(3):

        async def is_taken_over(count: int = number + 1) -> bool | None:
            events = bench.events(EventType.LEASE_TAKEN_OVER, PORT, since)
            return sum(event.data["holder"] != "robber" for event in events) == count or None

        await bench.eventually(is_taken_over, f"takeover {number + 1}")
        takeover = TakeOver(id="x-robbed", holder="robber")
        reply = await bench.request(
            subjects.command(bench.host, Role.COORDINATOR, "take_over"), takeover, TakeOverReply
        )
        assert isinstance(reply, TakenOver)
    await wait_for_no_lease(bench)
    assert await read_enables(bench, [PORT]) == before


async def test_p2_nats_storage_loss_during_masked_reset(start_stack: StartStack) -> None:
    bench = await start_stack(BENCH, environment=QUICK)
    before = await read_enables(bench, [PORT])
    await start_hung_recovery(bench, bench.mark(), "slot_reset")
    await bench.wipe_nats()
    await bench.eventually(lambda: try_unhang_driver(bench), "the driver answers again")
    await wait_for_no_lease(bench)
    assert await read_enables(bench, [PORT]) == before

    async def registered() -> bool | None:
        return "0000:01:00.0" in await bench.registry() or None

    await bench.eventually(registered, "a registry again")
    await bench.inject("dpc", PORT, reason="uncorrectable")

    async def masked() -> bool | None:
        return any(lease.priority is Priority.RECOVERY for lease in (await bench.leases()).leases) or None

    await bench.eventually(masked, "another recovery")
    await wait_for_no_lease(bench)
    assert await read_enables(bench, [PORT]) == before


async def test_p3_powered_off_slot_stays_off_after_nats_storage_loss(
    start_stack: StartStack,
) -> None:
    bench = await start_stack(slot(1))
    switch = subjects.slot(bench.host, PORT, "power_off")
    assert isinstance(await bench.request(switch, SlotRequest(), SlotReply), SlotReport)
    await wait_for_state(bench, str(PORT), "off")
    bench.kill("hotplug")
    await bench.stack.wait_exited("hotplug")
    await bench.wipe_nats()
    await bench.restart("hotplug")
    await asyncio.sleep(3)
    assert (await slot_report(bench, str(PORT))).state == "off"
    assert not await bench.registry()


@pytest.mark.campaign
@on_processes("function")
async def test_p2_fabric_started_without_hardware_unmasks_when_it_returns(start_stack: StartStack) -> None:
    bench = await start_stack(BENCH, environment=QUICK)
    async with assert_kept(bench, str(PORT), resets=True):
        lease = await start_hung_recovery(bench, bench.mark(), "slot_reset")
        bench.kill("machine", signal.SIGSTOP)
        bench.kill("fabric")
        await bench.stack.wait_exited("fabric")
        await bench.stack.spawn("fabric")  # not ready before it has seen the hardware
        await asyncio.sleep(2)
        bench.kill("machine", signal.SIGCONT)
        await bench.unhang_driver(CARD)
        await bench.wait_closed(PORT, lease)


async def test_p3_successor_rebinds_driver_unbound_by_preempted_recovery(start_stack: StartStack) -> None:
    bench = await start_stack(SWITCH)
    await bench.inject("driver", "04:00.0", driver={"name": "nvme", "callbacks": False})
    await bench.inject("slow_ready", "02:01.0", for_s=NEVER_S)
    since = bench.mark()
    await bench.inject("dpc", "02:01.0", reason="uncorrectable")
    await wait_for_step(bench, "02:01.0", "ready", since)
    await bench.inject("dpc", "00:01.0", reason="uncorrectable")
    await bench.inject("slow_ready", "02:01.0")
    started = await bench.wait_event(EventType.RECOVERY_STARTED, "00:01.0", since=since)
    record = await bench.wait_closed("00:01.0", started.lease)
    assert verdicts(record)["0000:04:00.0"] == "rebound"


@simulated("module")
async def test_preempting_recovery_sends_reset_done_to_prepared_driver(
    quick: Bench,
) -> None:
    bench = quick
    await bench.inject("slow_ready", PORT, for_s=NEVER_S)
    since = bench.mark()
    async with assert_kept(bench, str(PORT), resets=True):
        request = Reset(function=Address.parse(CARD), method=ResetMethod.SLOT)
        await bench.request(subjects.coordinator(bench.host, "reset"), request, AcceptReply)
        await wait_for_step(bench, PORT, "ready", since)
        await bench.inject("dpc", PORT, reason="uncorrectable")
        await bench.inject("slow_ready", PORT)
        preempted = await bench.wait_event(EventType.LEASE_PREEMPTED, PORT, since=since)
        await bench.wait_closed(PORT, preempted.data["heir"])
    steps = [event.data["step"] for event in bench.events(EventType.RECOVERY_VOTE, since=since)]
    assert steps == ["reset_prepare", "error_detected", "slot_reset", "reset_done", "resume"]


async def test_p6_merged_second_cause_survives_coordinator_crash(start_stack: StartStack) -> None:
    """Its requester was told that the recovery is running, so nothing else would request the reset."""
    bench = await start_stack(BENCH, environment=QUICK)
    port, card = Address.parse("00:03.0"), "03:00.0"
    await bench.hang_driver(card, "error_detected", name="ice")
    since = bench.mark()
    async with assert_kept(bench, str(port), resets=True):
        await bench.inject("error", card, names=["CmpltTO"], severity="nonfatal")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, port, since=since)
        await wait_for_step(bench, port, "error_detected", since)
        second = Recover(port=port, cause=Cause.AER_FATAL, functions=(Address.parse(card),))
        reply = await bench.request(subjects.coordinator(bench.host, "recover"), second, AcceptReply)
        assert reply == Accepted(lease=started.lease or "", joined=True)
        bench.kill("coordinator")
        await bench.restart("coordinator")
        await bench.unhang_driver(card, name="ice")
        record = await bench.wait_closed(port, started.lease)
    assert "slot_reset" in record.votes_by_step


async def test_p3_integrated_endpoint_gets_slot_reset_after_coordinator_crash(start_stack: StartStack) -> None:
    bench = await start_stack(INTEGRATED, environment=QUICK)
    function = "00:1f.0"
    votes = {"name": "qat", "error_detected": "need_reset", "never": ["slot_reset"], "delay_s": 0.0}
    await bench.inject("driver", function, driver=votes)
    since = bench.mark()
    await bench.inject("error", function, names=["CmpltTO"], severity="nonfatal")
    started = await bench.wait_event(EventType.RECOVERY_STARTED, function, since=since)
    await wait_for_step(bench, function, "slot_reset", since)
    bench.kill("coordinator")
    await bench.restart("coordinator")
    await bench.unhang_driver(function, name="qat")
    record = await bench.wait_closed(function, started.lease)
    assert "slot_reset" in record.votes_by_step
    assert {str(verdict) for verdict in record.verdicts.values()} == {"kept"}


async def test_p9_queued_error_of_hot_added_card_is_recovered(start_stack: StartStack) -> None:
    """The registers decide whether it is still needed, and the coordinator started before the card was added."""
    bench = await start_stack(BENCH, environment=QUICK)
    port, card = "00:06.0", "06:00.0"
    await bench.inject("insert", port)
    await bench.wait_event(EventType.DEVICE_ADDED, port)
    await wait_quiet(bench, port)
    await bench.hang_driver(card, "resume")
    since = bench.mark()
    await bench.inject("dpc", port, reason="uncorrectable")
    await wait_for_step(bench, port, "resume", since)
    await bench.inject("error", card, names=["CmpltAbrt"], severity="nonfatal")
    waiting = await bench.wait_event(EventType.RECOVERY_WAITING, port, since=since)

    async def acknowledged() -> bool | None:
        return "root" not in await read_pending_status(bench, port) or None

    await bench.eventually(acknowledged, "aer has heard that it is accepted")
    await bench.unhang_driver(card)
    assert verdicts(await bench.wait_closed(port, waiting.lease)) == {"0000:06:00.0": "kept"}


async def test_p7_hold_heartbeats_are_accepted_during_coordinator_restart(start_stack: StartStack) -> None:
    """A client that is told that its hold has ended may kill its program in the middle of a firmware update."""
    bench = await start_stack(BENCH)
    hold = await HeldPort.take(bench, PORT)
    replies: list[Any] = []
    ready = asyncio.Event()

    async def send_heartbeats() -> None:
        while not ready.is_set():
            replies.append(await hold.send_heartbeat())
            await asyncio.sleep(0.1)

    client = asyncio.create_task(send_heartbeats())
    bench.kill("coordinator")
    await bench.restart("coordinator")
    ready.set()
    await client
    assert set(replies) == {HeartbeatAck()}
    assert isinstance(await hold.release(), Accepted)  # the successor knows the hold from its first reply


@pytest.mark.campaign
async def test_slow_driver_is_bound_once_and_awaited(start_stack: StartStack) -> None:
    slow = 'driver = {name = "nvme", delay_s = {bind = 5.0}}'
    bench = await start_stack(BENCH.replace('driver = {name = "nvme"}', slow, 1))
    device = (await bench.registry())["0000:01:00.0"]
    assert (device.driver, device.generation) == ("nvme", 1)


@pytest.mark.parametrize("slow", ["standby", "coordinator"])
async def test_status_lists_a_standby_whichever_instance_is_slow(start_stack: StartStack, slow: str) -> None:
    bench = await start_stack(BENCH)
    await bench.stack.spawn("coordinator", "standby")
    session = Session(bench.bus, BusTarget("test", bench.host, 10.0))

    async def read_coordinator():
        return next(state for state in (await query_services(session)).services if state.service == "coordinator")

    async def has_standby():
        return (await read_coordinator()).standby or None

    await bench.eventually(has_standby, "a standby")
    await asyncio.sleep(1)
    bench.kill(slow, signal.SIGSTOP)
    asyncio.get_running_loop().call_later(0.2, bench.kill, slow, signal.SIGCONT)
    state = await read_coordinator()
    assert (state.alive, len(state.standby), state.health) == (True, 1, Health.HEALTHY)

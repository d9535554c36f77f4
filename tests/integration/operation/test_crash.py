"""Whichever process dies during a masked reset, the reset ends as if none had died."""

import signal
from itertools import product

import pytest

from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench, stack_fixture
from tests.integration.campaign import some_of
from tests.integration.conftest import TOPOLOGIES
from tests.integration.invariants import assert_kept, verdicts

pytestmark = pytest.mark.asyncio(loop_scope="module")

DPC = {"what": "dpc", "reason": "uncorrectable"}
PHASES = ("error_detected", "slot_reset", "resume")

bench = stack_fixture((TOPOLOGIES / "bench.toml").read_text())


async def try_unhang_driver(bench: Bench) -> bool:
    """Release the hung driver; for `Bench.eventually` while NATS is down."""
    await bench.unhang_driver("01:00.0")
    return True


@pytest.mark.parametrize(("victim", "phase"), some_of(product(("coordinator", "fabric"), PHASES), 0, 1, 2, 4))
async def test_p2_service_killed_during_masked_reset(bench: Bench, victim: str, phase: str) -> None:
    await bench.hang_driver("01:00.0", phase)
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, "00:01.0", since=since)

        async def entered() -> bool | None:
            steps = {event.data["step"] for event in bench.events(EventType.RECOVERY_STEP, "00:01.0", since)}
            return phase in steps or None

        await bench.eventually(entered, f"step {phase}")
        bench.kill(victim)
        await bench.restart(victim)
        await bench.unhang_driver("01:00.0")
        record = await bench.wait_closed("00:01.0", started.lease)
        assert verdicts(record) == {"0000:01:00.0": "kept"}
    if victim == "coordinator":
        await bench.wait_event(EventType.LEASE_TAKEN_OVER, "00:01.0", since=since)


async def test_p2_hotplug_restarted_under_mask_keeps_the_device(bench: Bench) -> None:
    await bench.hang_driver("01:00.0", "error_detected")
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, "00:01.0", since=since)
        bench.kill("hotplug")
        await bench.restart("hotplug")
        await bench.unhang_driver("01:00.0")
        assert verdicts(await bench.wait_closed("00:01.0", started.lease)) == {"0000:01:00.0": "kept"}


async def test_p2_nats_killed_during_masked_reset(bench: Bench) -> None:
    await bench.hang_driver("01:00.0", "slot_reset")
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, "00:01.0", since=since)
        bench.kill("nats")
        await bench.restart("nats")
        await bench.eventually(lambda: try_unhang_driver(bench), "the driver answers again")
        assert verdicts(await bench.wait_closed("00:01.0", started.lease)) == {"0000:01:00.0": "kept"}
        await bench.wait_event(EventType.LEASE_CLOSED, "00:01.0", since=since)  # buffered events arrive late


@pytest.mark.parametrize(
    ("service", "done", "what", "after"),
    [
        ("hotplug", {"what": "remove"}, EventType.DEVICE_REMOVED, {"what": "insert"}),
        ("coordinator", DPC, EventType.RECOVERY_CLOSED, DPC),
    ],
)
async def test_p10_event_recorded_before_a_crash_is_published_once_by_successor(
    bench: Bench, service: str, done: dict[str, str], what: EventType, after: dict[str, str]
) -> None:
    bench.stack.service_environments[service] = {"HOLDFAST_FAILPOINTS": f"{what}:kill"}  # before the event reaches NATS
    await bench.restart(service)
    del bench.stack.service_environments[service]
    since = bench.mark()
    await bench.inject(target="00:02.0", **done)
    assert await bench.stack.wait_exited(service) == -signal.SIGKILL
    assert not bench.events(what, since=since)
    for _ in range(2):
        await bench.restart(service)
    event_found = await bench.wait_event(what, since=since)
    since_then = bench.mark()
    await bench.inject(target="00:02.0", **after)
    await bench.wait_event(
        EventType.DEVICE_ADDED if service == "hotplug" else EventType.RECOVERY_STARTED, since=since_then
    )
    assert [event.lease for event in bench.events(what, since=since)].count(event_found.lease) == 1

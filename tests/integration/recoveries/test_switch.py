"""Nested slots: the effect of an upstream reset on a switch with four hotplug slots."""

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench
from tests.integration.invariants import assert_invariants, assert_kept, read_enables, verdicts, wait_quiet
from tests.simulated import simulated

NESTED_DEVICES = [f"0000:0{3 + slot}:00.0" for slot in range(4)]
SLOTS = [Address.parse(f"02:0{slot}.0") for slot in range(4)]

pytestmark = simulated("session")


@pytest.fixture
def bench(switch: Bench) -> Bench:
    """Use the stack that has a switch."""
    return switch


async def wait_for_verdicts(bench: Bench, port: str, since: int) -> dict[str, str]:
    started = await bench.wait_event(EventType.RECOVERY_STARTED, port, since=since)
    return verdicts(await bench.wait_closed(port, started.lease))


async def test_p3_dpc_above_a_switch_keeps_all_devices_and_slot_controls(bench: Bench) -> None:
    since, before = bench.mark(), await read_enables(bench, SLOTS)
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        outcomes = await wait_for_verdicts(bench, "00:01.0", since)
    assert {outcomes[function] for function in NESTED_DEVICES} == {"kept"}
    assert await read_enables(bench, SLOTS) == before

    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "02:01.0", reason="uncorrectable")
        await bench.wait_event(EventType.RECOVERY_STARTED, "02:01.0", since=since)
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        await wait_for_verdicts(bench, "00:01.0", since)

    since = bench.mark()
    async with assert_invariants(bench):
        await bench.hang_driver("04:00.0", "error_detected")
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        await bench.wait_event(EventType.RECOVERY_STARTED, "00:01.0", since=since)
        await bench.inject("swap", "02:02.0", card={"0": {"serial": "00-00-00-00-00-00-00-77"}})
        await bench.unhang_driver("04:00.0")
        outcomes = await wait_for_verdicts(bench, "00:01.0", since)
        await bench.wait_event(EventType.DEVICE_ADDED, "02:02.0", since=since)
        await wait_quiet(bench, "00:01.0")
    assert [outcomes[function] for function in NESTED_DEVICES] == ["kept", "kept", "replaced", "kept"]
    removed = {event.data["function"] for event in bench.events(EventType.DEVICE_REMOVED, since=since)}
    assert removed == {"0000:05:00.0"}


async def test_p6_fault_reported_by_aer_and_dpc_is_one_recovery(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("error", "03:00.0", names=["MalfTLP"])
        await bench.inject("error", "00:01.0", names=["CmpltTO"], severity="nonfatal", after_s=0.02)
        await bench.wait_event(EventType.RECOVERY_STARTED, since=since)
        await wait_quiet(bench, "00:01.0")

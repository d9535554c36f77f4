"""Nested slots below a recovery: their cards come and go, and their registers read all ones."""

import pytest

from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench
from tests.integration.invariants import assert_invariants, assert_kept, verdicts
from tests.integration.slots import (
    assert_once,
    finish_stalled_recovery,
    is_after_close,
    start_stalled_recovery,
    wait_for_state,
)
from tests.simulated import simulated

ROOT, SLOW_DEVICE = "00:01.0", "0000:03:00.0"  # the contained port, and the device whose driver hangs
SLOTS_BUS = 2
EVENTS = {
    event_type for event_type in EventType if event_type.partition(".")[0] in {"link", "slot", "error", "containment"}
}

pytestmark = simulated("session")


@pytest.fixture
def bench(switch: Bench) -> Bench:
    """Use the stack that has a switch."""
    return switch


async def test_p4_nested_card_changes_in_each_phase_of_an_upstream_recovery(bench: Bench) -> None:
    """Two nested slots alternate: in each phase one gets a card and the other loses its card."""
    empty, other = ("02:01.0", "0000:04:00.0"), ("02:02.0", "0000:05:00.0")
    await bench.inject("remove", empty[0])
    await wait_for_state(bench, empty[0], "off")
    for phase in ("error_detected", "slot_reset", "resume"):
        since = bench.mark()
        async with assert_invariants(bench):
            lease = await start_stalled_recovery(bench, ROOT, SLOW_DEVICE, phase)
            await bench.inject("insert", empty[0])
            await bench.inject("remove", other[0])
            results = verdicts(await finish_stalled_recovery(bench, ROOT, SLOW_DEVICE, lease))
            assert (results[SLOW_DEVICE], results["0000:06:00.0"], results[other[1]]) == ("kept", "kept", "removed")
            assert is_after_close(bench, await assert_once(bench, EventType.DEVICE_ADDED, empty[1], since), lease)
            assert is_after_close(bench, await assert_once(bench, EventType.DEVICE_REMOVED, other[1], since), lease)
            await wait_for_state(bench, empty[0], "on")
            await wait_for_state(bench, other[0], "off")
        empty, other = other, empty
    await bench.inject("insert", empty[0])
    await wait_for_state(bench, empty[0], "on")


async def test_p9_slots_reading_all_ones_below_containment_produce_no_event(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, ROOT, resets=True):
        lease = await start_stalled_recovery(bench, ROOT, SLOW_DEVICE, "error_detected")
        for slot in ("02:00.0", "02:01.0", "02:02.0", "02:03.0"):
            assert await bench.slot_status(slot) is None
            await bench.inject("interrupt", slot, service="hotplug")
            await bench.inject("interrupt", slot, service="dpc")
        await finish_stalled_recovery(bench, ROOT, SLOW_DEVICE, lease)
    history = bench.events(since=since)
    released = next(index for index, event in enumerate(history) if event.what is EventType.CONTAINMENT_RELEASED)
    assert not [event for event in history[:released] if event.port.bus == SLOTS_BUS and event.what in EVENTS]
    acted = [
        event for event in history if event.port.bus == SLOTS_BUS and event.what in EVENTS - {EventType.SLOT_DEFERRED}
    ]
    assert not acted, acted
    assert [str(event.port) for event in history if event.what is EventType.CONTAINMENT_ENTERED] == ["0000:00:01.0"]

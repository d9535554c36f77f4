"""Presence that changes after the link change was handled. Port 11 shows presence 1.5 s late."""

from typing import Final

from holdfast.shared.pcie.registers import SlotStatus
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench
from tests.integration.invariants import assert_invariants, assert_kept, verdicts, wait_quiet
from tests.integration.slots import (
    assert_once,
    finish_stalled_recovery,
    is_after_close,
    start_stalled_recovery,
    wait_for_state,
)
from tests.simulated import simulated

PORT: Final = "00:11.0"
CARD: Final = "0000:11:00.0"

pytestmark = simulated("session")


async def test_p3_late_presence_change_after_recovery_is_not_a_removal(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=True):
        lease = await start_stalled_recovery(bench, PORT, CARD, "error_detected")

        async def absent() -> bool | None:
            status = await bench.slot_status(PORT)
            return (status is not None and not status & SlotStatus.PRESENCE) or None

        await bench.eventually(absent, f"no presence at {PORT}, late as it is")
        assert verdicts(await finish_stalled_recovery(bench, PORT, CARD, lease)) == {CARD: "kept"}

        async def ignored() -> bool | None:
            events = bench.events(EventType.SLOT_IGNORED, PORT, since)
            late = [event for event in events if event.data["latched"] & SlotStatus.PRESENCE_CHANGED]
            return any(is_after_close(bench, event, lease) for event in late) or None

        await bench.eventually(ignored, f"belated presence of {PORT} ignored")


async def test_p4_removal_and_insertion_with_late_presence_are_handled_once(bench: Bench) -> None:
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.inject("remove", PORT)
        await assert_once(bench, EventType.DEVICE_REMOVED, CARD, since)
        await wait_for_state(bench, PORT, "off")
        await wait_quiet(bench, PORT)
        await bench.inject("insert", PORT)
        await assert_once(bench, EventType.DEVICE_ADDED, CARD, since)
        await wait_for_state(bench, PORT, "on")
    await assert_once(bench, EventType.DEVICE_REMOVED, CARD, since)
    await assert_once(bench, EventType.DEVICE_ADDED, CARD, since)

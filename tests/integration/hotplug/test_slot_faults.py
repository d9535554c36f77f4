"""P3, P4, P9 and P10 under slot faults: lost interrupts, late presence, dead services, and crashes in an operation."""

import asyncio

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType, Interrupt
from holdfast.shared.protocol.requests import SlotReply, SlotReport, SlotRequest
from tests.integration.bench import Bench
from tests.integration.campaign import some_of
from tests.integration.invariants import assert_invariants, assert_kept, wait_quiet
from tests.integration.port_faults import drop_interrupts, read_pending_status
from tests.simulated import simulated

pytestmark = simulated("session")

ALL_ONES = 0xFFFF
SETTLE_S = 0.5  # for a duplicate event that must not come


@pytest.fixture
def bench(attacked: Bench) -> Bench:
    """Use the stack for fault injection."""
    return attacked


async def wait_removed(bench: Bench, port: str, since: int) -> None:
    await bench.wait_event(EventType.DEVICE_REMOVED, since=since)
    await wait_quiet(bench, port)


async def wait_added(bench: Bench, port: str, since: int) -> None:
    await bench.wait_event(EventType.DEVICE_ADDED, since=since)
    await wait_quiet(bench, port)


def count_events(bench: Bench, event_type: EventType, function: str, since: int) -> int:
    return len([event for event in bench.events(event_type, since=since) if str(event.data["function"]) == function])


async def registered_generation(bench: Bench, function: str) -> int | None:
    """Return the generation of a registered function, or None if it is absent."""
    device = (await bench.registry()).get(function)
    return device.generation if device is not None and device.present else None


async def request_slot(bench: Bench, port: str, operation: str) -> SlotReport:
    subject = subjects.slot(bench.host, Address.parse(port), operation)
    report = await bench.request(subject, SlotRequest(), SlotReply)
    assert isinstance(report, SlotReport), report
    return report


async def test_p9_polling_finds_removal_and_insertion_without_interrupts(bench: Bench) -> None:
    before = await registered_generation(bench, "0000:02:00.0") or 0
    await drop_interrupts(bench, "00:02.0")
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.inject("remove", "00:02.0")
        await wait_removed(bench, "00:02.0", since)
        await bench.inject("insert", "00:02.0")
        await wait_added(bench, "00:02.0", since)
    assert await registered_generation(bench, "0000:02:00.0") == before + 1
    assert not await read_pending_status(bench, "00:02.0")

    # A new card's first error comes before any service has polled the topology again. It must be attributed to that
    # card.
    since = bench.mark()
    async with assert_kept(bench, "00:02.0", resets=True):
        await bench.inject("error", "02:00.0", names=["MalfTLP"])
        error = await bench.wait_event(EventType.ERROR_FATAL, since=since)
        assert str(error.data["function"]) == "0000:02:00.0"
        await bench.wait_event(EventType.RECOVERY_CLOSED, "00:02.0", since=since)
    await drop_interrupts(bench, "00:02.0", lost=False)


async def test_p9_forged_and_repeated_notifications_change_nothing(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=False):
        for port in ("00:01.0", "00:02.0", "11:00.0", "21:00.0"):
            notification = Interrupt(port=Address.parse(port))
            for _ in range(36):
                await bench.bus.publish(subjects.irq(bench.host, notification.port), notification)
        await asyncio.sleep(SETTLE_S)
    published = [event for event in bench.events(since=since) if not str(event.what).startswith("lease.")]
    assert not published


async def test_p4_surprise_removal_leaves_no_stale_error_for_the_next_card(
    bench: Bench,
) -> None:
    since = bench.mark()
    await bench.inject("remove", "00:02.0")
    await wait_removed(bench, "00:02.0", since)
    assert not await read_pending_status(bench, "00:02.0")
    await bench.restart("aer")
    card = {"0": {"serial": "00-00-00-00-00-00-02-77", "driver": {"name": "nvme"}}}
    await bench.inject("insert", "00:02.0", card=card)
    await wait_added(bench, "00:02.0", since)
    since = bench.mark()
    await bench.inject("error", "02:00.0", names=["CmpltAbrt"])
    error = await bench.wait_event(EventType.ERROR_NONFATAL, since=since)
    assert (str(error.data["function"]), error.data["names"]) == ("0000:02:00.0", ["CmpltAbrt"])


async def test_p4_p8_late_presence_change_is_still_a_removal(bench: Bench) -> None:
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.inject("remove", "00:06.0")
        await wait_removed(bench, "00:06.0", since)
        assert not await read_pending_status(bench, "00:06.0")
        await bench.inject("insert", "00:06.0")
        await wait_added(bench, "00:06.0", since)
    assert count_events(bench, EventType.DEVICE_REMOVED, "0000:06:00.0", since) == 1


@pytest.mark.parametrize("for_s", some_of((0.02, 0.09, 0.3), 0, 2))
async def test_p3_link_flap_is_not_a_removal(bench: Bench, for_s: float) -> None:
    for port in ("00:02.0", "00:06.0"):
        since = bench.mark()
        async with assert_kept(bench, port):
            await bench.inject("link_flap", port, for_s=for_s)
            await bench.wait_event(EventType.DEVICE_KEPT, port, since=since)
        assert not await read_pending_status(bench, port)


async def test_p4_switch_card_with_nested_slots_is_removed_and_added_once(bench: Bench) -> None:
    behind = ["0000:10:00.0", "0000:11:00.0", "0000:12:00.0", "0000:11:01.0", "0000:13:00.0"]
    since = bench.mark()
    before = {
        function_address: await registered_generation(bench, function_address) or 0 for function_address in behind
    }
    async with assert_invariants(bench):
        await bench.inject("remove", "00:03.0")
        await wait_removed(bench, "00:03.0", since)
        frozen = [str(event.data["to"]) for event in bench.events(EventType.DEVICE_CHANNEL, since=since)]
        assert set(frozen) == {"frozen"}, "a channel was thawed while nobody could look"
        await bench.inject("insert", "00:03.0")

        async def all_there() -> bool | None:
            return (
                all(
                    [
                        await registered_generation(bench, function_address) == before[function_address] + 1
                        for function_address in behind
                    ]
                )
                or None
            )

        await bench.eventually(all_there, "all of the switch card")
        for slot in ("11:00.0", "11:01.0"):
            await bench.wait_event(EventType.SLOT_RECONCILED, slot, since=since)
        await wait_quiet(bench, "00:03.0")
    for function in behind:
        assert count_events(bench, EventType.DEVICE_REMOVED, function, since) == 1
        assert count_events(bench, EventType.DEVICE_ADDED, function, since) == 1

    # The bridges of a hot-added card forward errors, like those that firmware has configured.
    since = bench.mark()
    async with assert_kept(bench, "11:00.0", resets=True):
        await bench.inject("error", "12:00.0", names=["MalfTLP"])
        started = await bench.wait_event(EventType.RECOVERY_STARTED, since=since)
        assert str(started.port) == "0000:11:00.0"
        await bench.wait_closed("11:00.0", started.lease)


@pytest.mark.campaign
async def test_p4_simultaneous_removals_below_one_switch_affect_nothing_else(
    bench: Bench,
) -> None:
    """Both Surprise Down messages from the switch's ports are latched in the same root port."""
    cards = {"11:00.0": "0000:12:00.0", "11:01.0": "0000:13:00.0"}
    since = bench.mark()
    async with assert_invariants(bench):
        for slot in cards:
            await bench.inject("remove", slot)
        for function in cards.values():

            async def gone(function: str = function) -> bool | None:
                return await registered_generation(bench, function) is None or None

            await bench.eventually(gone, f"{function} removed")
        await wait_quiet(bench, "00:03.0")
        for slot in cards:
            assert not await read_pending_status(bench, slot)
        assert not await read_pending_status(bench, "00:03.0")
        for slot in cards:
            await bench.inject("insert", slot)
        for function in cards.values():

            async def back(function: str = function) -> bool | None:
                return await registered_generation(bench, function) is not None or None

            await bench.eventually(back, f"{function} added")
        await wait_quiet(bench, "00:03.0")
    for what in (EventType.DEVICE_REMOVED, EventType.DEVICE_ADDED):
        published = sorted(str(event.data["function"]) for event in bench.events(what, since=since))
        assert published == sorted(cards.values())


async def test_p4_p10_removal_during_aer_outage_is_deferred_until_restart(
    bench: Bench,
) -> None:
    before = await registered_generation(bench, "0000:02:00.0")
    bench.kill("aer")
    since = bench.mark()
    await bench.inject("remove", "00:02.0")
    deferred = await bench.wait_event(EventType.SLOT_DEFERRED, "00:02.0", since=since)
    assert "has received ERR_FATAL" in deferred.data["why"]
    await asyncio.sleep(SETTLE_S)
    assert await registered_generation(bench, "0000:02:00.0") == before
    await bench.restart("aer")
    await wait_removed(bench, "00:02.0", since)
    assert count_events(bench, EventType.DEVICE_REMOVED, "0000:02:00.0", since) == 1
    await bench.inject("insert", "00:02.0")
    await wait_added(bench, "00:02.0", since)


@pytest.mark.parametrize(
    "at", some_of((EventType.SLOT_DEFERRED, EventType.LEASE_OPENED, EventType.LINK_DOWN, EventType.DEVICE_REMOVED), 2)
)
async def test_p4_hotplug_killed_during_a_removal_removes_once(bench: Bench, at: EventType) -> None:
    before = await registered_generation(bench, "0000:02:00.0") or 0
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.inject("remove", "00:02.0")
        await bench.wait_event(at, "00:02.0", since=since)
        bench.kill("hotplug")
        await bench.restart("hotplug")

        async def gone() -> bool | None:
            return await registered_generation(bench, "0000:02:00.0") is None or None

        await bench.eventually(gone, "removed")
        await wait_quiet(bench, "00:02.0")
        await asyncio.sleep(SETTLE_S)
        assert count_events(bench, EventType.DEVICE_REMOVED, "0000:02:00.0", since) <= 1
        await bench.inject("insert", "00:02.0")
        await wait_added(bench, "00:02.0", since)
    assert await registered_generation(bench, "0000:02:00.0") == before + 1


@pytest.mark.parametrize("after_s", some_of((0.02, 0.15, 0.25, 0.4), 2))
async def test_p4_hotplug_killed_during_a_bring_up_registers_one_generation(bench: Bench, after_s: float) -> None:
    before = await registered_generation(bench, "0000:02:00.0") or 0
    since = bench.mark()
    await bench.inject("remove", "00:02.0")
    await wait_removed(bench, "00:02.0", since)
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.inject("insert", "00:02.0")
        await bench.wait_event(EventType.SLOT_CHANGED, "00:02.0", since=since)
        await asyncio.sleep(after_s)
        bench.kill("hotplug")
        await bench.restart("hotplug")

        async def seated() -> bool | None:
            return await registered_generation(bench, "0000:02:00.0") is not None or None

        await bench.eventually(seated, "registered")
        await wait_quiet(bench, "00:02.0")
        await asyncio.sleep(SETTLE_S)
    assert await registered_generation(bench, "0000:02:00.0") == before + 1
    assert (await request_slot(bench, "00:02.0", "status")).state == "on"
    async with assert_kept(bench, "00:02.0", resets=True):
        since = bench.mark()
        await bench.inject("error", "02:00.0", names=["MalfTLP"])
        await bench.wait_event(EventType.RECOVERY_CLOSED, "00:02.0", since=since)

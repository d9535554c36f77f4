"""Hotplug acts on each real change of a slot exactly once, and ignores everything else."""

import pytest

from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import SlotReply, SlotReport, SlotRequest
from tests.integration.bench import Bench
from tests.integration.invariants import assert_invariants, assert_kept, verdicts, wait_quiet
from tests.integration.slots import NEVER_S, assert_once, slot_report, wait_for_state, wait_for_transition
from tests.simulated import simulated

pytestmark = simulated("session")


async def test_p4_surprise_removal_and_insertion_are_each_handled_once(bench: Bench) -> None:
    since, before = bench.mark(), await bench.registry()
    async with assert_invariants(bench):
        await bench.inject("remove", "00:09.0")
        await wait_for_state(bench, "00:09.0", "off")
        await bench.inject("insert", "00:09.0")
        await wait_for_state(bench, "00:09.0", "on")
    after = await bench.registry()
    for function in ("0000:09:00.0", "0000:09:00.1"):
        await assert_once(bench, EventType.DEVICE_REMOVED, function, since)
        await assert_once(bench, EventType.DEVICE_ADDED, function, since)
        assert after[function].generation == before[function].generation + 1


async def test_p4_a_swap_is_a_removal_and_an_insertion(bench: Bench) -> None:
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.inject(
            "swap",
            "00:09.0",
            card={"0": {"serial": "00-00-00-00-00-00-09-99"}, "1": {"serial": "00-00-00-00-00-00-09-99"}},
        )
        await bench.wait_event(EventType.DEVICE_ADDED, since=since)
        await wait_for_state(bench, "00:09.0", "on")
    await assert_once(bench, EventType.DEVICE_REMOVED, "0000:09:00.0", since)
    await assert_once(bench, EventType.DEVICE_ADDED, "0000:09:00.0", since)
    assert (await bench.registry())["0000:09:00.0"].identity.serial == 0x999


async def test_a_first_card_is_brought_up_with_its_bars_assigned(bench: Bench) -> None:
    since = bench.mark()
    await bench.inject("insert", "00:06.0")
    await bench.wait_event(EventType.DEVICE_ADDED, "00:06.0", since=since)
    await wait_for_state(bench, "00:06.0", "on")
    async with assert_kept(bench, "00:06.0", resets=True):
        mark = bench.mark()
        await bench.inject("dpc", "00:06.0", reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, "00:06.0", since=mark)
        assert verdicts(await bench.wait_closed("00:06.0", started.lease)) == {"0000:06:00.0": "kept"}


async def test_attention_button_powers_off_and_second_press_cancels(bench: Bench) -> None:
    since = bench.mark()
    await bench.inject("button", "00:05.0")
    await wait_for_transition(bench, "00:05.0", "blinking_off", since)
    await bench.inject("button", "00:05.0")
    await wait_for_state(bench, "00:05.0", "on")
    assert not bench.events(EventType.DEVICE_REMOVED, "00:05.0", since)
    await bench.inject("button", "00:05.0")
    await wait_for_state(bench, "00:05.0", "off")
    await bench.inject("button", "00:05.0")
    await wait_for_state(bench, "00:05.0", "on")


async def test_power_off_and_on_by_request(bench: Bench) -> None:
    address = (await slot_report(bench, "00:05.0")).port
    async with assert_invariants(bench):
        off = await bench.request(subjects.slot(bench.host, address, "power_off"), SlotRequest(), SlotReply)
        assert isinstance(off, SlotReport), off
        await wait_for_state(bench, "00:05.0", "off")
        on = await bench.request(subjects.slot(bench.host, address, "power_on"), SlotRequest(), SlotReply)
        assert isinstance(on, SlotReport), on
        await wait_for_state(bench, "00:05.0", "on")


async def test_open_mrl_is_reported_and_prevents_power_on(bench: Bench) -> None:
    since = bench.mark()
    await bench.inject("mrl", "00:05.0", state=True)
    assert (await bench.wait_event(EventType.SLOT_LATCH, "00:05.0", since=since)).data["open"] is True
    assert (await slot_report(bench, "00:05.0")).state == "on"
    await bench.inject("button", "00:05.0")
    await wait_for_state(bench, "00:05.0", "off")
    since = bench.mark()
    await bench.inject("button", "00:05.0")
    await bench.wait_event(EventType.SLOT_NOT_READY, "00:05.0", since=since)
    await wait_for_state(bench, "00:05.0", "off")
    await bench.inject("mrl", "00:05.0", state=False)
    await bench.inject("button", "00:05.0")
    await wait_for_state(bench, "00:05.0", "on")


async def test_persistent_power_fault_powers_off_and_transient_is_reported(bench: Bench) -> None:
    since = bench.mark()
    await bench.inject("power_fault", "00:05.0")
    await bench.wait_event(EventType.SLOT_POWER_FAULT, "00:05.0", since=since)
    await wait_quiet(bench, "00:05.0")
    assert (await slot_report(bench, "00:05.0")).state == "on"
    await bench.inject("power_fault", "00:05.0", for_s=NEVER_S)
    await wait_for_state(bench, "00:05.0", "off")
    await bench.inject("power_fault", "00:05.0")  # the last one
    await bench.inject("button", "00:05.0")
    await wait_for_state(bench, "00:05.0", "on")


@pytest.mark.parametrize(
    "differs",
    [
        {"0": {"serial": "00-00-00-00-00-00-02-77"}, "1": {"serial": "00-00-00-00-00-00-02-77"}},
        {"1": {"device": 0x1018}},
    ],
)
async def test_p3_a_card_swapped_during_a_recovery_is_replaced(
    bench: Bench, differs: dict[str, dict[str, object]]
) -> None:
    await bench.hang_driver("02:00.0", "error_detected", name="mlx5_core")
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.inject("dpc", "00:02.0", reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, "00:02.0", since=since)
        await bench.inject("swap", "00:02.0", card=differs)
        await bench.unhang_driver("02:00.0", "mlx5_core")
        record = await bench.wait_closed("00:02.0", started.lease)
        assert "replaced" in verdicts(record).values()
        await bench.wait_event(EventType.DEVICE_ADDED, "00:02.0", since=since)
        await wait_for_state(bench, "00:02.0", "on")
    await assert_once(bench, EventType.DEVICE_ADDED, "0000:02:00.1", since)


async def test_p4_with_out_of_band_presence_a_reseated_card_is_a_real_change(bench: Bench) -> None:
    await bench.hang_driver("0c:00.0", "error_detected")
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.inject("dpc", "00:0c.0", reason="uncorrectable")
        await bench.wait_event(EventType.RECOVERY_STARTED, "00:0c.0", since=since)
        await bench.inject("swap", "00:0c.0")
        await bench.unhang_driver("0c:00.0")
        await bench.wait_event(EventType.DEVICE_ADDED, "00:0c.0", since=since)
        await wait_for_state(bench, "00:0c.0", "on")
    await assert_once(bench, EventType.DEVICE_REMOVED, "0000:0c:00.0", since)


async def test_p3_shared_interrupt_during_a_masked_reset_changes_nothing(bench: Bench) -> None:
    """Kernel Bugzilla 219765: another service's interrupt shows hotplug the status bits that latched while masked."""
    await bench.hang_driver("01:00.0", "slot_reset")
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, "00:01.0", since=since)
        for after_s in (0.0, 0.05, 0.2, 0.4):
            await bench.inject("interrupt", "00:01.0", service="aer", after_s=after_s)
        await bench.wait_event(EventType.SLOT_DEFERRED, "00:01.0", since=since)
        await bench.unhang_driver("01:00.0")
        await bench.wait_closed("00:01.0", started.lease)


async def test_p9_all_ones_from_a_removed_device_is_not_an_event(bench: Bench) -> None:
    since = bench.mark()
    await bench.inject("remove", "00:09.0")
    await wait_for_state(bench, "00:09.0", "off")
    for service in ("hotplug", "aer"):
        await bench.inject("interrupt", "00:09.0", service=service)
    await wait_quiet(bench, "00:09.0")
    assert not [event for event in bench.events(since=since) if str(event.what).startswith("containment")]
    await bench.inject("insert", "00:09.0")
    await wait_for_state(bench, "00:09.0", "on")

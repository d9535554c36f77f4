"""P3, P4 and P10 for slot hardware: powered-off slots, out-of-band presence, and a button press in quarantine."""

import asyncio
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import SlotStatus
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import (
    Accepted,
    AcceptReply,
    ReleaseQuarantine,
    SlotReply,
    SlotReport,
    SlotRequest,
)
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.conftest import TOPOLOGIES
from tests.integration.invariants import assert_invariants, assert_kept, verdicts, wait_quiet
from tests.integration.slots import NEVER_S, SETTLE_S, assert_once, slot_report, wait_for_state
from tests.simulated import simulated

pytestmark = simulated("module")

OUT_OF_BAND_SLOT: Final = "00:01.0"  # out-of-band presence, and a button
POWERED_SLOT: Final = "00:02.0"  # a power controller
PLAIN_SLOT: Final = "00:03.0"  # neither
SWITCH_ROOT: Final = "00:0a.0"  # the root port above a switch with two slots
NESTED_SLOTS: Final = ("11:00.0", "11:01.0")  # the first with a power controller


# A stack with short device timeouts and frequent reconciliation.
bench = simulated_stack_fixture(
    (TOPOLOGIES / "seats.toml").read_text(), ready_s=1, link_s=0.5, reconcile_s=1, button_s=0.3
)


async def set_power(bench: Bench, port: str, *, on: bool) -> None:
    """Power a slot on or off, and wait until it has reached that state."""
    subject = subjects.slot(bench.host, Address.parse(port), "power_on" if on else "power_off")
    assert isinstance(await bench.request(subject, SlotRequest(), SlotReply), SlotReport)
    await wait_for_state(bench, port, "on" if on else "off")


async def reconcile_slot(bench: Bench, port: str) -> None:
    """Have hotplug reconcile a slot that must not change."""
    await bench.inject("interrupt", port, service="hotplug")
    await asyncio.sleep(SETTLE_S)
    await wait_quiet(bench, port)


async def test_p4_upstream_reset_does_not_power_on_a_powered_off_slot(bench: Bench) -> None:
    """The reset clears Slot Control, including power: the card's link is up until that is restored."""
    for port in NESTED_SLOTS:
        await set_power(bench, port, on=False)
    since = bench.mark()
    async with assert_kept(bench, SWITCH_ROOT, except_for=("0000:13:00.0",), resets=True):
        await bench.inject("dpc", SWITCH_ROOT, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, SWITCH_ROOT, since=since)
        await bench.wait_closed(SWITCH_ROOT, started.lease)
        for port in NESTED_SLOTS:
            await reconcile_slot(bench, port)
    for port in NESTED_SLOTS:
        assert not bench.events(EventType.SLOT_CHANGED, port, since), "the slot was switched on"
        assert (await slot_report(bench, port)).state == "off"
        await set_power(bench, port, on=True)


async def test_p4_swap_in_powered_off_slot_during_upstream_reset_is_seen(
    bench: Bench,
) -> None:
    port = NESTED_SLOTS[0]
    await set_power(bench, port, on=False)
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.hang_driver("13:00.0", "slot_reset")
        await bench.inject("dpc", SWITCH_ROOT, reason="uncorrectable")
        step = "slot_reset"

        async def reset_is_over() -> bool | None:
            return (
                any(event.data["step"] == step for event in bench.events(EventType.RECOVERY_STEP, SWITCH_ROOT, since))
                or None
            )

        await bench.eventually(reset_is_over, "the reset is over")
        await bench.inject("swap", port, card={"0": {"serial": "00-00-00-00-00-00-12-77"}})
        await bench.unhang_driver("13:00.0")
        await assert_once(bench, EventType.DEVICE_ADDED, "0000:12:00.0", since)
        await wait_for_state(bench, port, "on")
    assert (await bench.registry())["0000:12:00.0"].identity.serial == 0x1277


async def test_p3_powered_off_slots_stay_off_after_hotplug_restart(bench: Bench) -> None:
    for port in (POWERED_SLOT, PLAIN_SLOT):
        await set_power(bench, port, on=False)
    since = bench.mark()
    bench.kill("hotplug")
    await bench.restart("hotplug")
    for port in (POWERED_SLOT, PLAIN_SLOT):
        await reconcile_slot(bench, port)
        assert (await slot_report(bench, port)).state == "off"
        assert not bench.events(EventType.DEVICE_ADDED, port, since)
    await bench.inject("swap", POWERED_SLOT, card={"0": {"serial": "00-00-00-00-00-00-02-77"}})
    await wait_for_state(bench, POWERED_SLOT, "on")
    await set_power(bench, PLAIN_SLOT, on=True)


async def test_p10_button_press_in_quarantine_is_reported_and_ignored(
    bench: Bench,
) -> None:
    since = bench.mark()
    await bench.inject("slow_ready", OUT_OF_BAND_SLOT, for_s=NEVER_S)
    await bench.inject("dpc", OUT_OF_BAND_SLOT, reason="uncorrectable")
    await bench.wait_event(EventType.QUARANTINE_ENTERED, OUT_OF_BAND_SLOT, since=since)
    await bench.wait_event(EventType.SLOT_IGNORED, OUT_OF_BAND_SLOT, since=since)
    pressed = bench.mark()
    await bench.inject("button", OUT_OF_BAND_SLOT)

    async def is_reported() -> bool | None:
        ignored = bench.events(EventType.SLOT_IGNORED, OUT_OF_BAND_SLOT, pressed)
        return any(event.data["latched"] & SlotStatus.ATTENTION_BUTTON_PRESSED for event in ignored) or None

    await bench.eventually(is_reported, "the press is ignored")
    await bench.inject("slow_ready", OUT_OF_BAND_SLOT)
    release = ReleaseQuarantine(port=Address.parse(OUT_OF_BAND_SLOT), requested_by="a test")
    reply = await bench.request(subjects.coordinator(bench.host, "lift"), release, AcceptReply)
    assert isinstance(reply, Accepted), reply
    assert verdicts(await bench.wait_closed(OUT_OF_BAND_SLOT, reply.lease)) == {"0000:01:00.0": "kept"}
    await reconcile_slot(bench, OUT_OF_BAND_SLOT)
    assert not bench.events(EventType.SLOT_BUTTON, OUT_OF_BAND_SLOT, since)
    assert not bench.events(EventType.SLOT_CHANGED, OUT_OF_BAND_SLOT, since)
    assert not bench.events(EventType.DEVICE_REMOVED, OUT_OF_BAND_SLOT, since)


async def test_p4_card_reseated_according_to_presence_pin_is_not_kept(bench: Bench) -> None:
    await bench.hang_driver("01:00.0", "error_detected")
    since = bench.mark()
    async with assert_invariants(bench):
        await bench.inject("dpc", OUT_OF_BAND_SLOT, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, OUT_OF_BAND_SLOT, since=since)
        await bench.inject("swap", OUT_OF_BAND_SLOT)
        await bench.unhang_driver("01:00.0")
        assert verdicts(await bench.wait_closed(OUT_OF_BAND_SLOT, started.lease)) == {"0000:01:00.0": "replaced"}
        await assert_once(bench, EventType.DEVICE_ADDED, "0000:01:00.0", since)
        await wait_for_state(bench, OUT_OF_BAND_SLOT, "on")


async def test_card_with_late_link_is_retried_although_slot_is_unpowered(bench: Bench) -> None:
    since = bench.mark()
    await bench.inject("remove", POWERED_SLOT)
    await wait_for_state(bench, POWERED_SLOT, "off")
    await bench.inject("insert", POWERED_SLOT)
    await bench.inject("stuck_training", POWERED_SLOT)
    await bench.wait_event(EventType.SLOT_NOT_READY, POWERED_SLOT, since=since)
    await bench.inject("link_up", POWERED_SLOT)
    await wait_for_state(bench, POWERED_SLOT, "on")
    await assert_once(bench, EventType.DEVICE_ADDED, "0000:02:00.0", since)

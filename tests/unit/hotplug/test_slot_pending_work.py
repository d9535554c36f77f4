"""The state that a slot keeps between reconciles: pending work and its deadlines."""

import asyncio
from collections.abc import Callable

import pytest

from holdfast.services.hotplug.decisions.slot import RememberedSlotState
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Operation
from holdfast.shared.protocol.requests import SlotState
from holdfast.shared.runtime.bus import NoReply
from holdfast.shared.runtime.ports import WakeReason
from tests.unit.hotplug.hotplug_bench import EXPRESS, PORT, PRESENCE_CHANGED, SlotLab
from tests.unit.hotplug.slot_setups import (
    BUTTON,
    MRL_OPEN,
    POWER,
    clears_status,
    follow_power,
    preempt_power_off_after_removal,
    set_slot_features,
)

pytestmark = pytest.mark.virtual_time

WITH_BUTTON = r.SlotCapabilities.ATTENTION_BUTTON | r.SlotCapabilities.HOTPLUG_CAPABLE
FAULT = int(r.SlotStatus.POWER_FAULT_DETECTED)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 - the actor changes it
            await asyncio.sleep(0.01)


# --- Deadlines ---


async def test_p9_button_press_takes_effect_without_further_events(
    lab: SlotLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_slot_features(monkeypatch, lab, slot_capabilities=WITH_BUTTON)
    await lab.start_with_card()
    lab.bench.status |= BUTTON
    running = asyncio.create_task(lab.actor.run())
    await until(lambda: lab.state() is SlotState.OFF)
    running.cancel()
    assert [data["state"] for data in lab.published(EventType.SLOT_BUTTON)] == ["blinking_off"]


async def test_p4_button_press_does_not_switch_off_a_later_card(lab: SlotLab, monkeypatch: pytest.MonkeyPatch) -> None:
    set_slot_features(monkeypatch, lab, slot_capabilities=WITH_BUTTON | POWER)
    await lab.start_with_card()
    lab.bench.status |= BUTTON
    await lab.reconcile()
    lab.bench.start_recovery("r1")
    lab.bench.pull()
    lab.bench.insert()
    await asyncio.sleep(2 * lab.context.settings.button_s)
    lab.bench.end_recovery()
    await lab.reconcile()
    assert lab.state() is SlotState.ON
    assert lab.device().generation == 2


async def test_button_press_after_interrupted_power_off_switches_on(
    lab: SlotLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression from seed 40851: the slot counted as off with power on, blinked, and could not be disabled."""
    set_slot_features(monkeypatch, lab, slot_capabilities=WITH_BUTTON | POWER)
    await preempt_power_off_after_removal(lab)
    lab.bench.status |= BUTTON
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.state() is SlotState.ON


async def test_repeated_requests_do_not_postpone_an_interrupted_power_off(lab: SlotLab) -> None:
    """The slot has no power controller, and a client repeats its request whenever hotplug opens a lease."""
    await preempt_power_off_after_removal(lab)
    assert (lab.state(), lab.actor.status_report().state) == (SlotState.OFF, SlotState.POWER_OFF)
    requests = []
    lab.bench.on_open = lambda: requests.append(lab.fake("power_off"))
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.actor.status_report().state is SlotState.OFF
    assert {len(request.replies) for request in requests} == {1}


async def test_button_deadline_during_recovery_causes_no_busy_loop(
    lab: SlotLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_slot_features(monkeypatch, lab, slot_capabilities=WITH_BUTTON)
    await lab.start_with_card()
    lab.bench.status |= BUTTON
    await lab.reconcile()
    lab.bench.start_recovery("r1")
    await asyncio.sleep(2 * lab.context.settings.button_s)
    before = lab.bench.request_counts["look"]
    running = asyncio.create_task(lab.actor.run())
    await asyncio.sleep(0.1)
    running.cancel()
    assert lab.bench.request_counts["look"] == before + 1


async def test_persistent_power_fault_is_cleared_later_and_its_end_reported(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.retry_after(0.02)
    lab.bench.status |= FAULT

    def assert_again() -> None:
        if not lab.published(EventType.SLOT_POWER_FAULT):
            lab.bench.status |= FAULT

    lab.bench.on_read = assert_again
    running = asyncio.create_task(lab.actor.run())
    await until(lambda: len(lab.published(EventType.SLOT_POWER_FAULT)) > 1)
    running.cancel()
    assert [data["lasts"] for data in lab.published(EventType.SLOT_POWER_FAULT)] == [True, False]
    assert not lab.bench.status & FAULT


async def test_reconcile_scheduled_for_a_recovery_is_cancelled_after_it(lab: SlotLab) -> None:
    await lab.start_with_card()
    running = asyncio.create_task(lab.actor.run())
    await asyncio.sleep(0.1)
    before = lab.bench.request_counts["look"]
    lab.bench.start_recovery("r1")
    lab.actor.wake(WakeReason.INTERRUPT)
    await asyncio.sleep(0.1)
    lab.bench.end_recovery()
    lab.actor.wake(WakeReason.LEASE_ENDED)
    await asyncio.sleep(10)
    running.cancel()
    assert lab.bench.request_counts["look"] == before + 2


# --- Preemption by a recovery ---


def preempt_on_clear(lab: SlotLab, bits: int) -> None:
    """Let a recovery take the port as soon as these bits of Slot Status are cleared."""

    def preempt(operation: object) -> None:
        if clears_status(operation, bits):  # type: ignore[arg-type]
            lab.bench.on_execute = lambda _: None
            lab.bench.start_recovery("r1")

    lab.bench.on_execute = preempt


async def test_p4_new_card_after_failed_one_is_enabled_despite_preemption(
    lab: SlotLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The change bit is already cleared, so only the slot's state shows that the card is new."""
    set_slot_features(
        monkeypatch, lab, slot_capabilities=r.SlotCapabilities.MRL_SENSOR | r.SlotCapabilities.HOTPLUG_CAPABLE
    )
    lab.bench.insert()
    lab.bench.status |= MRL_OPEN
    await lab.reconcile(WakeReason.START)
    assert [data["why"] for data in lab.published(EventType.SLOT_NOT_READY)] == ["the latch (MRL) is open"]
    lab.bench.status = lab.bench.status & ~MRL_OPEN | PRESENCE_CHANGED
    preempt_on_clear(lab, PRESENCE_CHANGED)
    await lab.reconcile()
    assert lab.state() is SlotState.OFF
    lab.bench.end_recovery()
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.state() is SlotState.ON


@pytest.mark.parametrize("event", [BUTTON, FAULT])
async def test_p5_preempted_disable_completes_after_the_recovery(
    lab: SlotLab, monkeypatch: pytest.MonkeyPatch, event: int
) -> None:
    monkeypatch.setattr("holdfast.shared.pcie.timing.POWER_OFF_SETTLE_S", 0.0)
    set_slot_features(monkeypatch, lab, slot_capabilities=POWER | WITH_BUTTON)
    await lab.start_with_card()
    lab.bench.status |= event

    def assert_again() -> None:
        lab.bench.status |= event & FAULT

    lab.bench.on_read = assert_again
    lab.bus.slow = asyncio.Event()
    lab.bus.calls.clear()
    running = asyncio.create_task(lab.actor.run())
    await until(lambda: bool(lab.bus.calls))  # the driver takes its time
    lab.bench.start_recovery("r1")
    lab.deliver_event(EventType.LEASE_OPENED, "r1")
    await until(lambda: lab.device().channel == "frozen" or not lab.device().present)
    running.cancel()
    lab.bus.slow = None
    lab.bench.on_execute = follow_power(lab)
    lab.bench.end_recovery()
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.state() is SlotState.OFF
    assert lab.bench.registers[PORT, EXPRESS + r.SLOT_CONTROL.offset] & r.SlotControl.POWER_OFF


async def test_p4_unreadable_presence_pins_do_not_count_as_absent(lab: SlotLab) -> None:
    """A nested slot reads all ones while the port above is contained. A reseat meanwhile is a real change."""
    await lab.start_with_card()
    lab.bench.disable_in_band_presence()
    lab.bench.port_unresponsive = True
    await lab.reconcile()
    lab.bench.port_unresponsive = False
    lab.bench.status |= PRESENCE_CHANGED
    await lab.reconcile()
    assert lab.device().generation == 2


async def test_p4_reseated_card_is_replaced_even_if_first_store_fails(
    lab: SlotLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression from seed 5089: the same card is back, and the change bit is already cleared."""

    async def unanswered(key: str, *_record: object) -> None:
        monkeypatch.undo()
        raise NoReply(key)

    await lab.start_with_card()
    lab.bench.pull()
    lab.bench.insert()
    monkeypatch.setattr(lab.context, "put_if_owner", unanswered)
    with pytest.raises(NoReply):
        await lab.reconcile()
    assert lab.device().generation == 1
    await lab.reconcile()
    assert (lab.state(), lab.device().generation) == (SlotState.ON, 2)


def test_slot_is_on_once_registered_with_its_parent_card() -> None:
    """Regression from seed 5032: the slot's functions were brought up a second time."""
    slot = RememberedSlotState(has_been_evaluated=True, off_reason="no link").synced_with_registry(registered=True)
    assert (slot.state, slot.off_reason) == (SlotState.ON, None)


# --- Requests to the fabric ---


async def test_surprise_removal_takes_four_port_reads(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.request_counts.clear()
    lab.bench.pull()
    await lab.reconcile()
    assert lab.state() is SlotState.OFF
    # Before the grace period, after it, under the lease, and after the lease. The topology is read after the
    # enumeration.
    assert lab.bench.request_counts == {"look": 4, "topology": 1}


async def test_p2_enables_lost_on_unresponsive_port_are_set_later(lab: SlotLab) -> None:
    """Regression from seed 100654: an unanswered write was mistaken for a port that lacks those bits."""
    await lab.start_with_card()
    key = PORT, EXPRESS + r.SLOT_CONTROL.offset
    before = lab.bench.registers[key]
    lab.bench.registers[key] = before & ~int(r.MASKED_SLOT_ENABLES)

    def gone(_: Operation) -> None:
        lab.bench.port_unresponsive = True

    lab.bench.on_execute = gone
    await lab.reconcile()
    lab.bench.on_execute = lambda _: None
    lab.bench.port_unresponsive = False
    await lab.reconcile()
    assert lab.bench.registers[key] == before

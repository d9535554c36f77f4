"""Real hotplug changes in each phase of a recovery are handled exactly once, after the recovery (P4)."""

import asyncio
import signal
from typing import Final

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import COMMAND, Command
from holdfast.shared.protocol import Reason, Refused, subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import SlotReply, SlotReport, SlotRequest
from tests.integration.bench import Bench
from tests.integration.campaign import some_of
from tests.integration.invariants import assert_invariants, assert_kept, read_config, verdicts, wait_quiet
from tests.integration.slots import (
    NEVER_S,
    PHASES,
    SETTLE_S,
    assert_once,
    assert_once_at,
    events_of,
    finish_stalled_recovery,
    is_after_close,
    slot_report,
    start_stalled_recovery,
    wait_for_state,
    wait_for_transition,
)
from tests.simulated import simulated

PORT: Final = "00:0f.0"
CARD: Final = "0000:0f:00.0"
FULL_SLOT: Final = "00:10.0"  # a slot with every feature
FULL_SLOT_CARD: Final = "0000:10:00.0"
BUTTON_GRACE_S: Final = 2.0  # as configured for the bench

pytestmark = simulated("session")


# --- The card ---


async def wait_for_unconfigured_card(bench: Bench, phase: str) -> None:
    """Wait until the newly inserted card responds, unconfigured, in the phases in which its link is up."""

    async def seated() -> bool | None:
        command = await bench.read(CARD, COMMAND)
        return (command is not None and not command & Command.MEMORY_SPACE) or None

    if phase in {"slot_reset", "resume"}:
        await bench.eventually(seated, f"a card that is not set up behind {PORT}")


@pytest.mark.parametrize("phase", some_of(PHASES, 0, 1, 3))
async def test_p4_p8_removal_in_each_phase_is_handled_once_afterwards(bench: Bench, phase: str) -> None:
    since = bench.mark()
    async with assert_invariants(bench):
        lease = await start_stalled_recovery(bench, PORT, CARD, phase)
        await bench.inject("remove", PORT)
        record = await finish_stalled_recovery(bench, PORT, CARD, lease)
        assert verdicts(record) == {CARD: "removed"}
        await wait_for_state(bench, PORT, "off")
        assert is_after_close(bench, await assert_once(bench, EventType.DEVICE_REMOVED, CARD, since), lease)
        await bench.inject("insert", PORT)
        await wait_for_state(bench, PORT, "on")
    await assert_once(bench, EventType.DEVICE_ADDED, CARD, since)


@pytest.mark.parametrize("phase", some_of(PHASES, 0, 2, 4))
async def test_p4_swap_in_each_phase_is_removal_and_insertion_afterwards(bench: Bench, phase: str) -> None:
    since, serial = bench.mark(), f"00-00-00-00-00-00-0f-{PHASES.index(phase):02}"
    async with assert_invariants(bench):
        lease = await start_stalled_recovery(bench, PORT, CARD, phase)
        await bench.inject("swap", PORT, card={"0": {"serial": serial}})
        await wait_for_unconfigured_card(bench, phase)
        record = await finish_stalled_recovery(bench, PORT, CARD, lease)
        assert verdicts(record) == {CARD: "replaced"}
        added = await assert_once(bench, EventType.DEVICE_ADDED, CARD, since)
        removed = await assert_once(bench, EventType.DEVICE_REMOVED, CARD, since)
        assert is_after_close(bench, removed, lease)
        assert is_after_close(bench, added, lease)
        await wait_for_state(bench, PORT, "on")
    assert (await bench.registry())[CARD].identity.serial == int(serial.replace("-", ""), 16)


@pytest.mark.parametrize("phase", some_of(PHASES[:3], 0, 2))
async def test_p4_card_reseated_before_restore_is_kept(bench: Bench, phase: str) -> None:
    async with assert_kept(bench, PORT, resets=True):
        lease = await start_stalled_recovery(bench, PORT, CARD, phase)
        await bench.inject("swap", PORT)
        record = await finish_stalled_recovery(bench, PORT, CARD, lease)
        assert verdicts(record) == {CARD: "kept"}


@pytest.mark.parametrize("phase", PHASES[3:])
async def test_p4_card_reseated_after_restore_is_added_again(bench: Bench, phase: str) -> None:
    """Its driver was resumed on a card that has since lost its configuration, which is a real change."""
    await bench.inject("remove", PORT)
    await wait_for_state(bench, PORT, "off")
    await bench.inject("insert", PORT)  # so that hotplug has configured it, not the firmware
    await wait_for_state(bench, PORT, "on")
    since = bench.mark()
    before = await read_config(bench, (await bench.topology()).get(Address.parse(CARD)))
    async with assert_invariants(bench):
        lease = await start_stalled_recovery(bench, PORT, CARD, phase)
        await bench.inject("swap", PORT)
        await wait_for_unconfigured_card(bench, phase)
        record = await finish_stalled_recovery(bench, PORT, CARD, lease)
        assert verdicts(record) == {CARD: "failed"}
        assert is_after_close(bench, await assert_once(bench, EventType.DEVICE_REMOVED, CARD, since), lease)
        assert is_after_close(bench, await assert_once(bench, EventType.DEVICE_ADDED, CARD, since), lease)
        await wait_for_state(bench, PORT, "on")
    assert await read_config(bench, (await bench.topology()).get(Address.parse(CARD))) == before


# --- Button, latch, power ---


async def request_power(bench: Bench, port: str, *, on: bool) -> SlotReport | Refused:
    """Request hotplug to power a slot on or off."""
    subject = subjects.slot(bench.host, Address.parse(port), "power_on" if on else "power_off")
    reply: SlotReport | Refused = await bench.request(subject, SlotRequest(), SlotReply)
    return reply


@pytest.mark.parametrize("phase", some_of(PHASES, 0, 4))
async def test_p4_button_latch_and_power_fault_are_handled_once_afterwards(bench: Bench, phase: str) -> None:
    since = bench.mark()
    async with assert_invariants(bench):
        lease = await start_stalled_recovery(bench, FULL_SLOT, FULL_SLOT_CARD, phase)
        await bench.inject("button", FULL_SLOT)
        await bench.inject("mrl", FULL_SLOT, state=True)
        await bench.inject("power_fault", FULL_SLOT)
        refused = await request_power(bench, FULL_SLOT, on=False)
        assert isinstance(refused, Refused), refused
        assert refused.reason is Reason.LEASE_CONFLICT
        assert refused.lease is not None
        assert refused.lease.id == lease
        record = await finish_stalled_recovery(bench, FULL_SLOT, FULL_SLOT_CARD, lease)
        assert verdicts(record) == {FULL_SLOT_CARD: "kept"}
        await bench.wait_event(EventType.SLOT_BUTTON, FULL_SLOT, since=since)
        await bench.inject("button", FULL_SLOT)
        await wait_for_state(bench, FULL_SLOT, "on")
        for event_type in (EventType.SLOT_LATCH, EventType.SLOT_POWER_FAULT):
            assert is_after_close(bench, await assert_once_at(bench, event_type, FULL_SLOT, since), lease), event_type
        pressed = bench.events(EventType.SLOT_BUTTON, FULL_SLOT, since)
        assert [event.data["state"] for event in pressed] == ["blinking_off", "on"]
        assert is_after_close(bench, pressed[0], lease)
        mark = bench.mark()
        await bench.inject("mrl", FULL_SLOT, state=False)
        await assert_once_at(bench, EventType.SLOT_LATCH, FULL_SLOT, mark)
    assert not events_of(bench.events(since=since), EventType.DEVICE_REMOVED, FULL_SLOT_CARD)


async def test_p4_button_cancel_during_recovery_works_after_grace_expired(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, FULL_SLOT):
        await bench.inject("button", FULL_SLOT)
        await wait_for_transition(bench, FULL_SLOT, "blinking_off", since)
        bench.kill("hotplug", signal.SIGSTOP)  # or the grace might end before the containment
        try:
            lease = await start_stalled_recovery(bench, FULL_SLOT, FULL_SLOT_CARD, "error_detected")
        finally:
            bench.kill("hotplug", signal.SIGCONT)
        await asyncio.sleep(BUTTON_GRACE_S)
        await bench.inject("button", FULL_SLOT)
        await finish_stalled_recovery(bench, FULL_SLOT, FULL_SLOT_CARD, lease)
        await wait_for_state(bench, FULL_SLOT, "on")
    assert len(bench.events(EventType.SLOT_BUTTON, FULL_SLOT, since)) == 2


async def test_p4_persistent_power_fault_powers_off_once_after_recovery(bench: Bench) -> None:
    since = bench.mark()
    async with assert_invariants(bench):
        lease = await start_stalled_recovery(bench, FULL_SLOT, FULL_SLOT_CARD, "slot_reset")
        await bench.inject("power_fault", FULL_SLOT, for_s=NEVER_S)
        await finish_stalled_recovery(bench, FULL_SLOT, FULL_SLOT_CARD, lease)
        await wait_for_state(bench, FULL_SLOT, "off")
        assert is_after_close(bench, await assert_once(bench, EventType.DEVICE_REMOVED, FULL_SLOT_CARD, since), lease)
        await bench.wait_event(EventType.SLOT_POWER_FAULT, FULL_SLOT, since=since)
        await bench.inject("power_fault", FULL_SLOT)  # the last one
        await bench.inject("button", FULL_SLOT)
        await wait_for_state(bench, FULL_SLOT, "on")


async def test_p5_preempted_power_off_is_done_once_after_recovery(bench: Bench) -> None:
    await bench.hang_driver(CARD, "unbind")
    since = bench.mark()
    async with assert_invariants(bench):
        assert isinstance(await request_power(bench, PORT, on=False), SlotReport)
        await bench.inject("dpc", PORT, reason="uncorrectable")
        preempted = await bench.wait_event(EventType.LEASE_PREEMPTED, PORT, since=since)
        successor = preempted.data["heir"]
        await finish_stalled_recovery(bench, PORT, CARD, successor)
        await wait_for_state(bench, PORT, "off")
        assert is_after_close(bench, await assert_once(bench, EventType.DEVICE_REMOVED, CARD, since), successor)
        await asyncio.sleep(SETTLE_S)
        await wait_quiet(bench, PORT)
        assert (await slot_report(bench, PORT)).state == "off"
        assert isinstance(await request_power(bench, PORT, on=True), SlotReport)
        await wait_for_state(bench, PORT, "on")
    await assert_once(bench, EventType.DEVICE_ADDED, CARD, since)

"""Hotplug detects a new card in a quarantined slot only if presence detection is out of band."""

import asyncio
from typing import Final

import pytest

from holdfast.services.hotplug.slot_actor import SlotActor
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason, Refused, subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.requests import SlotReply, SlotRequest
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.campaign import some_of
from tests.integration.cli import Cli
from tests.integration.invariants import assert_invariants, read_enables, verdicts
from tests.integration.slots import NEVER_S, SETTLE_S, assert_once, wait_for_state
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated("module")

# A different card, and one with the serial number of the first.
CARDS: Final = {"another": "00-00-00-00-00-00-0a-77", "the same": "00-11-22-33-44-55-01-00"}


# The stack gives up on a card quickly. Slot 1 has out-of-band presence detection, slot 2 has not.
OUT_OF_BAND: Final = {"number": 1, "out_of_band_presence": True}
bench = simulated_stack_fixture(
    slot(1, slot=OUT_OF_BAND) + slot(2) + slot(3) + slot(4),
    ready_s=1,
    link_s=0.5,
    storm_recoveries=1000,
    reconcile_s=600,
)


async def quarantine_slot(bench: Bench, number: int) -> None:
    """Make the port's recovery fail, and wait until hotplug knows of the quarantine."""
    port, since = f"00:{number:02x}.0", bench.mark()
    await bench.inject("slow_ready", port, for_s=NEVER_S)
    await bench.inject("dpc", port, reason="uncorrectable")
    await bench.wait_event(EventType.QUARANTINE_ENTERED, port, since=since)
    ignored = await bench.wait_event(EventType.SLOT_IGNORED, port, since=since)
    assert ignored.data["reason"] == "quarantined"

    async def has_failed() -> bool | None:
        return (await bench.registry())[f"0000:{number:02x}:00.0"].channel == "perm_failure" or None

    await bench.eventually(has_failed, "the channel counts as failed")
    await bench.inject("slow_ready", port)  # the next card is quick


@pytest.mark.parametrize("card", some_of(CARDS, 0))
async def test_p2_p4_new_card_ends_the_quarantine_and_is_enabled_once(bench: Bench, card: str) -> None:
    port, function = "00:01.0", "0000:01:00.0"
    before, registry_before = await read_enables(bench, [Address.parse(port)]), await bench.registry()
    since = bench.mark()
    async with assert_invariants(bench):
        await quarantine_slot(bench, 1)
        await bench.inject("power_fault", port)  # must not block the interrupts that follow
        pulled = bench.mark()
        await bench.inject("remove", port)
        await bench.wait_event(EventType.SLOT_IGNORED, port, since=pulled)
        assert not bench.events(EventType.QUARANTINE_RELEASED, port, since)
        assert not bench.events(EventType.DEVICE_REMOVED, port, since)
        await bench.inject("insert", port, card={"0": {"serial": CARDS[card]}})
        released = await bench.wait_event(EventType.QUARANTINE_RELEASED, port, since=since)
        started: Event = await bench.wait_event(EventType.RECOVERY_STARTED, port, since=bench.events().index(released))
        assert started.data["evidence"] == {"by": "hotplug: a new card was inserted"}
        record = await bench.wait_closed(port, started.lease)
        assert function in verdicts(record)
        await assert_once(bench, EventType.DEVICE_REMOVED, function, since)
        await assert_once(bench, EventType.DEVICE_ADDED, function, since)
        await wait_for_state(bench, port, "on")
    device = (await bench.registry())[function]
    assert (device.generation, device.channel) == (registry_before[function].generation + 1, "normal")
    assert device.identity.serial == int(CARDS[card].replace("-", ""), 16)
    assert await read_enables(bench, [Address.parse(port)]) == before
    assert not (await bench.leases()).quarantines


async def test_swap_is_not_seen_with_in_band_presence_and_release_is_advised(bench: Bench) -> None:
    port, address = "00:02.0", Address.parse("0000:00:02.0")
    since = bench.mark()
    await quarantine_slot(bench, 2)
    await bench.inject("swap", port, card={"0": {"serial": "00-00-00-00-00-00-0b-77"}})
    await bench.inject("interrupt", port, service="hotplug")
    subject = subjects.slot(bench.host, address, "power_on")
    refused = await bench.request(subject, SlotRequest(), SlotReply)
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.QUARANTINED
    assert f"holdfast quarantine release {address}" in refused.message
    assert not bench.events(EventType.QUARANTINE_RELEASED, port, since)
    assert not bench.events(EventType.DEVICE_REMOVED, port, since)


@pytest.mark.parametrize("lag_s", [0.0, 0.3])
async def test_power_on_ends_the_quarantine_of_a_slot_without_a_power_controller(bench: Bench, monkeypatch, lag_s):
    """A busy hotplug service answers the request with what it has read while the releasing lease was open."""
    port, read = "00:03.0", SlotActor.read_observation

    async def read_slowly(*arguments):
        observation = await read(*arguments)
        await asyncio.sleep(lag_s)
        return observation

    await quarantine_slot(bench, 3)
    monkeypatch.setattr(SlotActor, "read_observation", read_slowly)
    for state in ("off", "on"):
        code, _, err = await Cli(bench).run("power", "--yes", state, port)
        assert (code, f"is {state}" in err) == (0, True), err
        await asyncio.sleep(SETTLE_S + 10 * lag_s)
    assert Address.parse(port) not in {item.port for item in (await bench.leases()).quarantines}
    assert (await bench.registry())["0000:03:00.0"].present


async def test_the_age_of_a_quarantine_survives_a_restart_of_the_fabric(bench: Bench) -> None:
    await quarantine_slot(bench, 4)
    await asyncio.sleep(60)  # of virtual time
    await bench.restart("fabric")
    (age_s,) = (item.age_s for item in (await bench.leases()).quarantines if item.port == Address.parse("00:04.0"))
    assert age_s >= 60

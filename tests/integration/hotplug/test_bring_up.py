"""Containment during a bring-up: the recovery takes the port at once, and the card is enabled once."""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from typing import Final

import pytest

from holdfast.shared.pcie import Address, timing
from holdfast.shared.pcie.registers import LINK_STATUS, LinkStatus
from holdfast.shared.protocol.events import Event, EventType
from tests.integration.bench import Bench
from tests.integration.campaign import some_of
from tests.integration.invariants import assert_invariants
from tests.integration.slots import assert_once, is_after_close, wait_for_state
from tests.simulated import simulated

PORT: Final = "00:0e.0"
CARD: Final = "0000:0e:00.0"
LONG_S: Final = 30.0  # longer than any wait of a bring-up

pytestmark = simulated("session")


async def in_settle_delay(_bench: Bench, _since: int) -> None:
    """Return at once: a bring-up begins with the 20 ms delay."""


async def in_link_wait(_bench: Bench, _since: int) -> None:
    """Let the 20 ms pass, after which hotplug waits for the stuck link."""
    await asyncio.sleep(2 * timing.LINK_TRAINING_START_S)


async def in_first_request_delay(bench: Bench, _since: int) -> None:
    """Wait until the link is active: the 100 ms begin."""
    express = (await bench.topology()).get(Address.parse(PORT)).capabilities.express

    async def is_link_active() -> bool | None:
        status = await bench.read(PORT, LINK_STATUS, express)
        return (status is not None and bool(status & LinkStatus.LINK_ACTIVE)) or None

    await bench.eventually(is_link_active, f"link of {PORT}")


async def in_vendor_id_wait(bench: Bench, since: int) -> None:
    """Wait until hotplug has tried to enumerate the slow card."""

    async def has_enumerated() -> bool | None:
        executed = bench.events(EventType.LEASE_EXECUTED, PORT, since)
        return (
            any(operation["verb"] == "enumerate" for event in executed for operation in event.data["operations"])
            or None
        )

    await bench.eventually(has_enumerated, f"enumeration below {PORT}")


WAITS: Final[dict[str, tuple[str, Callable[[Bench, int], Awaitable[None]]]]] = {
    "20 ms": ("stuck_training", in_settle_delay),
    "link": ("stuck_training", in_link_wait),
    "100 ms": ("slow_ready", in_first_request_delay),
    "vendor ID": ("slow_ready", in_vendor_id_wait),
}


async def bring_up_in(bench: Bench, wait: str) -> str:
    """Remove and insert the card. Return the lease of its bring-up once that is in the given wait."""
    await bench.inject("remove", PORT)
    await wait_for_state(bench, PORT, "off")
    slowness, reached = WAITS[wait]
    since = bench.mark()
    await bench.inject(slowness, PORT, for_s=LONG_S)
    await bench.inject("insert", PORT)

    async def begun() -> str | None:
        return next((event.lease for event in power_on_events(bench, since)), None)

    lease = await bench.eventually(begun, f"bring-up of {PORT}")
    await reached(bench, since)
    return lease


def power_on_events(bench: Bench, since: int) -> list[Event]:
    """Return the events of the bring-ups that began since the mark."""
    return [event for event in bench.events(EventType.SLOT_CHANGED, PORT, since) if event.data["to"] == "power_on"]


async def contain(bench: Bench) -> None:
    """Trigger DPC on the port, and let its card respond quickly from now on."""
    await bench.inject("dpc", PORT, reason="uncorrectable")
    await bench.inject("slow_ready", PORT)


async def wait_recovered(bench: Bench, operation: str, since: int) -> str:
    """Wait until the recovery has closed, and assert that it preempted `operation` without waiting (P5)."""
    started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
    assert started.lease is not None
    await bench.wait_closed(PORT, started.lease)
    preempted = bench.events(EventType.LEASE_PREEMPTED, PORT, since)
    assert [(event.lease, event.data["heir"]) for event in preempted] == [(operation, started.lease)]
    assert not bench.events(EventType.RECOVERY_WAITING, PORT, since), "P5: recovery waited"
    return started.lease


async def assert_enabled_once(bench: Bench, lease: str, since: int) -> None:
    """Assert that the slot was evaluated again after the lease, and that the card was enabled once."""
    await wait_for_state(bench, PORT, "on")
    assert is_after_close(bench, await assert_once(bench, EventType.DEVICE_ADDED, CARD, since), lease)
    assert [is_after_close(bench, event, lease) for event in power_on_events(bench, since)] == [True]
    assert not bench.events(EventType.SLOT_NOT_READY, PORT, since), "the bring-up failed, instead of being absorbed"
    device = (await bench.registry())[CARD]
    assert (device.present, device.driver) == (True, "nvme")


@pytest.mark.parametrize("wait", some_of(WAITS, 1))
async def test_p5_containment_preempts_bring_up_and_card_is_enabled_once(bench: Bench, wait: str) -> None:
    async with assert_invariants(bench):
        operation = await bring_up_in(bench, wait)
        since = bench.mark()
        await contain(bench)
        lease = await wait_recovered(bench, operation, since)
        await assert_enabled_once(bench, lease, since)


async def test_p5_recovery_preempts_bring_up_of_frozen_hotplug(bench: Bench) -> None:
    async with assert_invariants(bench):
        operation = await bring_up_in(bench, "vendor ID")
        since = bench.mark()
        bench.kill("hotplug", signal.SIGSTOP)
        try:
            await contain(bench)
            lease = await wait_recovered(bench, operation, since)
        finally:
            bench.kill("hotplug", signal.SIGCONT)
        await assert_enabled_once(bench, lease, since)

"""Owned ports are polled if the kernel keeps their interrupt vectors. Latched status is published like an interrupt."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from holdfast.shared.pcie.registers import SLOT_STATUS, SlotStatus
from holdfast.shared.protocol.events import Interrupt
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import Injection
from holdfast.shared.runtime import cancel_and_wait

from .fabric_requests import acquire_lease
from .fake_hardware import DOWN, OTHER, ROOT, FabricRig
from .kernel_host import KernelHost
from .protected_host import ProtectedHost

pytestmark = pytest.mark.virtual_time


async def start_fabric(path: Path) -> FabricRig:
    rig = await FabricRig(path / "ledger", KernelHost(Mode.OWN, (ROOT,))).start()
    await poll(rig)
    rig.context.bus.published.clear()
    return rig


async def poll(rig: FabricRig) -> None:
    await rig.fabric._polling.poll_once()
    await asyncio.sleep(0.01)  # notifications are published by tasks


@contextlib.asynccontextmanager
async def polling(rig: FabricRig, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[float]]:
    """Run the poller. Yield the interval of each poll that it has started."""
    intervals, original = list[float](), rig.hardware.poll

    async def record(spans, interval_s, is_done):
        intervals.append(interval_s)
        return await original(spans, interval_s, is_done)

    monkeypatch.setattr(rig.hardware, "poll", record)
    task = asyncio.create_task(rig.fabric._polling.run(rig.fabric.enumerated))
    yield intervals
    await cancel_and_wait(task)


async def test_latched_status_is_published_once_to_its_service(tmp_path, monkeypatch):
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.PRESENCE_CHANGED)

    await poll(rig)
    ((subject, notification),) = rig.context.bus.published
    assert isinstance(notification, Interrupt)
    assert (subject, notification.services) == ("pcie.lab.0000-02-00-0.irq", ("hotplug",))
    async with polling(rig, monkeypatch):
        await asyncio.sleep(0.15)  # the first repetition is due after 0.2 s
    assert len(rig.context.bus.published) == 1


async def test_kernel_ports_and_command_completed_are_not_published(tmp_path: Path) -> None:
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(OTHER, SLOT_STATUS, SlotStatus.PRESENCE_CHANGED)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.COMMAND_COMPLETED)

    await poll(rig)
    assert rig.context.bus.published == []


async def test_a_status_that_stays_latched_cannot_flood_the_fabric(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each notification makes services send requests. At five a second, three contained ports saturated a slow CPU."""
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.LINK_STATE_CHANGED)
    async with polling(rig, monkeypatch):
        await asyncio.sleep(30)

    assert 5 < len(rig.context.bus.published) < 15


async def test_an_idle_poller_is_woken_only_by_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rig = await start_fabric(tmp_path)
    async with polling(rig, monkeypatch) as intervals:
        await asyncio.sleep(30)
        assert intervals == [0.2]
        rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.PRESENCE_CHANGED)
        await asyncio.sleep(0.25)
    assert len(rig.context.bus.published) == 1


async def test_a_latched_status_wakes_the_poller_only_for_its_repetitions(tmp_path, monkeypatch):
    """Each wake-up takes the interpreter from the work that the event has caused, such as the removal of a card."""
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.LINK_STATE_CHANGED)
    async with polling(rig, monkeypatch) as intervals:
        await asyncio.sleep(2.5)
    assert len(rig.context.bus.published) == 4
    assert intervals == [0.2, 0.02, 0.02, 0.02, 0.2, 0.2]  # one more wake-up ends the fast polls


async def test_a_change_is_published_while_another_waits_for_its_repetition(tmp_path, monkeypatch):
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.LINK_STATE_CHANGED)
    async with polling(rig, monkeypatch):
        await asyncio.sleep(4)
        rig.context.bus.published.clear()
        rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.PRESENCE_CHANGED)
        await asyncio.sleep(0.25)
    assert rig.context.bus.published


@pytest.mark.parametrize(("change", "interval_s"), [(Injection.REMOVE, 0.1), (None, 0.02)], ids=["pulled", "seated"])
async def test_a_protected_slot_is_polled_fast_only_while_it_has_a_card(tmp_path, monkeypatch, change, interval_s):
    host = ProtectedHost(tmp_path / "ledger", firmware_first=False)
    await host.rig.start()
    await host.run(2)
    if change:
        await host.bench.change_card(change, OTHER)
    host.bench.set_bits(OTHER, SLOT_STATUS, SlotStatus.LINK_STATE_CHANGED)
    host.rig.context.bus.published.clear()
    async with polling(host.rig, monkeypatch) as intervals:
        await asyncio.sleep(0.5)
    assert host.rig.context.bus.published
    assert intervals[-1] == interval_s


async def test_a_lease_ends_the_idle_poll(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rig = await start_fabric(tmp_path)
    async with polling(rig, monkeypatch) as intervals:
        await asyncio.sleep(1)
        await acquire_lease(rig, OTHER)  # no polled register changes
        await asyncio.sleep(0.25)
    assert intervals[-1] == 0.02


async def test_a_notification_that_waits_does_not_delay_the_poll(tmp_path: Path) -> None:
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.PRESENCE_CHANGED)
    async with rig.fabric._locks.lock_subtree_of(DOWN), asyncio.timeout(1):
        await poll(rig)
        assert rig.context.bus.published == []
    await asyncio.sleep(0.01)
    assert len(rig.context.bus.published) == 1


async def test_notifications_do_not_pile_up_behind_a_lock(tmp_path, monkeypatch):
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.PRESENCE_CHANGED)
    async with rig.fabric._locks.lock_subtree_of(DOWN), polling(rig, monkeypatch):
        await asyncio.sleep(20)
    await asyncio.sleep(0.01)
    assert len(rig.context.bus.published) == 1

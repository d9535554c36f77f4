"""Owned ports are polled if the kernel keeps their interrupt vectors. Latched status is published like an interrupt."""

import asyncio
from pathlib import Path

import pytest

from holdfast.services.fabric.hardware.interface import ConfigSpan
from holdfast.shared.pcie.registers import SLOT_STATUS, SlotStatus
from holdfast.shared.protocol.events import Interrupt
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.runtime import cancel_and_wait

from .fabric_requests import acquire_lease
from .fake_hardware import DOWN, OTHER, ROOT, FabricRig
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time


async def start_fabric(path: Path) -> FabricRig:
    rig = await FabricRig(path / "ledger", KernelHost(Mode.OWN, (ROOT,))).start()
    await rig.fabric._polling.poll_once()
    rig.context.bus.published.clear()
    return rig


async def test_latched_status_is_published_once_to_its_service(tmp_path: Path) -> None:
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.PRESENCE_CHANGED)

    assert await rig.fabric._polling.poll_once()
    ((subject, notification),) = rig.context.bus.published
    assert isinstance(notification, Interrupt)
    assert (subject, notification.services) == ("pcie.lab.0000-02-00-0.irq", ("hotplug",))
    await rig.fabric._polling.poll_once()
    assert len(rig.context.bus.published) == 1


async def test_kernel_ports_and_command_completed_are_not_published(tmp_path: Path) -> None:
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(OTHER, SLOT_STATUS, SlotStatus.PRESENCE_CHANGED)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.COMMAND_COMPLETED)

    assert not await rig.fabric._polling.poll_once()
    assert rig.context.bus.published == []


async def test_a_status_that_stays_latched_cannot_flood_the_fabric(tmp_path: Path) -> None:
    """Each notification makes services send requests. At five a second, three contained ports saturated a slow CPU."""
    rig = await start_fabric(tmp_path)
    rig.hardware.set_bits(DOWN, SLOT_STATUS, SlotStatus.LINK_STATE_CHANGED)
    polling = asyncio.create_task(rig.fabric._polling.run(rig.fabric.enumerated))
    await asyncio.sleep(30)
    await cancel_and_wait(polling)

    assert 5 < len(rig.context.bus.published) < 15


async def test_slow_polls_leave_most_of_the_time_to_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rig, polls = await start_fabric(tmp_path), []
    await acquire_lease(rig, ROOT)  # a lease asks for the fastest polling
    read = rig.hardware.read

    async def slow_read(*spans: ConfigSpan) -> tuple[bytes, ...]:
        polls.append(spans)
        await asyncio.sleep(0.05)
        return await read(*spans)

    monkeypatch.setattr(rig.hardware, "read", slow_read)
    polling = asyncio.create_task(rig.fabric._polling.run(rig.fabric.enumerated))
    await asyncio.sleep(10)
    await cancel_and_wait(polling)

    assert 0 < len(polls) * 0.05 <= 10 / 4

"""A hold's tool removes a card, or one of its functions, from the kernel. All services run on the kernel model."""

import asyncio
import random

import pytest

from holdfast.services.laboratory.simulation.host import SimulatedHost
from holdfast.shared.client import Session, read_host
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import decode, subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import Mode, hash_client_key
from holdfast.shared.protocol.requests import AcceptReply, Hold, HoldDriverPolicy, ReleaseHold
from holdfast.shared.runtime import MemoryBus, MemoryServer, Settings
from holdfast.shared.settings.target import BusTarget
from tests.simulated import simulated
from tests.topologies import card, slot

from .rig import CARD, PORT

pytestmark = simulated()
SECOND = Address.parse("01:00.1")


@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
@pytest.mark.parametrize("drivers", HoldDriverPolicy)
@pytest.mark.parametrize("removed", [(CARD, SECOND), (SECOND,), (CARD,)], ids=["card", "function 1", "function 0"])
async def test_removed_functions_are_not_awaited(mode, drivers, removed):
    loop, server = asyncio.get_running_loop(), MemoryServer()
    host = SimulatedHost(loop, slot(1) + card(str(SECOND)), server, Settings(hosts=("lab",)), random.Random(0))  # noqa: S311
    devices = host.enable_kernel_model(mode, protects_drives=True).devices
    await host.start()
    await asyncio.sleep(10)
    bus, before = MemoryBus(server), dict(devices.by_address)
    hold = Hold(port=PORT, client=hash_client_key("key"), drivers=drivers)
    accepted = await bus.request(subjects.coordinator("lab", "hold"), hold, AcceptReply, timeout_s=2)
    await asyncio.sleep(1)
    for function in removed:
        await devices.remove_device(devices.by_address[function], by_holdfast=False)
    await asyncio.sleep(1)
    await bus.request(
        subjects.coordinator("lab", "release"), ReleaseHold(lease=accepted.lease, key="key"), AcceptReply, timeout_s=2
    )
    await asyncio.sleep(90)

    events = [event for stored in server.events if (event := decode(stored.data, Event)).lease == accepted.lease]
    assert not [event for event in events if "waiting" in event.data]
    (closed,) = (event for event in events if event.what is EventType.RECOVERY_CLOSED)
    others = "kept" if drivers is HoldDriverPolicy.KEEP else "rebound"
    assert closed.data["verdicts"] == {str(one): "removed" if one in removed else others for one in (CARD, SECOND)} | {
        str(PORT): "kept"
    }
    expected = {CARD, SECOND} if len(removed) > 1 else {CARD, SECOND} - {*removed}
    assert {device.address for device in devices.devices_below(PORT) if device.driver} == expected
    assert all(devices.by_address[one] is before[one] for one in {CARD, SECOND} - {*removed})
    reading = await read_host(Session(bus, BusTarget("memory", "lab")))
    assert {address for address, record in reading.observation.devices.items() if record.present} == expected
    assert reading.assess().problems == ()

    await devices.scan_bus(devices.by_address[PORT])
    await asyncio.sleep(10)
    reading = await read_host(Session(bus, BusTarget("memory", "lab")))
    assert [reading.observation.devices[one].present for one in (CARD, SECOND)] == [True, True]
    assert reading.assess().problems == ()
    loop.begin_shutdown()

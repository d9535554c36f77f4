"""P11: a drive fails while all services wait for it. Afterwards they report what the watchdog has done."""

import asyncio
import signal

import pytest

from holdfast.shared.client import read_host
from holdfast.shared.health import Health
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, Seat, on_root_port, start_rig
from tests.topologies import card, function, port

pytestmark = simulated()
ALL = ("fabric", "hotplug", "kernel", "coordinator")


@pytest.mark.parametrize(("stalled", "stall_s"), [((), 4), (ALL, 4), (ALL, 20), (("hotplug",), 20)], ids=str)
@pytest.mark.parametrize("is_dead", [True, False], ids=["dead", "link drop"])
@pytest.mark.parametrize("has_power", [False, True], ids=["plain", "power"])
async def test_the_removal_is_recorded_once_and_a_dead_drive_is_failed(has_power, is_dead, stalled, stall_s):
    slot = {"number": 3, "out_of_band_presence": True, "suppresses_surprise_down": True, "power_controller": has_power}
    async with start_rig(Seat(on_root_port(slot=slot)), Mode.PROTECT) as rig:
        await asyncio.sleep(10)
        devices = rig.kernel.devices.by_address
        drive = devices[Address.parse(CARD)]
        for service in stalled:
            rig.bench.kill(service, signal.SIGSTOP)
        if is_dead:
            rig.inject("hang", reason="link_down", until="never")
        else:
            rig.inject("link_flap", rig.seat.port)
        await asyncio.sleep(3)
        assert devices.get(drive.address) is not drive
        await asyncio.sleep(stall_s - 3)
        for service in stalled:
            rig.bench.kill(service, signal.SIGCONT)
        await asyncio.sleep(45)
        assert len(rig.bench.events(EventType.DEVICE_REMOVED)) == 1
        healths = [port.assessment.health for port in (await read_host(rig.connect())).assess().ports]
        assert healths == [Health.FAILED if is_dead else Health.HEALTHY, Health.HEALTHY]
        await rig.assert_nothing_is_masked()


@pytest.mark.parametrize("stalled", [(), ("hotplug",), ("kernel",), ALL], ids=str)
@pytest.mark.parametrize("stall_s", [1, 4, 20])
async def test_each_function_of_a_pulled_switch_is_recorded_as_removed_once(stalled, stall_s):
    topology = (
        port(1, last=3, slot={"number": 1, "suppresses_surprise_down": True})
        + function("0000:01:00.0", "upstream_port", bus=[2, 3])
        + function("0000:02:00.0", "downstream_port", bus=[3, 3], slot={"number": 3})
        + card(3)
        + port(4, slot={"number": 4})
        + card(4)
    )
    async with start_rig(Seat(topology, "0000:02:00.0"), Mode.PROTECT, HOLDFAST_RECONCILE_S="1") as rig:
        await asyncio.sleep(5)
        for service in stalled:
            rig.bench.kill(service, signal.SIGSTOP)
        rig.inject("remove", rig.root_port)
        await asyncio.sleep(stall_s)
        for service in stalled:
            rig.bench.kill(service, signal.SIGCONT)
        await asyncio.sleep(15)
        removed = sorted(str(event.data["function"]) for event in rig.bench.events(EventType.DEVICE_REMOVED))
        assert removed == ["0000:01:00.0", "0000:02:00.0", CARD]

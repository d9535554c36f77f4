"""A reset inside a hold leaves to the hold the drivers that it has unbound, or has to restart."""

import asyncio
import random

import pytest

from holdfast.services.laboratory.simulation.host import SimulatedHost
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import ClientHeartbeat, HeartbeatReply, Mode, hash_client_key
from holdfast.shared.protocol.requests import (
    Accepted,
    AcceptReply,
    Hold,
    HoldDriverPolicy,
    Inject,
    Injection,
    ReleaseHold,
    Reset,
    ResetMethod,
)
from holdfast.shared.runtime import MemoryBus, MemoryServer, Settings
from tests.simulated import simulated
from tests.topologies import card, port

pytestmark = simulated()
PORT, FIRST, SECOND = map(Address.parse, ("00:01.0", "01:00.0", "01:00.1"))
TOPOLOGY = port(1, slot={"number": 1}) + card(1, "igb", flr=True) + card(str(SECOND), "igb", flr=True)


class HeldHost:
    def __init__(self):
        server = MemoryServer()
        rng = random.Random(0)  # noqa: S311
        self.host = SimulatedHost(asyncio.get_running_loop(), TOPOLOGY, server, Settings(hosts=("lab",)), rng)
        self.kernel = self.host.enable_kernel_model(Mode.GUARD)
        self.devices = self.kernel.devices.by_address
        self._bus = MemoryBus(server)

    async def request(self, name, message):
        reply = await self._bus.request(f"pcie.lab.{name}", message, AcceptReply, timeout_s=5.0)
        assert isinstance(reply, Accepted), reply
        return reply.lease

    async def hold(self, drivers):
        await self.host.start()
        self.lease = await self.request("hold", Hold(port=PORT, client=hash_client_key("key"), drivers=drivers))
        heartbeat = ClientHeartbeat(lease=self.lease, key="key", timeout_s=300.0)
        await self._bus.request("pcie.lab.fabric.operator.beat", heartbeat, HeartbeatReply, timeout_s=5.0)
        await asyncio.sleep(5)

    async def reset(self, method):
        await self.request("reset", Reset(function=FIRST, method=method, lease=self.lease, key="key"))
        await asyncio.sleep(10)

    async def release(self):
        await self.request("release", ReleaseHold(lease=self.lease, key="key"))
        await asyncio.sleep(10)
        assert [(device.driver, device.has_missed_reset) for device in self.kernel.devices.devices_below(PORT)] == [
            ("igb", False)
        ] * 2


@pytest.fixture
async def held():
    yield HeldHost()
    asyncio.get_running_loop().begin_shutdown()


@pytest.mark.parametrize("method", [ResetMethod.FLR, ResetMethod.BUS, ResetMethod.KERNEL])
async def test_driver_stays_unbound_until_the_hold_ends(held, monkeypatch, method):
    async def fail(_device):
        return False

    monkeypatch.setattr(held.kernel.driver_core, "reset_function", fail)
    await held.hold(HoldDriverPolicy.UNBIND)
    await held.reset(method)
    assert held.devices[FIRST].driver is None
    await held.release()


async def test_p3_driver_of_a_function_that_the_tool_had_reset_is_restarted(held):
    await held.hold(HoldDriverPolicy.KEEP)
    held.host.inject(Inject(what=Injection.LINK_FLAP, target=PORT))
    await asyncio.sleep(1)
    await held.reset(ResetMethod.FLR)
    await held.release()

"""A driver that can reset its slot is unbound before pciehp, if the operation unbinds it anyway."""

import asyncio
import random
import signal

import pytest

from holdfast.services.laboratory.simulation.host import SimulatedHost
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.fabric import ClientHeartbeat, HeartbeatReply, Mode, hash_client_key
from holdfast.shared.protocol.records import RecoveryRecord
from holdfast.shared.protocol.requests import (
    Accepted,
    AcceptReply,
    DriverStep,
    Hold,
    HoldDriverPolicy,
    ReleaseHold,
    Reset,
    ResetMethod,
    Vote,
)
from holdfast.shared.runtime import MemoryBus, MemoryServer, Settings
from tests.simulated import simulated
from tests.topologies import card, port

pytestmark = simulated()
PORT, CARD = map(Address.parse, ("00:01.0", "01:00.0"))


class Host:
    """One slot in mode guard. `unbinds` has the card's driver at each unbind of pciehp."""

    def __init__(self, driver):
        server, topology = MemoryServer(), port(1, slot={"number": 1}) + card(1, driver, flr=True)
        rng = random.Random(0)  # noqa: S311
        self.host = SimulatedHost(asyncio.get_running_loop(), topology, server, Settings(hosts=("lab",)), rng)
        self.kernel = self.host.enable_kernel_model(Mode.GUARD)
        self.slot, self.card = self.kernel.slots[PORT], self.kernel.devices.by_address[CARD]
        self.bus, self.unbinds, self.is_pciehp_stuck = MemoryBus(server), [], False
        unbind = self.slot.unbind

        async def record_unbind():
            self.unbinds.append(self.card.driver)
            if not self.is_pciehp_stuck:
                await unbind()

        self.slot.unbind = record_unbind

    async def request(self, name, message):
        reply = await self.bus.request(f"pcie.lab.{name}", message, AcceptReply, timeout_s=5.0)
        assert isinstance(reply, Accepted), reply
        return reply.lease

    async def hold(self, drivers):
        """Return the lease, and whether its client would start the tool."""
        overrides = ("driver-resets",) if drivers == "keep" else ()
        request = Hold(port=PORT, client=hash_client_key("key"), drivers=drivers, overrides=overrides)
        lease = await self.request("hold", request)
        heartbeat = ClientHeartbeat(lease=lease, key="key", timeout_s=300.0)
        await self.bus.request("pcie.lab.fabric.operator.beat", heartbeat, HeartbeatReply, timeout_s=5.0)
        await asyncio.sleep(30)
        record = await self.read_journal()
        assert record.step == "held"
        return lease, Vote.DISCONNECT not in record.get_votes(DriverStep.UNBIND).values()

    async def release(self, lease):
        await self.request("release", ReleaseHold(lease=lease, key="key"))
        await asyncio.sleep(10)

    async def read_journal(self):
        return (await self.bus.get(subjects.recovery_key("lab", PORT))).decode_as(RecoveryRecord)


@pytest.fixture
async def host(request):
    host = Host(getattr(request, "param", "mlx5_core"))
    await host.host.start()
    await asyncio.sleep(2)
    yield host
    asyncio.get_running_loop().begin_shutdown()


@pytest.mark.parametrize(
    ("host", "drivers", "driver_at_unbind"),
    [("mlx5_core", "unbind", None), ("mlx5_core", "keep", "mlx5_core"), ("igb", "unbind", "igb")],
    indirect=["host"],
)
async def test_p1_a_hold_is_masked_before_its_tool_starts(host, drivers, driver_at_unbind):
    driver = host.card.driver
    lease, starts_tool = await host.hold(HoldDriverPolicy(drivers))
    assert (starts_tool, host.slot.is_bound, host.unbinds) == (True, False, [driver_at_unbind])
    await host.release(lease)
    assert (host.slot.is_bound, host.card.driver) == (True, driver)


async def test_p1_no_tool_starts_if_pciehp_stays_bound_after_the_driver_is_gone(host):
    host.is_pciehp_stuck = True
    lease, starts_tool = await host.hold(HoldDriverPolicy.UNBIND)
    assert not starts_tool
    await host.release(lease)
    assert (host.slot.is_bound, host.card.driver) == (True, "mlx5_core")


@pytest.mark.parametrize("service", ["fabric", "coordinator"])
async def test_p1_a_crash_during_the_drivers_unbind_changes_nothing(host, service):
    async with host.card.device_lock:
        holding = asyncio.create_task(host.hold(HoldDriverPolicy.UNBIND))
        await asyncio.sleep(1)
        host.host.processes[service].send_signal(signal.SIGKILL)
        await host.host.processes[service].wait_exited()
        host.host.launch_service(service)
        await asyncio.sleep(2)
    _, starts_tool = await holding
    assert (starts_tool, host.slot.is_bound, host.unbinds) == (True, False, [None])


@pytest.mark.parametrize("method", [ResetMethod.BUS, ResetMethod.KERNEL])
async def test_a_reset_unbinds_the_driver_first(host, method):
    await host.request("reset", Reset(function=CARD, method=method))
    await asyncio.sleep(10)
    assert (host.unbinds, host.slot.is_bound, host.card.driver) == ([None], True, "mlx5_core")
    assert (await host.read_journal()).verdicts[str(CARD)] == "rebound"

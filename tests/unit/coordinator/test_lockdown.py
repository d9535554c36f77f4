"""Under kernel lockdown, resets and holds that would need a write to config space are refused before any lease."""

import asyncio
import random

import msgspec
import pytest

from holdfast.services.console.commands.dry_run import dry_run_hold
from holdfast.services.coordinator.decisions.second_stage import is_bus_reset_safe
from holdfast.services.laboratory.simulation.hardware import HardwareWithKernel
from holdfast.services.laboratory.simulation.host import SimulatedHost
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import HoldOptions, Session
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.fabric import Mode, hash_client_key
from holdfast.shared.protocol.requests import (
    Accepted,
    AcceptReply,
    Hold,
    HoldDriverPolicy,
    PlanReset,
    Reset,
    ResetMethod,
    ResetPlan,
)
from holdfast.shared.runtime import MemoryBus, MemoryServer, Settings
from holdfast.shared.settings.target import BusTarget
from tests.simulated import simulated
from tests.topologies import card, function, port, slot

pytestmark = simulated()
PORT, CARD, SWITCH_PORT = map(Address.parse, ("00:01.0", "01:00.0", "00:02.0"))
SWITCH = (
    port(2, last=4)
    + function("0000:02:00.0", "upstream_port", bus=[3, 4])
    + function("0000:03:00.0", "downstream_port", bus=[4, 4])
    + card(4)
)
REFUSED_HOLDS = pytest.mark.parametrize(
    ("target", "drivers", "advice"),
    [
        (PORT, None, "--drivers unbind"),
        (PORT, HoldDriverPolicy.KEEP, "--drivers unbind"),
        (SWITCH_PORT, HoldDriverPolicy.UNBIND, "hold a port below it"),
    ],
)


@pytest.fixture
async def session(monkeypatch):
    """A client of a host under lockdown."""
    describe = HardwareWithKernel.read_host_info

    async def describe_locked_down(hardware):
        return msgspec.structs.replace(await describe(hardware), locked_down=True)

    monkeypatch.setattr(HardwareWithKernel, "read_host_info", describe_locked_down)
    loop, server = asyncio.get_running_loop(), MemoryServer()
    topology = slot(1, surprise_down_masked=True) + SWITCH
    host = SimulatedHost(loop, topology, server, Settings(hosts=("lab",)), random.Random(0))  # noqa: S311
    host.enable_kernel_model(Mode.PROTECT, protects_drives=True)
    await host.start()
    await asyncio.sleep(5)
    yield Session(MemoryBus(server, {"instance": "test", "hosts": "lab"}), BusTarget("memory", "lab"))
    loop.begin_shutdown()


async def send(session, name, request):
    return await session.bus.request(f"pcie.lab.{name}", request, AcceptReply, timeout_s=5.0)


async def count_leases(session):
    lease_list = await session.leases()
    return len(lease_list.leases) + len(lease_list.retired)


async def dry_run(session, target, drivers):
    options = HoldOptions(drivers=drivers)
    return await dry_run_hold(session, [str(target)], options, as_json=True)


@pytest.mark.parametrize("method", [method for method in ResetMethod if method is not ResetMethod.KERNEL])
async def test_reset_by_a_register_write_is_refused(session, method):
    refused = await send(session, "reset", Reset(function=CARD, method=method))
    assert refused.reason is Reason.POLICY
    assert "--method kernel" in refused.message
    assert await count_leases(session) == 0


@pytest.mark.parametrize("method", [None, ResetMethod.KERNEL])
async def test_reset_is_left_to_the_kernel(session, method):
    plan = await session.call("plan", PlanReset(function=CARD, method=method), ResetPlan)
    assert plan.method is ResetMethod.KERNEL


async def test_second_stage_does_without_a_bus_reset(session):
    topology = await session.topology()
    assert not is_bus_reset_safe(PORT, topology, (CARD,))
    assert is_bus_reset_safe(PORT, msgspec.structs.replace(topology, locked_down=False), (CARD,))


@REFUSED_HOLDS
async def test_hold_that_could_not_be_restored_is_refused_as_its_dry_run_predicts(session, target, drivers, advice):
    refused = await send(session, "hold", Hold(port=target, client=hash_client_key("key"), drivers=drivers))
    assert refused.reason is Reason.POLICY
    assert advice in refused.message
    with pytest.raises(Failure, match=advice):
        await dry_run(session, target, drivers)
    assert await count_leases(session) == 0


async def test_hold_that_unbinds_the_drivers_is_accepted_as_its_dry_run_predicts(session):
    assert await dry_run(session, PORT, HoldDriverPolicy.UNBIND) is ExitCode.OK
    hold = Hold(port=PORT, client=hash_client_key("key"), drivers=HoldDriverPolicy.UNBIND)
    assert isinstance(await send(session, "hold", hold), Accepted)

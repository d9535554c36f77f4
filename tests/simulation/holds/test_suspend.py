"""A suspend of the host does not keep the tool of a hold frozen."""

import asyncio

import pytest

from holdfast.services.laboratory.simulation.kernel.devices import wait_until
from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.topologies import card, port

from .host import start_host
from .shapes import Shape

pytestmark = simulated()
PORT, CARD = "0000:00:01.0", "0000:01:00.0"


@pytest.mark.parametrize("slot", [{"slot": {"number": 1}}, {}], ids=["in a slot", "soldered"])
async def test_suspend_is_refused_at_once_under_a_hold(monkeypatch, slot):
    preparations, answers = [], []

    async def watch_suspends(_kernel, preparing):
        preparations.append(preparing)

    async def suspend():
        async with preparations[-1]() as may_sleep:
            answers.append(may_sleep)

    async def tool():
        await asyncio.wait_for(suspend(), 0.1)

    monkeypatch.setattr(SimulatedKernel, "watch_suspends", watch_suspends)
    async with start_host(Shape(port(1, dpc=True, **slot) + card(1), PORT, CARD), Mode.PROTECT) as host:
        await host.hold([CARD, "--drivers", "keep"], tool)
        await suspend()
    assert answers == [False, True]


async def test_suspend_waits_for_a_reset_in_a_slot_that_stays_with_pciehp(monkeypatch):
    preparations = []

    async def watch_suspends(_kernel, preparing):
        preparations.append(preparing)

    monkeypatch.setattr(SimulatedKernel, "watch_suspends", watch_suspends)
    async with start_host(Shape(port(1, dpc=True, slot={"number": 1}) + card(1), PORT, CARD), Mode.PROTECT) as host:
        reset = asyncio.create_task(host.run("reset", CARD, "--yes", "--method", "bus"))
        assert await wait_until(host.host.leased_ports, 10)
        async with preparations[-1]() as may_sleep:
            assert (may_sleep, host.kernel.has_pciehp(Address.parse(PORT))) == (True, True)
        await reset

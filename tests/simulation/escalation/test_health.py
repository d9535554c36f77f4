"""The health during an escalation, read without a pause and without any earlier reading."""

import asyncio

import pytest

from holdfast.services.console.commands.power import _set_power
from holdfast.shared.client import read_device_problems
from holdfast.shared.health import Health
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, MODES, start_rig

pytestmark = simulated()


async def is_failed(rig):
    return any(finding.health is Health.FAILED for finding in await read_device_problems(rig.connect()))


async def sample_escalation(rig):
    escalation, samples = asyncio.create_task(rig.connect().reset(CARD, escalate=True)), []
    while not escalation.done():
        await asyncio.sleep(0.3)
        samples.append(await is_failed(rig))
    await escalation
    return samples


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("reason", ["driver", "all_ones"])
async def test_an_incurable_drive_is_failed_throughout_and_after_its_pull_until_it_is_replaced(mode, reason):
    async with start_rig("power", mode, HOLDFAST_READY_S="5") as rig:
        rig.inject("hang", reason=reason, until="never")
        assert all(await sample_escalation(rig))
        rig.inject("remove", rig.seat.port)
        await asyncio.sleep(10)
        assert await is_failed(rig)
        rig.inject("insert", rig.seat.port, card={"0": {"serial": 77}})
        await asyncio.sleep(15)
        assert not await is_failed(rig)


@pytest.mark.parametrize("mode", MODES)
async def test_a_working_drive_is_never_failed(mode):
    async with start_rig("power", mode) as rig:
        assert not any(await sample_escalation(rig))


@pytest.mark.parametrize("mode", [Mode.OWN, Mode.PROTECT])
@pytest.mark.parametrize("is_pulled_first", [True, False])
async def test_switching_its_slot_off_ends_the_failure_of_a_drive(mode, is_pulled_first):
    async with start_rig("power", mode) as rig:
        await rig.hang("driver", "never")
        assert await is_failed(rig)
        for pulls in (is_pulled_first, not is_pulled_first):
            if pulls:
                rig.inject("remove", rig.seat.port)
            else:
                await _set_power(rig.connect(), "off", rig.seat.port, (), as_json=False)
            await asyncio.sleep(5)
        assert await rig.list_problems() == []

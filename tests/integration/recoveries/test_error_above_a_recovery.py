"""An error at a switch concerns all cards below it, even while one of them is being recovered."""

import asyncio

import pytest

from holdfast.shared.client import HostClient
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.protocol.events import EventType
from holdfast.shared.settings.target import BusTarget
from tests.integration.bench import Bench, SimulatedTestStack
from tests.simulated import simulated

pytestmark = simulated()


@pytest.mark.parametrize("severity", ["nonfatal", "fatal"])
@pytest.mark.parametrize("delay_s", [0.001, 0.05])
async def test_an_error_does_not_join_a_recovery_below_its_port(severity, delay_s):
    stack = SimulatedTestStack(asyncio.get_running_loop(), (DATA_DIRECTORY / "lab.toml").read_text())
    async with Bench(stack) as bench:
        host = HostClient(bench.bus, BusTarget("memory", "lab", 300.0))
        await host.inject("dpc", "02:00.0")
        await asyncio.sleep(delay_s)
        outcome = await host.inject("error", "01:00.0", name="CmpltTO", severity=severity, wait=True)
        assert (outcome.verdicts.get("0000:03:00.0"), outcome.verdicts.get("0000:04:00.0")) == ("kept", "kept")
        assert {str(event.port) for event in bench.events(EventType.RECOVERY_JOINED)} <= {"0000:00:01.0"}

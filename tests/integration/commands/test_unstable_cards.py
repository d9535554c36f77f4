"""A card that keeps failing is degraded in every command, and one that does not raises no alarm."""

import asyncio
import json

import pytest

from holdfast.shared.examples import DATA_DIRECTORY
from tests.integration.cli import Cli
from tests.integration.hold_client import HeldPort
from tests.simulated import simulated

pytestmark = simulated()

NIC, DRIVE, OTHER_DRIVE = "0000:3b:00.0", "0000:03:00.0", "0000:04:00.0"
SETTLE_S = 5.0
HOUR_S = 3600.0


@pytest.fixture
def start_lab(start_stack):
    async def start(**environment):
        text = (DATA_DIRECTORY / "lab.toml").read_text()
        return await start_stack(text, environment={"HOLDFAST_RECONCILE_S": "600", **environment})

    return start


@pytest.fixture
async def lab(start_lab):
    return await start_lab()


async def run(bench, *arguments, times=1):
    for _ in range(times):
        code, out, err = await Cli(bench).run(*arguments)
        assert code == 0, out + err
        await asyncio.sleep(SETTLE_S)


async def fail(bench, function=DRIVE, times=3):
    await run(bench, "inject", "error", function, "--name", "MalfTLP", times=times)


async def problems(bench):
    return [problem["reason"] for problem in (await Cli(bench).json("status"))["problems"]]


async def test_every_command_gives_the_count_the_period_and_the_slot(lab):
    await fail(lab, times=2)
    assert await problems(lab) == []
    await fail(lab, times=6)
    for command in ("status", "doctor", "audit", "hosts"):
        _, out, _ = await Cli(lab).run(command)
        assert "unstable: the card in slot 1 has recovered from 8 containments in the last 1 h" in out, command
    assert json.loads((await Cli(lab).run("hosts", "--json"))[1])["health"] == "degraded"


async def test_each_outage_counts_once_whatever_its_kind(lab):
    await fail(lab, "0000:7f:00.0")
    await run(lab, "inject", "link_flap", "slot:2", times=3)
    await run(lab, "inject", "dpc", "slot:41", times=2)
    await run(lab, "inject", "link_flap", "slot:42", times=2)
    assert [reason.partition("; ")[0] for reason in await problems(lab)] == [
        "0000:7f:00.0: unstable: the device has recovered from 3 fatal errors in the last 1 h",
        f"{OTHER_DRIVE}: unstable: the card in slot 2 has recovered from 3 containments in the last 1 h",
    ]


async def test_it_outlasts_restarts_a_hold_and_a_power_cycle_and_ends_with_time(start_lab):
    lab = await start_lab(HOLDFAST_UNSTABLE_S="300", HOLDFAST_UNSTABLE_OUTAGES="2")
    await fail(lab, times=2)
    for service in ("fabric", "coordinator", "hotplug", "dpc", "aer"):
        await lab.restart(service)
    await run(lab, "power", "off", "slot:1", "--yes")
    assert await problems(lab) == []
    await run(lab, "power", "on", "slot:1")
    hold = await HeldPort.take(lab, "0000:02:00.0")
    (reason,) = await problems(lab)
    await hold.release()
    assert "2 containments in the last 5 min" in reason
    await asyncio.sleep(300)
    assert await problems(lab) == []


async def test_new_card_starts_at_zero(lab):
    await fail(lab)
    await run(lab, "inject", "swap", "slot:1", "--card", "0.serial=77")
    await fail(lab, times=2)
    assert await problems(lab) == []
    await fail(lab, times=1)
    assert "from 3 containments" in (await problems(lab))[0]


async def test_requested_operations_and_reseating_raise_no_alarm(lab):
    await run(lab, "reset", NIC, "--method", "bus", "--yes", times=3)
    for _ in range(3):
        await run(lab, "power", "off", "slot:1", "--yes")
        await run(lab, "power", "on", "slot:1")
        await run(lab, "inject", "remove", "slot:2")
        await asyncio.sleep(15)
        await run(lab, "inject", "insert", "slot:2")
        hold = await HeldPort.take(lab, "0000:02:02.0")
        await lab.inject("link_flap", "0000:02:02.0")
        await asyncio.sleep(1)
        await hold.release()
    await asyncio.sleep(SETTLE_S)
    assert await problems(lab) == []


async def test_rate_of_correctable_errors(lab):
    """The link has 8 GT/s x8, which allows 4 errors per minute, and both functions report each of them."""
    for function in (NIC, "0000:3b:00.1"):
        await run(lab, "inject", "error", function, "--name", "RxErr", "--count", "40", "--for", "4s")
        await asyncio.sleep(SETTLE_S)
    assert await problems(lab) == []
    await run(lab, "inject", "error", NIC, "--name", "BadTLP")
    await asyncio.sleep(SETTLE_S)
    assert "the card in slot 41 had 41 correctable errors in the last 10 min" in (await problems(lab))[0]
    await asyncio.sleep(600)
    assert await problems(lab) == []


async def test_recovery_that_has_failed_for_one_function_is_not_called_recovered(lab):
    await run(lab, "inject", "driver", NIC, "--driver", "slot_reset=disconnect")
    await run(lab, "inject", "dpc", "slot:41", times=3)
    assert "unstable" not in (await Cli(lab).run("audit"))[1]

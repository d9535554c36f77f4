"""What a new user reads on the simulator of `holdfast up` leads to the right next step."""

import asyncio
from pathlib import Path

import pytest

from holdfast.shared.failures import ExitCode
from holdfast.shared.protocol.events import EventType
from tests.integration.cli import Cli
from tests.simulated import SIMULATED

pytestmark = pytest.mark.asyncio(loop_factories=[SIMULATED])

LAB = (Path(__file__).parents[3] / "shared/examples/lab.toml").read_text()
BAY, DRIVE = "0000:02:02.0", "0000:05:00.0"  # the bay is a port of a switch
NIC = "0000:3b:00.0"
SETTLE_S = 30.0


@pytest.fixture
async def lab(start_stack):
    return await start_stack(LAB)


async def output(lab, *arguments):
    _, out, err = await Cli(lab).run(*arguments)
    return out + err


async def test_logs_of_a_pulled_drive_call_no_device_kept(lab):
    await lab.inject("remove", BAY)
    await asyncio.sleep(SETTLE_S)
    assert BAY in {str(event.data["function"]) for event in lab.events(EventType.DEVICE_KEPT)}
    text = await output(lab, "logs", DRIVE)
    assert "not removed" not in text
    assert text.rstrip().endswith(f"Result: {DRIVE} removed")


@pytest.mark.parametrize("command", ["doctor", "status"])
async def test_a_card_that_waits_for_a_stopped_coordinator_needs_that_service_first(lab, command):
    lab.kill("coordinator")
    await lab.inject("dpc", BAY)
    await asyncio.sleep(SETTLE_S)
    (line,) = (line for line in (await output(lab, command)).splitlines() if f"{DRIVE}: " in line)
    assert "DPC" in line
    assert line.index("start any service") < line.index("holdfast reset")
    assert "audit" not in line
    await lab.restart("coordinator")
    await asyncio.sleep(SETTLE_S)
    assert (await Cli(lab).run("doctor"))[0] == 0


async def test_doctor_leaves_the_remedy_for_repeated_errors_to_their_diagnosis(lab):
    for _ in range(4):
        await lab.inject("error", NIC, names=["MalfTLP"])
        await asyncio.sleep(SETTLE_S)
    (line,) = (line for line in (await output(lab, "doctor")).splitlines() if "unstable:" in line)
    assert "--explain" in line
    assert "replace" not in line


@pytest.mark.parametrize("command", ["logs", "timeline", "history", "status", "reset --yes", "power off --yes"])
@pytest.mark.parametrize(("service", "unit"), [("fabric", "holdfast@fabric"), ("nats", "holdfast-nats")])
async def test_a_service_in_the_place_of_a_device_gets_one_line_that_names_its_log(lab, command, service, unit):
    code, _, err = await Cli(lab).run(*command.split(), service)
    (line,) = err.splitlines()
    assert code == ExitCode.ABSENT
    assert f"`journalctl -u {unit}` or `docker-compose logs {service}`" in line

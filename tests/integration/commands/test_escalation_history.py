"""`history` shows an escalation as one operation, and claims only what its events show."""

import asyncio
import json
import re

import pytest

from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.history import operations
from holdfast.shared.history.lease_summaries import RecentActivity
from holdfast.shared.protocol.events import EventType
from tests.integration.cli import Cli
from tests.simulated import simulated

pytestmark = simulated()

POWERED, UNPOWERED = "0000:03:00.0", "0000:04:00.0"  # in slots with and without a power controller


@pytest.fixture
async def lab(start_stack):
    return await start_stack((DATA_DIRECTORY / "lab.toml").read_text())


async def run(lab, *arguments, expected=0):
    code, out, err = await Cli(lab).run(*arguments)
    assert code == expected, out + err
    await asyncio.sleep(15)
    return out


async def read_rows(lab, *arguments):
    """Return the device, the event, the outcome without its duration, and the requester of each row."""
    lines = (await run(lab, "history", *arguments)).splitlines()[1:]
    return [tuple(re.split("  +", re.sub(r"((?<=failed) \(.*\))? after [\d.]+ s", "", line))[2:6]) for line in lines]


@pytest.mark.parametrize(
    ("device", "reason", "until", "steps", "outcome"),
    [
        (POWERED, "driver", "enumeration", "bus reset, enumeration", "device kept, driver rebound"),
        (POWERED, "driver", "never", "bus reset, enumeration, slot power", "escalation failed"),
        (POWERED, "all_ones", "slot_power", "bus reset", "device added"),  # hotplug cuts the power of a failed card
        (POWERED, "link_down", "never", "slot power", "escalation failed"),
        (UNPOWERED, "link_down", "bus_reset", "bus reset", "device added"),
        (UNPOWERED, "link_down", "never", "bus reset", "escalation failed"),
        (UNPOWERED, "all_ones", "never", "bus reset, enumeration", "escalation failed"),
    ],
)
async def test_escalation_is_one_row(lab, device, reason, until, steps, outcome):
    await run(lab, "inject", "hang", device, "--reason", reason, "--until", until)
    before = await read_rows(lab)
    await run(lab, "reset", device, "--escalate", "--yes", expected=7 if until == "never" else 0)
    row = (device, f"escalation ({steps})", outcome, "a client without a key")
    assert await read_rows(lab) == await read_rows(lab, device) == [*before, row]
    assert await read_rows(lab, "--limit", "1") == [row]
    stored = map(json.loads, (await run(lab, "history", "--json")).splitlines())
    starts = [event["data"] for event in stored if event["what"] == EventType.RECOVERY_STARTED]
    assert ", ".join(start["step"].replace("_", " ") for start in starts) == steps
    (escalation,) = {start["escalation"] for start in starts}
    assert f"{steps.rpartition(', ')[2]}, a step of escalation {escalation}" in await run(lab, "logs", device)


async def test_reset_of_a_lost_card_is_no_success_without_the_card(lab):
    await run(lab, "inject", "hang", UNPOWERED, "--reason", "link_down", "--until", "never")
    since = lab.mark()
    await run(lab, "reset", UNPOWERED, "--yes", expected=7)
    assert (await read_rows(lab))[-1][:3] == (UNPOWERED, "reset (bus reset)", "no device was added")
    activity = RecentActivity()
    for event in (event for what in EventType for event in lab.events(what, since=since)):
        activity.add_event(event)
    assert [item.succeeded for item in activity.summarize().values() if item.cause == "user_reset"] == [None]


@pytest.mark.parametrize(("pause_s", "by_request"), [(120, False), (0, True)])
async def test_later_return_of_the_card_is_not_its_result(lab, pause_s, by_request):
    await run(lab, "inject", "link_down", POWERED)
    await run(lab, "reset", POWERED, "--escalate", "--yes", expected=7)
    await asyncio.sleep(pause_s)
    if by_request:
        await run(lab, "power", "off", "slot:1", "--yes")
        await run(lab, "inject", "link_up", "slot:1")
        await run(lab, "power", "on", "slot:1")
    else:
        await run(lab, "inject", "link_up", "slot:1")
        await run(lab, "inject", "swap", "slot:1")
    rows = await read_rows(lab)
    assert [row[2] for row in rows if row[1].startswith("escalation")] == ["escalation failed"]
    assert rows[-1][2] == "device added"


async def test_removal_after_a_cure_has_its_own_row(lab):
    await run(lab, "reset", POWERED, "--escalate", "--yes")
    await run(lab, "inject", "remove", "slot:1")
    assert [row[2] for row in await read_rows(lab) if "DPC" not in row[1]] == ["device kept", "device removed"]


async def test_escalation_stays_one_row_across_batches_and_pauses(lab, monkeypatch):
    await run(lab, "inject", "hang", UNPOWERED, "--reason", "all_ones", "--until", "never")
    await run(lab, "reset", UNPOWERED, "--escalate", "--yes", expected=7)
    await asyncio.sleep(300)
    await run(lab, "reset", POWERED, "--escalate", "--yes")
    rows = await read_rows(lab)
    assert [row[0] for row in rows if row[1].startswith("escalation")] == [UNPOWERED, POWERED]
    monkeypatch.setattr(operations, "_MAX_BATCH_EVENTS", 10)
    monkeypatch.setattr(operations, "_QUIET_GAP", operations.timedelta(seconds=2))
    assert await read_rows(lab) == rows

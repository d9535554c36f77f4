"""What an operator pastes and reads: remedies, the replacement of a quarantined card, and the history."""

import asyncio
import json
import re
import shlex

import pytest

from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.protocol.events import EventType
from tests.integration.cli import Cli
from tests.simulated import simulated

pytestmark = simulated()

NIC, SINGLE_FUNCTION = "0000:3b:00.0", "0000:5e:00.0"
SETTLE_S = 3.0


@pytest.fixture
async def lab(start_stack):
    return await start_stack((DATA_DIRECTORY / "lab.toml").read_text())


async def run(bench, *arguments, expected=0):
    code, out, err = await Cli(bench).run(*arguments)
    assert code == expected, out + err
    await asyncio.sleep(SETTLE_S)
    return out + err


async def quarantine(bench, slot):
    since = bench.mark()
    await run(bench, "inject", "unstable_link", slot, "--count", "0")
    await run(bench, "inject", "dpc", slot)
    await asyncio.sleep(15)
    assert bench.events(EventType.QUARANTINE_ENTERED, since=since)


async def test_remedies_and_results_name_the_host_if_the_shell_addresses_another(lab, monkeypatch):
    await run(lab, "inject", "driver", NIC, "--driver", "slot_reset=disconnect")
    await run(lab, "inject", "dpc", "slot:41")
    await quarantine(lab, "slot:1")
    monkeypatch.setenv("HOLDFAST_HOST", "node1")
    for command, code in (
        ("doctor", 7),
        ("doctor --json", 7),
        ("status", 0),
        ("audit", 7),
        ("reset 03:00.0 -y", 3),
    ):
        text = await run(lab, *command.split(), "--host", "lab", expected=code)
        remedies = re.findall(r"holdfast (?:reset|power|quarantine|history)[^`;\n]*", text)
        assert remedies, command
        assert [remedy for remedy in remedies if " --host lab" not in remedy] == [], command
    assert "0000:04:00.0 kept on host lab" in await run(lab, "reset", "04:00.0", "--yes", "--host", "lab")


@pytest.mark.parametrize("slot", ["slot:1", "slot:2", "slot:41"], ids=["power controller", "none", "root port"])
@pytest.mark.parametrize("is_swapped", [True, False], ids=["swapped", "pulled and inserted"])
async def test_advice_for_a_quarantine_replaces_the_card(lab, slot, is_swapped):
    await quarantine(lab, slot)
    off, on = re.findall(r"`holdfast (power [^`]*)`", await run(lab, "status"))
    since = lab.mark()
    assert ("no power controller" in await run(lab, *shlex.split(off), "--yes")) == (slot != "slot:1")
    assert "no device" not in await run(lab, "status", slot)
    assert lab.events(EventType.DEVICE_REMOVED, since=since)
    assert not lab.events(EventType.LINK_UP, since=since)  # the failed card is not tried again
    await lab.restart("hotplug")
    if not is_swapped:
        await run(lab, "inject", "remove", slot)
    await run(lab, "inject", "swap" if is_swapped else "insert", slot, "--card", "0.serial=77")
    await run(lab, *shlex.split(on))
    status = await Cli(lab).json("status", slot)
    assert (status["health"], status["ports"][-1]["state"]) == ("healthy", "on")
    assert status["ports"][-1]["devices"][0]["identity"]["serial"] == 77


async def test_released_slot_that_was_powered_off_is_healthy_without_a_card(lab):
    await quarantine(lab, "slot:1")
    await run(lab, "power", "off", "slot:1", "--yes")
    await run(lab, "quarantine", "release", "slot:1", "--yes")
    status = await Cli(lab).json("status", "slot:1")
    assert (status["health"], status["ports"][-1]["state"]) == ("healthy", "off")


async def test_driver_that_disconnects_gets_no_slot_reset_and_its_log_ends_with_the_failure(lab):
    await run(lab, "inject", "driver", SINGLE_FUNCTION, "--driver", "error_detected=disconnect")
    await run(lab, "inject", "error", SINGLE_FUNCTION, "--name", "MalfTLP")
    assert [event.data["step"] for event in lab.events(EventType.RECOVERY_VOTE)] == ["error_detected", "perm_failure"]
    assert lab.events(EventType.RECOVERY_CLOSED)[-1].data["verdicts"][SINGLE_FUNCTION] == "failed"
    *_, last_event, result = (await run(lab, "logs")).splitlines()
    assert last_event.endswith("its driver has failed")
    assert result == f"Result: {SINGLE_FUNCTION} failed"


async def test_driver_that_disconnects_recovers_if_its_sibling_asks_for_a_reset(lab):
    await run(lab, "inject", "driver", NIC, "--driver", "error_detected=disconnect")
    await run(lab, "inject", "dpc", "slot:41")
    assert lab.events(EventType.RECOVERY_CLOSED)[-1].data["verdicts"][NIC] == "kept"
    assert "Result:" not in await run(lab, "logs")


async def test_history_has_one_row_for_each_operation(lab):
    await run(lab, "inject", "error", NIC, "--name", "MalfTLP")
    await run(lab, "reset", "04:00.0", "--yes")
    await run(lab, "inject", "error", NIC, "--name", "RxErr", "--count", "30", "--for", "2s")
    await asyncio.sleep(120)
    await run(lab, "power", "off", "slot:1", "--yes")
    await quarantine(lab, "slot:2")
    await run(lab, "inject", "unstable_link", "slot:2", "--count", "1")
    await Cli(lab).run("quarantine", "release", "slot:2", "--yes")
    heading, *rows = [re.split("  +", line) for line in (await run(lab, "history")).splitlines()]
    assert heading == ["TIME", "PORT", "DEVICE", "EVENT", "OUTCOME", "BY", "LEASE"]
    assert [
        (device, event, outcome.partition(" after")[0], by) for _, _, device, event, outcome, by, _ in rows[:5]
    ] == [
        (NIC, "DPC recovery (MalfTLP)", "device kept", "coordinator"),
        ("0000:04:00.0", "reset", "device kept", "a client without a key"),
        (NIC, "correctable: RxErr (30 times)", "corrected by hardware", "-"),
        ("0000:03:00.0", "powered off by request", "device removed", "a client without a key"),
        ("0000:04:00.0", "DPC recovery", "port quarantined", "coordinator"),
    ]
    assert rows[-1][3] == "release from quarantine"
    assert re.fullmatch(r"\w+-\d+", rows[-1][5])
    last = (await run(lab, "history", "--limit", "2")).splitlines()[1:]
    assert [re.split("  +", line) for line in last] == rows[-2:]


async def test_commands_agree_about_a_lost_card_that_is_powered_off_and_on(lab):
    async def read_states():
        hosts = json.loads((await Cli(lab).run("hosts", "--json"))[1])
        return (await Cli(lab).json("status"))["health"], hosts["health"]

    await run(lab, "inject", "link_down", "slot:1")
    await asyncio.sleep(15)
    assert await read_states() == ("failed", "failed")
    await run(lab, "power", "off", "slot:1", "--yes")
    assert await read_states() == ("healthy", "healthy")
    assert " --escalate`" in await run(lab, "power", "on", "slot:1", expected=7)
    assert await read_states() == ("failed", "failed")
    await run(lab, "power", "off", "slot:1", "--yes")
    await run(lab, "inject", "link_up", "slot:1")
    await run(lab, "power", "on", "slot:1")
    assert await read_states() == ("healthy", "healthy")


async def test_history_and_log_of_a_lost_card_are_found_by_its_address(lab):
    async def read_rows():
        return [re.split("  +", line)[1:6] for line in (await run(lab, "history", "05:00.0")).splitlines()[1:]]

    await run(lab, "inject", "link_down", "slot:3")
    await asyncio.sleep(15)
    recovery, removal, *_ = await read_rows()
    assert recovery[:3] == ["0000:02:02.0", "0000:05:00.0", "DPC recovery (SDES)"]
    assert removal[3].startswith("device removed")
    assert (await run(lab, "logs", "05:00.0")).splitlines()[-1] == "Result: 0000:05:00.0 failed"
    await run(lab, "power", "off", "slot:3", "--yes")
    assert (await read_rows())[-1][2:] == ["powered off by request", "slot off", "a client without a key"]
    assert (await Cli(lab).json("status"))["health"] == "healthy"  # no register shows that this slot is off


async def test_history_of_a_device_has_the_recoveries_further_up_but_not_those_of_its_neighbours(lab):
    await run(lab, "inject", "dpc", "slot:1")
    await run(lab, "inject", "error", "00:01.0", "--name", "RxErr")
    await run(lab, "inject", "dpc", "00:01.0")
    await run(lab, "power", "off", "slot:3", "--yes")
    for options in ((), ("--limit", "1")):
        (row,) = (await run(lab, "history", "04:00.0", *options)).splitlines()[1:]
        _, port, _, event, outcome, by, _ = re.split("  +", row)
        assert (port, event, outcome[:11], by) == ("0000:00:01.0", "DPC recovery", "device kept", "coordinator")


@pytest.mark.parametrize(
    ("reason", "until"), [("driver", "enumeration"), ("all_ones", "bus_reset"), ("link_down", "bus_reset")]
)
async def test_pasted_remedy_brings_a_dead_or_lost_card_back(lab, reason, until):
    await run(lab, "inject", "hang", "slot:2", "--reason", reason, "--until", until)
    await asyncio.sleep(15)
    remedies = set()
    for command in ("doctor", "status", "audit"):
        _, text, _ = await Cli(lab).run(command, "--json")
        remedy = re.search("`holdfast (reset [^`]* --escalate)`", text)
        assert remedy, (command, text)
        remedies.add(remedy[1].replace(" --host lab", ""))
    (remedy,) = remedies
    await run(lab, *shlex.split(remedy), "--yes")
    assert (await Cli(lab).json("status"))["health"] == "healthy"

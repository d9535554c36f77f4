"""The options of `hold`, and the commands that inspect or break a hold from another terminal."""

import asyncio
import json
import os
import shlex
import signal
import sys
from pathlib import Path

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.pcie.registers import (
    BRIDGE_CONTROL,
    COMMAND,
    DEVICE_CONTROL,
    BridgeControl,
    Command,
    DeviceControl,
)
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench, stack_fixture
from tests.integration.cli import Cli, exists, wait_for_command
from tests.integration.invariants import (
    assert_invariants,
    assert_kept,
    opened_leases,
    wait_for_single_lease,
    wait_quiet,
)
from tests.simulated import on_processes
from tests.topologies import slot

pytestmark = on_processes("module")

HOLDFAST = f"{shlex.quote(sys.executable)} -m services.console"
PORT, CARD = "0000:00:01.0", "0000:01:00.0"
OTHER, OTHER_CARD = "0000:00:02.0", "0000:02:00.0"

# A restarted fabric must be back within the heartbeat timeout, however busy the machine is.
bench = stack_fixture(slot(1) + slot(2), allowed_s=30)


async def start_hold(bench: Bench, directory: Path, *options: str, port: str = PORT) -> asyncio.subprocess.Process:
    """Start a hold whose command runs until the file `finish` exists."""
    script = f"touch {directory}/started; while [ ! -e {directory}/finish ]; do sleep 0.02; done"
    process = await Cli(bench).start("hold", port, *options, "--", "sh", "-c", script)
    await bench.eventually(lambda: exists(directory / "started"), "the command runs")
    return process


async def test_lease_show_accepts_partial_id_hides_token_and_shows_outcomes(bench: Bench, tmp_path: Path) -> None:
    async with assert_kept(bench, PORT, resets=False):
        process = await start_hold(bench, tmp_path)
        (lease,) = (await bench.leases()).leases
        part = lease.id[-10:]
        code, out, err = await Cli(bench).run("lease", "show", part)
        assert code == ExitCode.OK, err
        for fragment in (lease.id, PORT, "reset", "hold", "redacted", "PDCE DLLSCE", CARD):
            assert fragment in out
        shown = await Cli(bench).json("lease", "show", lease.id)
        assert (shown["id"], shown["token"], shown["reach"]) == (lease.id, 0, "reset")
        (tmp_path / "finish").touch()
        assert (await wait_for_command(process))[0] == 0
    await bench.wait_event(EventType.RECOVERY_CLOSED, PORT, lease=lease.id)  # it has the verdicts
    code, out, err = await Cli(bench).run("lease", "show", part)
    assert (code, "is closed" in err) == (ExitCode.OK, True)
    assert CARD in out
    assert "kept" in out
    shown = await Cli(bench).json("lease", "show", lease.id)
    assert {item["function"]: item["result"] for item in shown["outcomes"]}[CARD] == "recovered"


async def run_on_terminal(bench: Bench, answer: str, *arguments: str) -> tuple[int, str, str]:
    """Run a command whose stdin is a terminal, on which `answer` is typed."""
    master, terminal = os.openpty()
    try:
        os.write(master, answer.encode())
        return await wait_for_command(await Cli(bench).start(*arguments, stdin=terminal))
    finally:
        os.close(master)
        os.close(terminal)


async def test_lease_break_prompt_names_holder_and_no_changes_nothing(bench: Bench, tmp_path: Path) -> None:
    async with assert_kept(bench, PORT, resets=False):
        process = await start_hold(bench, tmp_path)
        (lease,) = (await bench.leases()).leases
        for answer in ("n\n", "\x04"):  # the latter is the end of input
            code, out, err = await run_on_terminal(bench, answer, "lease", "break", lease.id[-10:], "--json")
            assert (code, out) == (ExitCode.USAGE, ""), err  # the prompt must not go to the JSON output
            assert f"Break {lease.id} on {PORT} (hold, held by {lease.holder}), and kill its command?" in err
            assert "nothing was changed" in err
        assert [item.id for item in (await bench.leases()).leases] == [lease.id]
        code, _, err = await run_on_terminal(bench, "y\n", "lease", "break", lease.id)
        assert code == ExitCode.OK, err
        assert (await wait_for_command(process))[0] == ExitCode.HELD


async def test_p2_p7_broken_hold_kills_command_and_unmasks_port(bench: Bench, tmp_path: Path) -> None:
    async with assert_kept(bench, PORT, resets=False):
        process = await start_hold(bench, tmp_path, "--after", f"touch {tmp_path}/after")
        (lease,) = (await bench.leases()).leases
        code, _, err = await Cli(bench).run("lease", "break", lease.id, "--yes")
        assert code == ExitCode.OK, err
        assert f"{CARD} kept" in err
        code, _, err = await wait_for_command(process)
        assert code == ExitCode.HELD
        assert "--after was not run" in " ".join(err.split())
    assert not (tmp_path / "after").exists()


@pytest.mark.parametrize("service", ["nats", "fabric"])
async def test_p7_command_continues_while_nats_or_fabric_restarts(bench: Bench, tmp_path: Path, service: str) -> None:
    async with assert_kept(bench, PORT, resets=False):
        process = await start_hold(bench, tmp_path)
        bench.kill(service)
        await bench.restart(service)
        silences = [0.0]

        async def has_new_heartbeat() -> bool | None:
            (lease,) = (await bench.leases()).leases
            silences.append(lease.client_heartbeat_age_s or 0.0)
            return silences[-1] < silences[-2] or None

        await bench.eventually(has_new_heartbeat, "the fabric hears the command's client again")
        (tmp_path / "finish").touch()
        code, _, err = await wait_for_command(process)
        assert code == ExitCode.OK, err


async def test_nested_hold_reuses_the_lease(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=False):
        inner = f"{HOLDFAST} hold {PORT} -- sh -c 'exit 6'"
        code, _, err = await Cli(bench).run("hold", PORT, "--", "sh", "-c", inner)
        assert code == 6, err
        await wait_for_single_lease(bench, since, PORT)


async def test_p4_accept_revision_keeps_device_that_is_otherwise_replaced(
    bench: Bench,
) -> None:
    before, since = (await bench.registry())[CARD], bench.mark()

    async def reload(revision: int, *options: str) -> int:
        swap = f"{HOLDFAST} inject swap {PORT} --card 0.revision={revision}"
        code, _, err = await Cli(bench).run("hold", PORT, *options, "--", "sh", "-c", swap)
        await wait_quiet(bench, PORT)
        assert code in {ExitCode.OK, ExitCode.REPLACED}, err
        return code

    async with assert_invariants(bench):
        assert await reload(2, "--accept", "revision") == ExitCode.OK
        assert (await bench.registry())[CARD].generation == before.generation
        assert await reload(3) == ExitCode.REPLACED

        async def is_registered_again() -> bool | None:
            was_added = any(event.what is EventType.DEVICE_ADDED for event in bench.events(since=since))
            return (was_added and (await bench.registry())[CARD].generation == before.generation + 1) or None

        await bench.eventually(is_registered_again, "the other card is registered")
        await wait_quiet(bench, PORT)


async def test_p2_error_reporting_is_disabled_only_during_the_hold(bench: Bench, tmp_path: Path) -> None:
    caps = next(item.capabilities for item in await bench.topology() if str(item.address) == PORT)
    reporting = DeviceControl.FATAL_REPORTING | DeviceControl.NONFATAL_REPORTING

    async def read_reporting_enables() -> tuple[bool, bool, bool]:
        command = await bench.read(PORT, COMMAND)
        control = await bench.read(PORT, DEVICE_CONTROL, caps.express)
        bridge = await bench.read(PORT, BRIDGE_CONTROL)
        assert command is not None
        assert control is not None
        assert bridge is not None
        return bool(command & Command.SERR), bool(control & reporting), bool(bridge & BridgeControl.SERR)

    async with assert_kept(bench, PORT, resets=False):
        assert await read_reporting_enables() == (True, True, True)
        process = await start_hold(bench, tmp_path, "--disable-error-reporting")
        assert await read_reporting_enables() == (False, False, False)
        _, out, _ = await Cli(bench).run("lease", "show", (await bench.leases()).leases[0].id)
        assert "SERR# (Command)" in out
        assert (await Cli(bench).run("audit"))[0] == ExitCode.OK
        (tmp_path / "finish").touch()
        assert (await wait_for_command(process))[0] == 0
        assert await read_reporting_enables() == (True, True, True)


async def test_p2_command_exceeding_max_is_killed_and_after_still_runs(bench: Bench, tmp_path: Path) -> None:
    async with assert_kept(bench, PORT, resets=False):
        code, _, err = await Cli(bench).run(
            "hold", PORT, "--max", "0.5", "--before", f"touch {tmp_path}/before", "--after", f"touch {tmp_path}/after",
            "--", "sleep", "600",
        )  # fmt: skip
        assert code == ExitCode.OVERDUE
        assert "--max 0.5 s" in err
        assert (tmp_path / "before").exists()
        assert (tmp_path / "after").exists()
    assert (await bench.leases()).leases == ()


@pytest.mark.campaign
async def test_missing_command_takes_no_lease(bench: Bench) -> None:
    since = bench.mark()
    code, _, err = await Cli(bench).run("hold", PORT, "--", "no-such-tool")
    assert code == ExitCode.USAGE
    assert "no-such-tool" in err
    assert not opened_leases(bench, since, PORT)


async def test_two_devices_are_held_and_reset_each_in_its_own_lease(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=True), assert_kept(bench, OTHER, resets=True):
        resets = " && ".join(f"{HOLDFAST} reset {card} --method bus --json" for card in (OTHER_CARD, CARD))
        code, out, err = await Cli(bench).run("hold", OTHER_CARD, CARD, "--json", "--", "sh", "-c", resets)
        assert code == ExitCode.OK, err
    results = [json.loads(line) for line in out.splitlines()]
    cards = (OTHER_CARD, CARD, CARD, OTHER_CARD)  # the resets in request order, then the holds in port order
    assert [item["verdicts"][card] for item, card in zip(results, cards, strict=True)] == ["kept"] * len(cards)
    leases = {event.lease for port in (PORT, OTHER) for event in opened_leases(bench, since, port)}
    assert leases == {item["lease"] for item in results[2:]}


async def test_p7_kill_on_lease_loss_kills_command_when_one_port_is_lost(bench: Bench, tmp_path: Path) -> None:
    async with assert_kept(bench, PORT, resets=True), assert_kept(bench, OTHER):
        script = f"touch {tmp_path}/started; sleep 600; touch {tmp_path}/survived"
        process = await Cli(bench).start("hold", PORT, OTHER, "--kill-on-lease-loss", "--", "sh", "-c", script)
        await bench.eventually(lambda: exists(tmp_path / "started"), "the command runs")
        await bench.inject("dpc", PORT, reason="uncorrectable")
        code, _, err = await wait_for_command(process)
        assert code == ExitCode.HELD, err
    assert not (tmp_path / "survived").exists()
    assert (await bench.leases()).leases == ()


async def test_hold_that_waits_for_one_port_takes_no_other(bench: Bench, tmp_path: Path) -> None:
    async with assert_kept(bench, PORT, resets=False), assert_kept(bench, OTHER, resets=False):
        first = await start_hold(bench, tmp_path, port=OTHER)
        second = await Cli(bench).start("hold", PORT, OTHER, "--wait", "600", "--", "touch", f"{tmp_path}/ran")
        assert b"waiting" in await second.stderr.readline()
        assert [str(item.port) for item in (await bench.leases()).leases] == [OTHER]
        second.terminate()
        assert (await wait_for_command(second))[0] == 128 + signal.SIGTERM
        (tmp_path / "finish").touch()
        assert (await wait_for_command(first))[0] == 0
    assert not (tmp_path / "ran").exists()


async def test_last_line_says_that_the_command_failed(bench: Bench) -> None:
    async with assert_kept(bench, PORT, resets=False):
        code, _, err = await Cli(bench).run("hold", PORT, "--", "sh", "-c", "exit 3")
    assert (code, err.splitlines()[-2:]) == (3, [f"{CARD} kept", "holdfast: sh failed with exit code 3"])

"""First-use and compatibility cases that need the real command: its environment, stdin and child processes."""

import shutil
import sys

import pytest

from tests.integration.bench import stack_fixture
from tests.integration.cli import Cli
from tests.simulated import on_processes
from tests.topologies import slot

pytestmark = on_processes("module")

CARD = "0000:01:00.0"
HOLDFAST = (sys.executable, "-m", "services.console")

bench = stack_fixture(slot(1))


@pytest.mark.parametrize("user", ["john.doe", "jdoe@corp.example", "CORP\\jdoe", "_apt", "j\udcf6rg"])
async def test_any_login_name_works(bench, user):
    code, _, err = await Cli(bench, {"LOGNAME": user}).run("hold", CARD, "--", "true")
    assert code == 0, err


@pytest.mark.parametrize("echo", ["echo", shutil.which("echo")])
async def test_hold_runs_a_command_that_starts_before_the_dashes(bench, echo):
    code, out, err = await Cli(bench).run("hold", CARD, "--max", "30s", echo, "--", "file")
    assert (code, out) == (0, "file\n"), err


async def test_hold_still_reports_a_mistyped_second_device(bench):
    code, out, err = await Cli(bench).run("hold", CARD, "eht2", "--", "echo", "ran")
    assert (code, out) == (5, ""), err


@pytest.mark.parametrize("env", [("-u", "HOLDFAST_LEASE_KEY"), ("HOLDFAST_LEASE_KEY=wrong",)])
async def test_reset_inside_a_hold_needs_its_key_also_on_nats_without_users(bench, env):
    code, _, err = await Cli(bench).run("hold", CARD, "--", "env", *env, *HOLDFAST, "reset", CARD, "--yes")
    assert code == 4, err


@pytest.mark.parametrize("yes", [(), ("--yes",)])
async def test_without_a_terminal_the_command_proceeds_and_says_so(bench, yes):
    code, _, err = await Cli(bench).run("reset", CARD, *yes)
    assert code == 0, err
    assert ("stdin is not a terminal" in err) == (not yes)


async def test_log_level_ignores_case(bench):
    assert (await Cli(bench).json("log-level", "DPC", "DEBUG"))["level"] == "debug"

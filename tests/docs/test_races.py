"""The races and the README's first steps print the lines that their pages show, with real processes.

`ROUNDS=20 BUSY_LOOPS=2 pytest tests/docs/test_races.py` repeats them, in other orders, beside two busy loops.
"""

import asyncio
import contextlib
import os
import random
import re
import subprocess
import sys

import pytest

from holdfast.services.console.commands.injection_file import list_races
from holdfast.services.laboratory.simulation.invariants.views import check_history_rows, check_lease_views
from holdfast.shared.command.connection import open_session
from holdfast.shared.settings.target import BusTarget
from tests.docs.blocks import RACES_PAGE, ROOT, TOUR_PAGE, Command, commands_that_need, read_blocks
from tests.docs.shell import DocShell
from tests.docs.simulator_shell import SimulatorShell

ROUNDS = int(os.environ.get("ROUNDS", "1"))
BUSY_LOOPS = int(os.environ.get("BUSY_LOOPS", "0"))
RACES = [block.commands for block in read_blocks(RACES_PAGE) if block.needs is None]
HEALTHY = Command("holdfast status", "host lab: healthy")


@pytest.fixture
def shell(tmp_path):
    with contextlib.ExitStack() as cleanup:
        for _ in range(BUSY_LOOPS):
            loop = cleanup.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            cleanup.callback(loop.kill)
        simulator = cleanup.enter_context(contextlib.closing(SimulatorShell(tmp_path)))
        simulator.start("holdfast up")
        yield simulator


def assert_views_are_true(shell, request_count):
    async def check():
        async with open_session(BusTarget(shell.environment["HOLDFAST_NATS_URL"], "lab")) as session:
            history = sorted([event async for event in session.read_events()], key=lambda event: event.at)
            return [*check_history_rows(history, request_count), *await check_lease_views(session, history)]

    assert not asyncio.run(check())


def test_the_page_has_each_file_once():
    assert sorted(re.search(r"--file (\S+);", race[0].line)[1] for race in RACES) == list_races()


@pytest.mark.system
@pytest.mark.parametrize("seed", range(ROUNDS))
def test_each_race_prints_its_lines_and_leaves_the_host_healthy(shell, seed):
    races = random.Random(seed).sample(RACES, len(RACES))  # noqa: S311
    shell.run_commands(command for race in races for command in (*race, HEALTHY))
    lines = " ".join(command.line for race in races for command in race)
    assert_views_are_true(shell, len(re.findall(r"holdfast (?:reset|power) ", lines)))


@pytest.mark.system
@pytest.mark.parametrize("_round", range(ROUNDS))
def test_the_tour_has_the_race_that_it_describes(shell, _round):
    _, _, program, logs, *_ = commands_that_need("Docker", TOUR_PAGE)
    without_keys = re.sub(r"    tls = .*\n|, nkeys_seed=.*(?=\))", "", program.line)
    line = without_keys.replace("nats://127.0.0.1:4222", shell.environment["HOLDFAST_NATS_URL"])
    shell.run_commands([Command(line, "injected"), Command("sleep 3; holdfast logs", logs.output)])
    assert_views_are_true(shell, request_count=0)


@pytest.mark.system
@pytest.mark.parametrize("_round", range(ROUNDS))
def test_the_readme_has_the_race_that_it_describes(shell, _round):
    _, _, *commands, _ = commands_that_need("Docker", ROOT / "README.md")
    inject, logs = (
        command._replace(line=command.line.removeprefix("docker-compose run --rm ")) for command in commands
    )
    shell.run_commands([inject, Command("sleep 3", ""), logs])


@pytest.mark.system
def test_the_demo_prints_the_lines_that_the_readme_shows(tmp_path):
    make_run, _ = commands_that_need("a checkout", ROOT / "README.md")
    DocShell(tmp_path).run_commands([Command("holdfast demo", make_run.output)])

"""A campaign survives a stop, and a run that crashes or hangs."""

import os
import signal
import subprocess
import sys
import time

import pytest

from holdfast.services.laboratory.simulation.generator.campaign import run_seeds
from holdfast.services.laboratory.simulation.generator.simulation_run import SimulationRun
from holdfast.services.laboratory.simulation.generator.workers import AbortedRunError, map_seeds_in_workers
from holdfast.services.laboratory.simulation.violation import Harm, Violation

from .journal import Journal, Result, checksum_code
from .report import format_groups

RAISES, DIES, HANGS = 101, 102, 103
NO_MASK = Violation(Harm.LOST_CARD, "P1: no mask")
LATE = Violation(Harm.NONE, "P8: too late")


def misbehave(seed):
    if seed == RAISES:
        raise KeyError(seed)
    if seed == DIES:
        os.kill(os.getpid(), signal.SIGKILL)
    if seed == HANGS:
        time.sleep(3600)
    return "passed"


def list_results(seeds, **options):
    return [*map_seeds_in_workers(misbehave, seeds, on_abort=lambda run: run.reason.partition("\n")[0], **options)]


@pytest.mark.system
def test_a_run_that_crashes_fails_only_its_own_seed():
    assert list_results([1, RAISES, 2, DIES, 3, 4], jobs=2) == [
        "passed",
        "crash: KeyError(101)",
        "passed",
        "crash: the process of the run has exited with status -9",
        "passed",
        "passed",
    ]


@pytest.mark.system
def test_a_run_that_hangs_is_stopped_and_the_next_one_follows():
    results = list_results([HANGS, HANGS], jobs=1, timeout_s=0.5)
    assert results == ["hang: the run has not finished within 0.5 s of real time"] * 2


@pytest.mark.system
def test_a_campaign_that_needs_every_result_names_the_seed_that_has_crashed():
    with pytest.raises(AbortedRunError, match="seed 101: crash: KeyError"):
        list(map_seeds_in_workers(misbehave, [RAISES], jobs=1))


def test_an_exception_in_a_checker_is_a_violation_of_that_run(monkeypatch):
    monkeypatch.setattr(SimulationRun, "_check_safety", lambda *_: 1 / 0)
    outcomes = list(run_seeds(range(2), jobs=1, faults=False))
    assert [outcome.violations[0].text.partition("(")[0] for outcome in outcomes] == ["crash: ZeroDivisionError"] * 2


def test_a_line_that_a_stop_has_cut_off_is_ignored(tmp_path):
    path = tmp_path / "journal.jsonl"
    Journal(path).append(Result("own", 1))
    Journal(path).append(Result("own", 2, NO_MASK))
    path.write_bytes(path.read_bytes()[:-3])
    Journal(path).append(Result("own", 3))
    assert [*Journal(path).results] == [("own", 1), ("own", 3)]


def test_the_results_of_other_code_are_not_continued(tmp_path):
    (source := tmp_path / "services/fabric.py").parent.mkdir()
    source.write_text("MASK = True")
    before = checksum_code(tmp_path)
    source.write_text("MASK = False")
    assert checksum_code(tmp_path) != before


def test_failures_are_grouped_by_their_first_violation_without_its_details_and_harm_comes_first():
    failures = [
        *(Result("own", seed, LATE) for seed in (5, 6, 7)),
        Result("own", 1, Violation(Harm.STUCK_MASK, "P2: lease u-0000-5e-00-0-ab12cd34-1 did not expire")),
        Result("guard", 2, Violation(Harm.LOST_CARD, "P3: 0000:5e:00.0 was removed at 12.02 s")),
        Result("protect", 3, Violation(Harm.LOST_CARD, "P3: 0000:0a:00.1 was removed at 7.50 s")),
        Result("own", 4, Violation(Harm.LOST_CARD, "P4: 0000:0a:00.1 was removed at 7.50 s")),
    ]
    assert format_groups(failures, lambda failure: failure.seed) == [
        "2 x [harm: lost card] P3: N was removed at N s",
        "    2",
        "    3",
        "1 x [harm: stuck mask] P2: lease u-N did not expire",
        "    1",
        "1 x [harm: lost card] P4: N was removed at N s",
        "    4",
        "3 x [no harm] P8: too late",
        "    5",
        "    6",
        "    7",
    ]


@pytest.mark.system
@pytest.mark.parametrize(("violation", "harmful"), [(NO_MASK, 1), (LATE, 0)], ids=["harm", "no harm"])
def test_the_command_runs_only_the_missing_seeds_and_fails_only_for_harm(tmp_path, violation, harmful):
    path = tmp_path / f"nightly-{checksum_code()}/journal.jsonl"
    Journal(path).append(Result("own", 0, violation))
    command = [sys.executable, "-m", "tests.simulation.nightly", "--parts", "own", "--seeds", "2", "--keep", tmp_path]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == harmful
    assert process.stdout.splitlines() == [
        f"1 x {violation}",
        "    holdfast explore --mode own --first-seed 0 --seeds 1",
        f"2 runs, 1 with a violation, {harmful} with harm",
    ]
    assert [*Journal(path).results.values()] == [Result("own", 0, violation), Result("own", 1)]

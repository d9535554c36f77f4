"""Simulate many seeds, and print the failures grouped by their first violation. Harm comes first.

The exit code is 1 if any run has done harm. After a stop, the same command continues, unless the code has changed.
"""

import argparse
import os
import signal
import sys
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from holdfast.services.laboratory.simulation.generator.plan import encode_plan
from holdfast.services.laboratory.simulation.generator.workers import map_seeds_in_workers
from tests.simulation.sweep.cases import list_all_cases

from .journal import Journal, Result, checksum_code
from .parts import PARTS, list_seeds, run_seed
from .report import format_groups

_SEEDS_PER_TURN = 500  # the parts take turns, so that a campaign that is stopped has covered all of them
_INTERRUPTED = 130


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.nightly", description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=250_000, help="for each part (default: %(default)s)")
    parser.add_argument("--jobs", type=int, default=0, help="default: one for each CPU")
    parser.add_argument("--keep", type=Path, default=Path("failed-runs"), help="for the journal and the failing runs")
    return parser.parse_args()


def run_missing_seeds(journal, part, seeds, jobs):
    missing = [seed for seed in seeds if (part, seed) not in journal.results]

    def fail_seed(run):
        return Result(part, run.seed, run.violation)

    for result in map_seeds_in_workers(partial(run_seed, part), missing, jobs=jobs, on_abort=fail_seed):
        journal.append(result)
        if result.violation:
            print(f"{part} {result.seed}: {result.violation}", file=sys.stderr)  # noqa: T201


def save_for_repetition(directory, failure):
    """Save the plan of a failure if it has one, and return the command that repeats it."""
    if failure.part == "healthy":
        return f"python -m tests.simulation.healthy --first-seed {failure.seed} --seeds 1 --events"
    if failure.part == "sweep":
        failure = replace(failure, plan=encode_plan(list_all_cases()[failure.seed].make_plan()))
    if not failure.plan:
        return f"holdfast explore --mode {failure.part} --first-seed {failure.seed} --seeds 1"
    path = directory / f"{failure.part}-{failure.seed}.json"
    path.write_text(failure.plan)
    return f"holdfast explore {path}"


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = options.keep / f"nightly-{checksum_code()}"
    journal = Journal(directory / "journal.jsonl")
    wanted = range(options.first_seed, options.first_seed + options.seeds)
    seeds = {part: list_seeds(part, wanted) for part in options.parts}

    def list_results():
        return [result for result in journal.results.values() if result.seed in seeds.get(result.part, ())]

    if finished := len(list_results()):
        print(f"continuing after {finished} runs; to start again, remove {directory}", file=sys.stderr)  # noqa: T201
    was_stopped = False
    try:
        for start in range(0, max(map(len, seeds.values())), _SEEDS_PER_TURN):
            for part in options.parts:
                turn = seeds[part][start : start + _SEEDS_PER_TURN]
                run_missing_seeds(journal, part, turn, options.jobs or os.cpu_count())
    except KeyboardInterrupt:
        was_stopped = True
        print("stopped; the same command continues", file=sys.stderr)  # noqa: T201
    results = list_results()
    failures = [result for result in results if result.violation]
    lines = format_groups(failures, partial(save_for_repetition, directory))
    harmful = sum(failure.violation.is_harm for failure in failures)
    print(*lines, f"{len(results)} runs, {len(failures)} with a violation, {harmful} with harm", sep="\n")  # noqa: T201
    if harmful:
        return 1
    return _INTERRUPTED if was_stopped else 0


if __name__ == "__main__":
    sys.exit(main())

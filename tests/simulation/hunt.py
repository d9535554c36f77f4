"""Mutation testing: `python -m tests.simulation.hunt [NAME …]` simulates each mutant until it violates an invariant.

Each mutant runs in its own process. A run counts only if it passes without the mutant and nothing crashed in it.
Without names, all mutants are tested and the table in mutants.md is regenerated.
"""

import argparse
import multiprocessing
import re
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import cache
from multiprocessing.connection import Connection
from pathlib import Path
from threading import Lock
from typing import Final

import msgspec

from holdfast.services.laboratory.simulation.generator.execute import run_plan
from holdfast.services.laboratory.simulation.generator.plan import generate_plan
from holdfast.shared.protocol.fabric import Mode
from tests.simulation import closing_mutants, kernel_mutants, mutants, protect_mutants  # noqa: F401 - imported for their registrations
from tests.simulation.healthy.life import generate_life
from tests.simulation.healthy.run import live
from tests.simulation.registry import MUTANTS, SURVIVORS

MAX_RUNS: Final = 200
TABLE: Final = Path(__file__).with_name("mutants.md")
_BEGIN, _END = "<!-- mutants: written by `make mutants` -->\n", "<!-- end of mutants -->\n"
_CRASHED: Final = "crashed"
_ADDRESS: Final = re.compile(r"[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")
_LEASE: Final = re.compile(r"\b(slot|[a-z])-[0-9a-f]{4}(-[0-9a-f]+)+")
_MAX_VIOLATION_CHARS: Final = 110

_SIMULATION_LOCK: Final = Lock()  # a simulation takes over the log and the clock of its process


class Kill(msgspec.Struct, frozen=True):
    """The first run in which a mutant violates an invariant that holds without it."""

    seed: int
    violation: str


def hunt(name: str, *, runs: int = MAX_RUNS) -> Kill | None:
    """Return the run that kills the mutant, or None if it survives `runs` runs."""
    mutant = MUTANTS[name]
    context = multiprocessing.get_context("spawn")
    receiver, sender = context.Pipe()
    process = context.Process(target=_run_mutant, args=(name, runs, sender), daemon=True)
    process.start()
    sender.close()
    try:
        while (candidate := receiver.recv()) is not None:
            with _SIMULATION_LOCK:
                passes = not _simulate(candidate.seed, mutant.faults, mutant.mode, mutant.is_healthy)
            if passes:
                return Kill(candidate.seed, candidate.violation)
    finally:
        process.kill()
        process.join()
    return None


def _run_mutant(name: str, runs: int, pipe: Connection) -> None:
    """Simulate with the mutant, send each run that has a violation, and finally send None."""
    mutant = MUTANTS[name]
    mutant.sabotage()
    for seed in range(runs):
        violations = _simulate(seed, mutant.faults, mutant.mode, mutant.is_healthy)
        if violations and not any(_CRASHED in line for line in violations):
            pipe.send(Kill(seed, violations[0]))
    pipe.send(None)


@cache
def _simulate(seed: int, faults: bool, mode: Mode, is_healthy: bool) -> Sequence[str]:
    """Return the violations of one run."""
    return (
        live(generate_life(seed)) if is_healthy else run_plan(generate_plan(seed, faults=faults, mode=mode)).violations
    )


def table(kills: dict[str, Kill | None]) -> Iterator[str]:
    """Yield the lines of the table, survivors last."""
    killed = sum(kill is not None for kill in kills.values())
    yield f"{killed} of {len(kills)} are killed within {MAX_RUNS} simulation runs.\n"
    yield "\n| Mutant, and the safeguard that it removes | Mode | Faults | Seed | Violation |\n|---|---|---|---|---|\n"
    for name, kill in sorted(kills.items(), key=lambda item: (item[1] is None, item[0])):
        faults = "yes" if MUTANTS[name].faults else "no"
        row_start = f"| `{name}`: {MUTANTS[name].description} | {MUTANTS[name].mode}{', healthy' * MUTANTS[name].is_healthy} | {faults} "
        if kill is None:
            yield f"{row_start}| none | survives: {SURVIVORS.get(name, 'not explained')} |\n"
        else:
            yield f"{row_start}| {kill.seed} | {_abbreviate(kill.violation)} |\n"


def _abbreviate(violation: str) -> str:
    """Remove the details that differ from run to run."""
    text = violation.removeprefix("progress: after 300 s without a fault: ").partition("; ")[0]
    text = _LEASE.sub("a lease", _ADDRESS.sub("a function", text)).replace("|", "/")
    return text if len(text) <= _MAX_VIOLATION_CHARS else f"{text[:_MAX_VIOLATION_CHARS]} …"


def main() -> int:
    """Test the mutants, print the results and write the table. Return 1 if an unexpected mutant survives."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutants; all, if none is named")
    parser.add_argument("--runs", type=int, default=MAX_RUNS)
    parser.add_argument("--jobs", type=int, default=1)
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - MUTANTS.keys():
        parser.error(f"no such mutant: {', '.join(sorted(unknown))}")
    names = arguments.names or list(MUTANTS)
    kills: dict[str, Kill | None] = {}
    with ThreadPoolExecutor(arguments.jobs) as pool:
        hunts = {pool.submit(hunt, name, runs=arguments.runs): name for name in names}
        for future in as_completed(hunts):
            name, kill = hunts[future], future.result()
            kills[name] = kill
            sys.stdout.write(f"{name}: {'survives' if kill is None else f'seed {kill.seed}: {kill.violation}'}\n")
            sys.stdout.flush()
    if not arguments.names:
        before, _, rest = TABLE.read_text().partition(_BEGIN)
        TABLE.write_text(f"{before}{_BEGIN}{''.join(table(kills))}{_END}{rest.partition(_END)[2]}")
    return int(any(kill is None and name not in SURVIVORS for name, kill in kills.items()))


if __name__ == "__main__":
    sys.exit(main())

"""Mutation testing: `python -m tests.simulation.hunt [NAME …]` simulates each mutant until it violates an invariant.

Each mutant runs in its own process. A run counts only if it passes without the mutant and nothing crashed in it.
Without names, all mutants are tested. Each result replaces its row of mutants.md at once, so a run can be stopped.
"""

import argparse
import multiprocessing
import re
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import cache
from multiprocessing.connection import Connection
from pathlib import Path
from threading import Lock
from typing import Final

import msgspec

from holdfast.services.laboratory.simulation.generator.execute import run_plan
from holdfast.services.laboratory.simulation.generator.hold_plan import add_awkward_holds
from holdfast.services.laboratory.simulation.generator.plan import generate_plan
from holdfast.services.laboratory.simulation.violation import Violation
from holdfast.shared.protocol.fabric import Mode
from tests.simulation import closing_mutants, kernel_mutants, mutants, protect_mutants  # noqa: F401 - imported for their registrations
from tests.simulation.healthy.life import generate_life
from tests.simulation.healthy.run import live
from tests.simulation.registry import MUTANTS, SURVIVORS

MAX_RUNS: Final = 200
TABLE: Final = Path(__file__).with_name("mutants.md")
_BEGIN, _END = "<!-- mutants: written by `make mutants` -->\n", "<!-- end of mutants -->\n"
_ROW: Final = re.compile(r"^\| `(\w+)`: .*\n", re.MULTILINE)
_CRASH: Final = re.compile(r"^crash: |crashed")
_ADDRESS: Final = re.compile(r"[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")
_LEASE: Final = re.compile(r"\b(slot|[a-z])-[0-9a-f]{4}(-[0-9a-f]+)+")
_MAX_VIOLATION_CHARS: Final = 110

_SIMULATION_LOCK: Final = Lock()  # a simulation takes over the log and the clock of its process


class Kill(msgspec.Struct, frozen=True):
    """The first run in which a mutant violates an invariant that holds without it."""

    seed: int
    violation: str


def hunt(name: str, seeds: Sequence[int]) -> Kill | None:
    """Return the first of these runs that kills the mutant, or None if it survives them."""
    mutant = MUTANTS[name]
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([live.__module__, mutants.__name__])  # these imports take longer than a run
    receiver, sender = context.Pipe()
    process = context.Process(target=_run_mutant, args=(name, seeds, sender), daemon=True)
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


def _run_mutant(name: str, seeds: Sequence[int], pipe: Connection) -> None:
    """Simulate with the mutant, send each run that has a violation, and finally send None."""
    mutant = MUTANTS[name]
    mutant.sabotage()
    for seed in seeds:
        violations = _simulate(seed, mutant.faults, mutant.mode, mutant.is_healthy)
        if violations and not any(_CRASH.search(violation.text) for violation in violations):
            pipe.send(Kill(seed, violations[0].text))
    pipe.send(None)


@cache
def _simulate(seed: int, faults: bool, mode: Mode, is_healthy: bool) -> Sequence[Violation]:
    """Return the violations of one run."""
    if is_healthy:
        return live(generate_life(seed))
    return run_plan(add_awkward_holds(generate_plan(seed, faults=faults, mode=mode))).violations


def read_rows() -> dict[str, str]:
    """Return the lines of the table, by the name of their mutant."""
    return {match[1]: match[0] for match in _ROW.finditer(TABLE.read_text())}


def read_killing_seeds() -> dict[str, int]:
    """Return the seed that the table records for each mutant that is killed."""
    seeds = {name: row.split(" | ")[3] for name, row in read_rows().items()}
    return {name: int(seed) for name, seed in seeds.items() if seed != "none"}


def _make_row(name: str, kill: Kill | None) -> str:
    mutant = MUTANTS[name]
    mode = f"{mutant.mode}, healthy" if mutant.is_healthy else mutant.mode
    faults = "yes" if mutant.faults else "no"
    if kill is None:
        result = f"none | survives: {SURVIVORS.get(name, 'not explained')}"
    else:
        result = f"{kill.seed} | {_abbreviate(kill.violation)}"
    return f"| `{name}`: {mutant.description} | {mode} | {faults} | {result} |\n"


def _record_result(name: str, kill: Kill | None) -> None:
    """Replace one row of the table, and drop those of deleted mutants. Survivors come last."""
    rows = {other: row for other, row in read_rows().items() if other in MUTANTS}
    rows[name] = _make_row(name, kill)
    killed = sorted(row for row in rows.values() if "| survives: " not in row)
    survived = sorted(row for row in rows.values() if "| survives: " in row)
    summary = f"{len(killed)} of {len(rows)} are killed within {MAX_RUNS} simulation runs.\n\n"
    header = "| Mutant, and the safeguard that it removes | Mode | Faults | Seed | Violation |\n|---|---|---|---|---|\n"
    before, _, rest = TABLE.read_text().partition(_BEGIN)
    after = rest.partition(_END)[2]
    TABLE.write_text("".join((before, _BEGIN, summary, header, *killed, *survived, _END, after)))


def _abbreviate(violation: str) -> str:
    """Remove the details that differ from run to run."""
    text = violation.partition("; ")[0]
    text = _LEASE.sub("a lease", _ADDRESS.sub("a function", text)).replace("|", "/")
    return text if len(text) <= _MAX_VIOLATION_CHARS else f"{text[:_MAX_VIOLATION_CHARS]} …"


def main() -> int:
    """Test the mutants, print the results and update the table. Return 1 if an unexpected mutant survives."""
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
        hunts = {pool.submit(hunt, name, range(arguments.runs)): name for name in names}
        for future in as_completed(hunts):
            name, kill = hunts[future], future.result()
            kills[name] = kill
            sys.stdout.write(f"{name}: {'survives' if kill is None else f'seed {kill.seed}: {kill.violation}'}\n")
            sys.stdout.flush()
            if arguments.runs == MAX_RUNS:
                _record_result(name, kill)
    return int(any(kill is None and name not in SURVIVORS for name, kill in kills.items()))


if __name__ == "__main__":
    sys.exit(main())

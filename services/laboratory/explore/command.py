"""`holdfast explore`: generate simulation runs with faults from seeds; minimize, print and save each failure."""

import os
import signal
import time
import zlib
from enum import StrEnum
from pathlib import Path
from shlex import quote
from typing import Annotated, Final

import msgspec
from click.exceptions import Exit
from rich.progress import track

from holdfast.services.laboratory.simulation.generator.campaign import minimize_failure, run_seeds
from holdfast.services.laboratory.simulation.generator.execute import run_plan
from holdfast.services.laboratory.simulation.generator.plan import PlanError, decode_plan, encode_plan
from holdfast.services.laboratory.simulation.generator.simulation_run import RunOutcome
from holdfast.services.laboratory.simulation.violation import Harm
from holdfast.shared.base.errors import ExitCode, UsageError
from holdfast.shared.history.printing import format_event_verbose
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import print_json, print_line, print_status, read_input_file, write_output_file
from holdfast.shared.terminal.parameters import Argument, Option
from holdfast.shared.terminal.rich_output import get_console

from .compare import compare_policies

_MAX_EVENTS_PRINTED: Final = 30
_DEFAULT_DIRECTORY: Final = Path("failed-runs")
_SECONDS_PER_HOUR: Final = 3600.0


class SimulatedMode(StrEnum):
    """The modes that the simulator can run."""

    OWN = "own"
    GUARD = "guard"
    PROTECT = "protect"


class ExplorationSummary(msgspec.Struct, kw_only=True):
    """The summary that `--json` prints. Two explorations have the same `digest` only if they were identical."""

    first_seed: int
    seeds: int = 0
    failures: dict[int, tuple[str, ...]] = {}
    harm: dict[int, tuple[Harm, ...]] = {}  # of each violation in `failures`
    resets: int = 0
    simulated_hours: float = 0.0
    seconds: float = 0.0
    seeds_per_second: float = 0.0
    digest: str = ""


def explore(
    files: Annotated[list[Path] | None, Argument(help="Saved simulation runs to repeat (see --keep).")] = None,
    seeds: Annotated[int, Option("--seeds", "-n", min=1, help="Number of simulation runs, one per seed.")] = 100,
    first_seed: Annotated[int, Option("--first-seed", min=0, help="Seed of the first run.")] = 0,
    jobs: Annotated[int, Option("--jobs", "-j", min=0, help="Number of parallel runs; 0 means one per CPU.")] = 0,
    no_faults: Annotated[
        bool, Option("--no-faults", help="Run only the workload, without crashes or lost messages.")
    ] = False,
    mode: Annotated[
        SimulatedMode,
        Option(help="own: Holdfast recovers errors. guard, protect: the services run on a model of Linux."),
    ] = SimulatedMode.OWN,
    compare: Annotated[
        bool, Option("--compare", help="Compare Holdfast with models of Linux releases and proposed patches.")
    ] = False,
    plot: Annotated[Path | None, Option(help="With --compare: plot the result to an .svg or .png file.")] = None,
    keep: Annotated[Path, Option(help="Directory in which failing runs are saved.")] = _DEFAULT_DIRECTORY,
    as_json: JsonOption = False,
) -> None:
    """Search for event orders that violate a guarantee.

    Runs all services in a deterministic simulation. Each seed generates a machine, a workload, and faults such as
    crashes and lost messages. A failing run is minimized and saved, so that it can be repeated. Each violation is
    marked as harm or as no harm.
    """
    if plot is not None and not compare:
        raise UsageError("--plot requires --compare")
    if compare and mode is not SimulatedMode.OWN:
        raise UsageError(f"--compare supports only mode own: remove --mode {mode}")
    if files:
        raise Exit(_rerun_saved_plans(files))
    jobs = jobs or os.cpu_count() or 1
    if compare:
        compare_policies(range(first_seed, first_seed + seeds), jobs=jobs, plot=plot, as_json=as_json)
        return
    summary = ExplorationSummary(first_seed=first_seed)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as for Ctrl-C, print the partial result
    digests: list[tuple[int, int]] = []
    start_time = time.monotonic()
    outcomes = run_seeds(range(first_seed, first_seed + seeds), jobs=jobs, faults=not no_faults, mode=Mode(mode))
    try:
        for outcome in track(outcomes, "runs", seeds, console=get_console(stderr=True), transient=True):
            summary.seeds += 1
            summary.resets += outcome.reset_count
            summary.simulated_hours += outcome.simulated_s / _SECONDS_PER_HOUR
            digests.append((outcome.plan.seed, outcome.digest))
            if outcome.violations:
                summary.failures[outcome.plan.seed] = tuple(violation.text for violation in outcome.violations)
                summary.harm[outcome.plan.seed] = tuple(violation.harm for violation in outcome.violations)
                _save_failure(outcome, keep, as_json=as_json)
    except KeyboardInterrupt:
        rest = f"--first-seed {first_seed + summary.seeds} --seeds {seeds - summary.seeds}"
        if mode is not SimulatedMode.OWN:
            rest += f" --mode {mode}"
        print_status(f"interrupted; to continue, run: holdfast explore {rest}")
    summary.seconds = round(time.monotonic() - start_time, 1)
    summary.seeds_per_second = round(summary.seeds / max(summary.seconds, 0.1), 1)
    summary.simulated_hours = round(summary.simulated_hours, 2)
    summary.digest = f"{zlib.crc32(repr(digests).encode()):08x}"
    _print_summary(summary, as_json=as_json)
    if summary.failures:
        raise Exit(ExitCode.FAILED)


def _print_summary(summary: ExplorationSummary, *, as_json: bool) -> None:
    if as_json:
        print_json(summary)
    else:
        harmful = sum(set(kinds) != {Harm.NONE} for kinds in summary.harm.values())
        print_line(
            f"{summary.seeds} runs, {len(summary.failures)} violated a guarantee, {harmful} with harm; "
            f"{summary.resets} resets in {summary.simulated_hours} simulated hours; "
            f"{summary.seeds_per_second} runs per second"
        )


def _save_failure(outcome: RunOutcome, directory: Path, *, as_json: bool) -> None:
    """Minimize a failing run, save it, and print it."""
    first_line = str(outcome.violations[0]).partition("\n")[0]
    print_status(f"seed {outcome.plan.seed}: {first_line}; minimizing the failing run")
    smallest = minimize_failure(outcome, report=print_status)
    path = directory / f"seed-{outcome.plan.seed}.json"
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"cannot create the --keep directory {directory}: {error.strerror}") from error
    write_output_file(path, encode_plan(smallest.plan))
    if not as_json:
        _print_failure(smallest)
        print_line((f"  to reproduce: holdfast explore {quote(str(path))}", "bold"))


def _print_failure(outcome: RunOutcome) -> None:
    """Print the violated guarantees, the actions of the plan, and the last events."""
    print_line((f"seed {outcome.plan.seed}", "bold red"))
    for violation in outcome.violations:
        print_line(f"  {violation}")
    for action in outcome.plan.actions:
        print_line((f"  {action.at:8.3f} s  {action}", "yellow"))
    for event in sorted(outcome.events, key=lambda item: item.at)[-_MAX_EVENTS_PRINTED:]:
        print_line((f"  {format_event_verbose(event)}", "dim"))


def _rerun_saved_plans(files: list[Path]) -> ExitCode:
    failed = False
    for file in files:
        name, text = read_input_file(file)
        try:
            outcome = run_plan(decode_plan(text))
        except PlanError as error:
            raise UsageError(f"{name}: {error}") from error
        if outcome.violations:
            failed = True
            _print_failure(outcome)
        else:
            print_line(f"{name}: all guarantees held")
    return ExitCode.FAILED if failed else ExitCode.OK

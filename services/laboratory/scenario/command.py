"""`holdfast scenario FILE…`: run scenarios, such as failures that a kernel once mishandled, and report the results."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

from click.exceptions import Exit
from rich.text import Text

from holdfast.services.laboratory.stack.experiment import ExperimentFactory, start_experiment
from holdfast.services.laboratory.stack.progress import ExperimentProgressPrinter
from holdfast.services.laboratory.stack.simulated_stack import run_simulated
from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.command.signals import run_interruptible
from holdfast.shared.history.text import format_event
from holdfast.shared.protocol import to_builtins
from holdfast.shared.settings.ranges import MAX_DURATION_S
from holdfast.shared.terminal.options import SimulateOption
from holdfast.shared.terminal.output import print_json, print_line
from holdfast.shared.terminal.parameters import Argument, Option
from holdfast.shared.terminal.rich_output import print_table

from .loader import ScenarioError, load_scenario
from .model import Scenario
from .run import ScenarioResult, run_scenario

_MAX_EVENTS_PRINTED: Final = 80  # the last ones of a failed scenario


def scenario(
    files: Annotated[list[Path], Argument(help="Scenario files (TOML).")],
    as_json: Annotated[bool, Option("--json", help="Print one JSON document per scenario.")] = False,
    timeout: Annotated[
        float | None,
        Option(
            "--timeout",
            min=0.1,
            max=MAX_DURATION_S,
            help="Time limit for each scenario in seconds; overrides timeout_s in the file.",
        ),
    ] = None,
    jobs: Annotated[int, Option("--jobs", "-j", min=1, help="Number of scenarios to run in parallel.")] = 1,
    simulate: SimulateOption = False,
) -> None:
    """Run scenario files and check their expectations.

    A scenario is a TOML file that describes a simulated machine, the faults to inject, and the expected events,
    register values and device results. Exits with a non-zero code if any scenario fails.
    """
    scenarios = _load_scenarios(files)
    # Progress is printed only if the scenarios run one at a time.
    run = partial(_run_and_report, timeout_s=timeout, as_json=as_json, quiet=as_json or (jobs > 1 and not simulate))
    if simulate:
        results = tuple(_run_simulated_scenario(selected, run) for selected in scenarios)
    else:
        results = run_interruptible(_run_scenarios(scenarios, run, jobs))
    if not as_json:
        outcome = {True: Text("passed", style="green"), False: Text("failed", style="bold red")}
        rows = [
            (Path(run_result.file).name, outcome[run_result.passed], f"{run_result.seconds:.1f}", run_result.title)
            for run_result in results
        ]
        print_line()
        print_table(("SCENARIO", "RESULT", "SECONDS", "TITLE"), rows, right_aligned="SECONDS")
    if not all(result.passed for result in results):
        raise Exit(ExitCode.FAILED)


def _load_scenarios(files: Sequence[Path]) -> tuple[Scenario, ...]:
    """Read all files before anything starts. Raises Failure with the errors of all of them."""
    scenarios = []
    errors = []
    for file in files:
        try:
            scenarios.append(load_scenario(file))
        except ScenarioError as error:
            errors.append(str(error))
    if errors:
        raise UsageError("\n".join(errors))
    return tuple(scenarios)


def _run_simulated_scenario(
    selected: Scenario, run: Callable[..., Coroutine[Any, Any, ScenarioResult]]
) -> ScenarioResult:
    try:
        return run_simulated(partial(run, selected))
    except NotImplementedError as error:
        raise Failure(
            ExitCode.USAGE, f"{selected.path}: this scenario starts processes; run it without --simulate"
        ) from error


async def _run_and_report(
    selected: Scenario,
    start: ExperimentFactory = start_experiment,
    *,
    timeout_s: float | None,
    as_json: bool,
    quiet: bool,
) -> ScenarioResult:
    """Run one scenario and print its result."""
    if not as_json:
        print_line((f"{selected.path.name}: {selected.file.title}", "bold"))
    printer = ExperimentProgressPrinter(quiet=quiet)
    result = await run_scenario(
        selected, start=start, timeout_s=timeout_s, report=printer.print_action, on_event=printer.print_event
    )
    printer.flush()
    _print_result(result, as_json=as_json)
    return result


async def _run_scenarios(
    scenarios: Sequence[Scenario], run: Callable[[Scenario], Awaitable[ScenarioResult]], jobs: int
) -> tuple[ScenarioResult, ...]:
    """Run at most `jobs` scenarios at a time, each on its own stack."""
    job_slots = asyncio.Semaphore(jobs)

    async def run_when_free(selected: Scenario) -> ScenarioResult:
        async with job_slots:
            return await run(selected)

    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(run_when_free(selected)) for selected in scenarios]
    except* Failure as failed:
        raise failed.exceptions[0] from None
    return tuple(task.result() for task in tasks)


def _print_result(result: ScenarioResult, *, as_json: bool) -> None:
    """Print a scenario's result. For a failed one, print the failures and its last events."""
    if as_json:
        print_json(to_builtins(result) | ({"facts": []} if result.passed else {}))
        return
    for failure in result.failures:
        print_line((f"  failed: {failure}", "bold red"))
    if result.passed:
        return
    events = sorted(result.events, key=lambda event: event.at)
    if len(events) > _MAX_EVENTS_PRINTED:
        print_line((f"  … {len(events) - _MAX_EVENTS_PRINTED} earlier events omitted", "dim"))
    for event in events[-_MAX_EVENTS_PRINTED:]:
        since = (event.at - events[0].at).total_seconds()
        head = ((f"  {since:+z8.3f} s  ", "dim"), (f"{event.service:<12}", "cyan"))
        print_line(*head, f"{event.what:<22} {format_event(event)}")

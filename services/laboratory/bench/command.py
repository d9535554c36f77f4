"""`holdfast bench`: run the benchmarks, print the results, and compare them with saved ones."""

import asyncio
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import uvloop
from rich.progress import track
from rich.text import Text

from holdfast.shared.base.errors import UsageError
from holdfast.shared.command.connection import CommandRuntime, current_runtime
from holdfast.shared.command.signals import run_interruptible
from holdfast.shared.files.limits import LimitError, parse_json
from holdfast.shared.history.printing import print_timeline
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import print_json, print_status, read_input_file
from holdfast.shared.terminal.parameters import Argument, Option
from holdfast.shared.terminal.plots import validate_plot_path
from holdfast.shared.terminal.rich_output import get_console, print_table

from .benchmark import Benchmark, Trial
from .results import (
    BenchmarkResult,
    BenchmarkResults,
    MeasurementResult,
    describe_system,
    plot_scaling,
    summarise_trials,
)
from .rig import start_rig
from .table import BENCHMARKS

_COLUMNS: Final = (
    "BENCHMARK",
    "MEASUREMENT",
    "MEDIAN",
    "P99",
    "BASELINE",
    "BASELINE MEDIAN",
    "RATIO",
    "SPREAD",
    "TARGET",
    "",
)
_MS_PER_S: Final = 1e3


def bench(
    names: Annotated[
        list[str] | None,
        Argument(metavar="[BENCHMARK]...", help=f"Benchmarks to run (default: all): {', '.join(BENCHMARKS)}."),
    ] = None,
    runs: Annotated[int, Option("--runs", "-n", min=1, help="Number of runs of each benchmark and its baseline.")] = 3,
    as_json: JsonOption = False,
    plot: Annotated[
        Path | None, Option(help="Plot the scaling of `storm` and `fleet` to an .svg or .png file.")
    ] = None,
    against: Annotated[Path | None, Option(help="Compare with a file written by `holdfast bench --json`.")] = None,
) -> None:
    """Run the benchmarks.

    Each result is compared with a baseline measured in the same run, such as the same requests without Holdfast. RATIO
    is the result divided by its baseline, SPREAD its range over the runs, and TARGET the highest acceptable ratio.
    """
    run_benchmarks(_select_benchmarks(names or list(BENCHMARKS)), runs, as_json=as_json, plot=plot, against=against)


def run_benchmarks(
    benchmarks: Sequence[Benchmark],
    runs: int,
    *,
    as_json: bool = False,
    plot: Path | None = None,
    against: Path | None = None,
) -> None:
    """Run the benchmarks and print the results. Raises UsageError if a file cannot be read or written."""
    previous_ratios = None if against is None else _read_saved_ratios(against)
    validate_plot_path(plot)
    system = describe_system()
    trials: dict[str, list[Trial]] = {}
    runtime_token = current_runtime.set(_UvloopRuntime())
    try:
        run_interruptible(_run_trials(benchmarks, runs, trials))
    finally:  # print partial results even after an interrupt or a failure
        current_runtime.reset(runtime_token)
        results = tuple(
            summarise_trials(benchmark, trials[benchmark.name]) for benchmark in benchmarks if benchmark.name in trials
        )
        if results and as_json:
            print_json(BenchmarkResults(system=system, benchmarks=results))
        elif results:
            print_status(f"measured on {system}")
            _print_results(results, benchmarks, previous_ratios)
    if plot is not None:
        plot_scaling(results, plot)


class _UvloopRuntime(CommandRuntime):
    """Uses the same event loop as the services, because a baseline in a slower one would flatter them."""

    def run[R](self, work: Coroutine[Any, Any, R]) -> R:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(work)


def _select_benchmarks(names: Iterable[str]) -> tuple[Benchmark, ...]:
    unknown = [name for name in names if name not in BENCHMARKS]
    if unknown:
        raise UsageError(f"unknown benchmark {unknown[0]!r}; choose from {', '.join(BENCHMARKS)}")
    return tuple(BENCHMARKS[name] for name in dict.fromkeys(names))


def _read_saved_ratios(path: Path) -> dict[tuple[str, str, str], float]:
    """Return the ratio of each measurement in a saved result file. Ratios to different baselines do not compare."""
    name, text = read_input_file(path)
    try:
        results = msgspec.convert(parse_json(text), BenchmarkResults)
    except (msgspec.MsgspecError, LimitError) as error:
        raise UsageError(f"{name} is not output of `holdfast bench --json`: {error}") from error
    return {
        (result.name, measurement.name, measurement.baseline): measurement.ratio
        for result in results.benchmarks
        for measurement in result.measurements
    }


async def _run_trials(benchmarks: Sequence[Benchmark], runs: int, trials: dict[str, list[Trial]]) -> None:
    """Run each benchmark once to warm up, then `runs` times."""
    for benchmark in benchmarks:
        async with AsyncExitStack() as stack:
            rigs = [await stack.enter_async_context(start_rig(benchmark.topology))] if benchmark.topology else []
            for run in track(range(runs + 1), benchmark.name, console=get_console(stderr=True), transient=True):
                trial = await benchmark.measure(*rigs)
                if run:
                    trials.setdefault(benchmark.name, []).append(trial)


def _print_results(
    results: Sequence[BenchmarkResult],
    benchmarks: Sequence[Benchmark],
    previous_ratios: dict[tuple[str, str, str], float] | None,
) -> None:
    rows = []
    titles = {
        (benchmark.name, target.name): target.display_title for benchmark in benchmarks for target in benchmark.targets
    }
    for result in results:
        for measurement in result.measurements:
            previous = (previous_ratios or {}).get((result.name, measurement.name, measurement.baseline))
            change = () if previous_ratios is None else ("-" if previous is None else f"{previous:.2f} x",)
            rows.append(
                (
                    result.name,
                    titles.get((result.name, measurement.name)) or measurement.name,
                    *_format_result_row(measurement),
                    *change,
                )
            )
    print_table((*_COLUMNS, *(() if previous_ratios is None else ("BEFORE",))), rows)
    for result in results:
        if result.timeline is not None:
            print_timeline(result.timeline)


def _format_result_row(measurement: MeasurementResult) -> tuple[object, ...]:
    return (
        _format_amount(measurement.median, measurement.unit),
        _format_amount(measurement.p99, measurement.unit),
        measurement.baseline,
        _format_amount(measurement.baseline_median, measurement.unit),
        f"{measurement.ratio:.2f} x",
        f"{measurement.lowest_ratio:.2f} to {measurement.highest_ratio:.2f}",
        f"{measurement.max_ratio:g} x",
        "" if measurement.meets_target else Text("missed", style="yellow"),
    )


def _format_amount(value: float, unit: str) -> str:
    return f"{value * _MS_PER_S:.3g} ms" if unit == "s" and value < 1 else f"{value:.3g} {unit}"

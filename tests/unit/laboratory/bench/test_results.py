"""Summarising trials. The samples are fixed, and nothing is measured."""

from pathlib import Path

import pytest

from holdfast.services.laboratory.bench.benchmark import (
    Benchmark,
    BenchmarkTarget,
    SamplesWithBaseline,
    ScalingPoint,
    Trial,
)
from holdfast.services.laboratory.bench.results import percentile, summarise_trials
from holdfast.services.laboratory.bench.table import BENCHMARKS


def benchmark(*goals: BenchmarkTarget) -> Benchmark:
    return Benchmark("example", goals, BENCHMARKS["lease"].measure)


def test_ratio_is_the_median_of_each_run_against_its_own_baseline() -> None:
    """A system that is slow during one run is also slow for that run's baseline."""
    usual, slow, odd = (
        SamplesWithBaseline((2.0,), (1.0,)),
        SamplesWithBaseline((20.0,), (10.0,)),
        SamplesWithBaseline((5.0,), (1.0,)),
    )
    summary = summarise_trials(
        benchmark(BenchmarkTarget("figure", "floor", 3.0)), [Trial((comparison,)) for comparison in (usual, slow, odd)]
    )
    (figure,) = summary.measurements
    assert (figure.ratio, figure.lowest_ratio, figure.highest_ratio) == (2.0, 2.0, 5.0)
    assert (summary.ratio, summary.max_ratio, summary.meets_target, summary.runs) == (2.0, 3.0, True, 3)


def test_benchmark_is_judged_by_its_worst_figure() -> None:
    goals = (BenchmarkTarget("near", "floor", 10.0), BenchmarkTarget("far", "floor", 1.1))
    summary = summarise_trials(
        benchmark(*goals), [Trial((SamplesWithBaseline((4.0,), (1.0,)), SamplesWithBaseline((1.5,), (1.0,))))]
    )
    assert (summary.ratio, summary.max_ratio, summary.meets_target) == (1.5, 1.1, False)


def test_goal_may_compare_the_99th_percentile() -> None:
    samples = SamplesWithBaseline((1.0,) * 9 + (6.0,), (1.0,) * 9 + (3.0,))
    summary = summarise_trials(benchmark(BenchmarkTarget("figure", "floor", 3.0, percentile=99)), [Trial((samples,))])
    assert summary.ratio == 2.0


@pytest.mark.parametrize(("percent", "sample"), [(1, 1), (50, 2), (51, 3), (99, 4), (100, 4)])
def test_a_percentile_is_a_sample(percent: int, sample: int) -> None:
    assert percentile([4, 1, 3, 2], percent) == sample


def test_growth_is_the_median_of_the_runs_at_each_size() -> None:
    trials = [
        Trial(
            (SamplesWithBaseline((1.0,), (1.0,)),),
            scaling=(ScalingPoint("time", 16, value), ScalingPoint("time", 64, 9.0)),
        )
        for value in (2.0, 8.0, 3.0)
    ]
    summary = summarise_trials(benchmark(BenchmarkTarget("figure", "floor", 3.0)), trials)
    assert summary.scaling == (ScalingPoint("time", 16, 3.0), ScalingPoint("time", 64, 9.0))


def test_the_manual_lists_every_target_and_says_which_are_missed():
    page = (Path(__file__).parents[4] / "contributing/benchmarks.md").read_text()
    rows = {tuple(cells[:2]): cells for line in page.splitlines() if (cells := line.strip("| ").split(" | "))}
    for benchmark in BENCHMARKS.values():
        for target in benchmark.targets:
            *_, ratio, stated = rows[f"`{benchmark.name}`", target.display_title or target.name]
            assert stated == f"{target.max_ratio:g}" + ", **missed**" * (float(ratio) > target.max_ratio)

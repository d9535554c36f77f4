"""The definition of a benchmark: its targets, each relative to a baseline, and the function that measures them."""

from collections.abc import Awaitable, Callable

import msgspec

from holdfast.shared.history.timeline import Timeline


class BenchmarkTarget(msgspec.Struct, frozen=True):
    """One measurement, its baseline, and the highest acceptable ratio between them.

    `percentile` selects the sample of a trial that is compared; 50 is the median.
    """

    name: str
    baseline: str
    max_ratio: float
    percentile: int = 50
    unit: str = "s"
    display_title: str = ""  # shown instead of `name`, which must stay stable for `--against`


class SamplesWithBaseline(msgspec.Struct, frozen=True):
    """The samples of one measurement in one trial, and those of its baseline, taken at the same time."""

    measured: tuple[float, ...]
    baseline: tuple[float, ...]


class ScalingPoint(msgspec.Struct, frozen=True):
    """One point of a scaling curve: with `size` ports or hosts, the cost is `value` times that with one."""

    curve: str
    size: int
    value: float


class Trial(msgspec.Struct, frozen=True):
    """One run of a benchmark: a comparison for each target, scaling curves, and the timeline of a recovery."""

    comparisons: tuple[SamplesWithBaseline, ...]
    scaling: tuple[ScalingPoint, ...] = ()
    timeline: Timeline | None = None


class Benchmark(msgspec.Struct, frozen=True):
    """One benchmark. `measure` receives a rig with this `topology`, or no argument if that is empty."""

    name: str
    targets: tuple[BenchmarkTarget, ...]
    measure: Callable[..., Awaitable[Trial]]
    topology: str = ""

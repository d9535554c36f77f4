"""`holdfast explore --compare`: compare Holdfast with other policies for coordinating hotplug and recovery."""

import statistics
from pathlib import Path
from typing import Final

import msgspec
from rich.progress import track

from holdfast.services.laboratory.simulation.generator.campaign import map_seeds_in_parallel
from holdfast.services.laboratory.simulation.kernel_models.comparison import score_all_policies
from holdfast.services.laboratory.simulation.kernel_models.scoring import PolicyScore
from holdfast.shared.terminal.output import print_json, print_line
from holdfast.shared.terminal.plots import new_figure, save_figure, validate_plot_path
from holdfast.shared.terminal.rich_output import get_console, print_table

_QUANTILE_COUNT: Final = 100
_COLUMN_TITLES: Final = {
    "policy": "POLICY", "lost": "LOST", "missed": "MISSED", "masks_left": "MASKS LEFT",
    "overlapping_resets": "OVERLAPPING",
    "lock_out_max": "MAX BLOCKED", "recovery_median": "MEDIAN", "recovery_p99": "P99",
}  # fmt: skip


class PolicyTotals(msgspec.Struct, frozen=True, kw_only=True):
    """The totals of one policy over all simulation runs. Times are in seconds."""

    policy: str
    runs: int = msgspec.field(name="worlds")
    lost: int
    missed: int
    masks_left: int
    overlapping_resets: int
    lock_out_max: float
    recovery_median: float
    recovery_p99: float
    never_recovered: int


def compare_policies(seeds: range, *, jobs: int, plot: Path | None, as_json: bool) -> None:
    """Run the same simulations under each policy, print the table, and optionally plot it."""
    validate_plot_path(plot)
    totals: dict[str, PolicyScore] = {}
    compared = map_seeds_in_parallel(score_all_policies, seeds, jobs=jobs)
    for scores in track(compared, "runs", len(seeds), console=get_console(stderr=True), transient=True):
        for policy, score in scores.items():
            totals[policy] = totals[policy] + score if policy in totals else score
    rows = [_summarise_policy(policy, score) for policy, score in totals.items()]
    if plot is not None:
        _plot_failures(rows, plot)
    if as_json:
        print_json(*rows)
        return
    cells = ([getattr(row, field) for field in _COLUMN_TITLES] for row in rows)
    table = [[f"{cell:.2f}" if isinstance(cell, float) else cell for cell in row] for row in cells]
    print_table(
        tuple(_COLUMN_TITLES.values()), table, title=f"Totals of {len(seeds)} simulation runs; times in seconds"
    )
    print_line("Every row except Holdfast is a model of that policy, not a measurement of a real kernel.")


def _summarise_policy(policy: str, score: PolicyScore) -> PolicyTotals:
    times = sorted(score.recovery_times_s) or [0.0]
    return PolicyTotals(
        policy=policy,
        runs=score.runs,
        lost=score.lost_devices,
        missed=score.missed_changes,
        masks_left=score.masks_left,
        overlapping_resets=score.overlapping_resets,
        lock_out_max=round(max(score.blocked_times_s, default=0.0), 2),
        recovery_median=round(statistics.median(times), 2),
        recovery_p99=round(times[len(times) * (_QUANTILE_COUNT - 1) // _QUANTILE_COUNT], 2),
        never_recovered=score.unrecovered_errors,
    )


def _plot_failures(rows: list[PolicyTotals], path: Path) -> None:
    """Plot the failures of each policy as stacked bars. Raises Failure if plotting fails."""
    figure = new_figure()
    axes = figure.subplots()
    offsets = [0] * len(rows)
    for field, label in (
        ("lost", "devices removed despite a successful reset"),
        ("missed", "card changes missed or handled twice"),
        ("masks_left", "slots left masked"),
        ("overlapping_resets", "overlapping resets"),
    ):
        values = [getattr(row, field) for row in rows]
        axes.barh([row.policy for row in rows], values, left=offsets, label=label)
        offsets = [left + value for left, value in zip(offsets, values, strict=True)]
    axes.invert_yaxis()
    axes.set_xlabel(f"total in {rows[0].runs} simulation runs (all but Holdfast are models)")
    figure.legend(loc="outside lower center", ncols=2, fontsize="small")
    save_figure(figure, path)

"""Run many simulations in parallel, and minimize those that violate an invariant."""

import multiprocessing
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import islice
from typing import Final, TypeVar

import msgspec

from holdfast.shared.protocol.fabric import Mode

from .execute import run_plan
from .hardware_traits import add_hardware_traits
from .health_plan import add_health_checks
from .hold_plan import add_awkward_holds
from .plan import generate_plan
from .simulation_run import RunOutcome

T = TypeVar("T")
_RUNS_PER_BATCH: Final = 50  # for each worker; a batch's results wait for each other
_RUNS_PER_WORKER: Final = 500  # then it is replaced, which frees leaked memory


def map_seeds_in_parallel(work: Callable[[int], T], seeds: Iterable[int], *, jobs: int) -> Iterator[T]:
    """Apply `work` to each seed in `jobs` worker processes, and yield the results in order."""
    if jobs == 1:
        yield from map(work, seeds)
        return
    remaining = iter(seeds)
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, mp_context=context, max_tasks_per_child=_RUNS_PER_WORKER) as pool:
        try:
            while batch := tuple(islice(remaining, jobs * _RUNS_PER_BATCH)):
                yield from pool.map(work, batch)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


def run_seeds(seeds: Iterable[int], *, jobs: int, faults: bool = True, mode: Mode = Mode.OWN) -> Iterator[RunOutcome]:
    """Run one simulation for each seed, and yield the outcomes. Only those of failed runs include events."""
    return map_seeds_in_parallel(partial(_run_seed, faults=faults, mode=mode), seeds, jobs=jobs)


def _run_seed(seed: int, *, faults: bool, mode: Mode) -> RunOutcome:
    plan = add_awkward_holds(add_hardware_traits(generate_plan(seed, faults=faults, mode=mode)))
    outcome = run_plan(add_health_checks(plan))
    return outcome if outcome.violations else msgspec.structs.replace(outcome, events=())


def minimize_failure(outcome: RunOutcome, *, report: Callable[[str], None] = lambda _: None) -> RunOutcome:
    """Remove actions from a failing plan for as long as it still fails. Return the smallest failing outcome."""
    assert outcome.violations
    made_progress = True
    while made_progress:
        made_progress = False
        for left_out in outcome.plan.actions:
            rest = tuple(action for action in outcome.plan.actions if action is not left_out)
            candidate = run_plan(msgspec.structs.replace(outcome.plan, actions=rest))
            if candidate.violations:
                report(f"still fails with {len(rest)} events")
                outcome = candidate
                made_progress = True
                break
    return outcome

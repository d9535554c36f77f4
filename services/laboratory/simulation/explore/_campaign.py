"""Many worlds, several at once; and how one that breaks a promise is made smaller."""

import multiprocessing
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import islice
from typing import Final, TypeVar

import msgspec

from ._plan import draw_plan, draw_protect_plan
from ._run import explore
from ._world import WorldOutcome

T = TypeVar("T")
_BATCH: Final = 50  # worlds for each process, of which the results wait for one another
_LIVES: Final = 500  # worlds that one process runs: what the interpreter keeps of them ends with it


def in_parallel(work: Callable[[int], T], seeds: Iterable[int], *, jobs: int) -> Iterator[T]:
    """Do something for each seed, `jobs` at once, each in a process that has done nothing else lately; yield in order."""
    if jobs == 1:
        yield from map(work, seeds)
        return
    left = iter(seeds)
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, mp_context=context, max_tasks_per_child=_LIVES) as pool:
        try:
            while batch := tuple(islice(left, jobs * _BATCH)):
                yield from pool.map(work, batch)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


def explore_seeds(
    seeds: Iterable[int], *, jobs: int, faults: bool = True, protect: bool = False
) -> Iterator[WorldOutcome]:
    """Run a world for each seed, `jobs` at once; yield what became of each. Facts only where one failed."""
    return in_parallel(partial(_explore_seed, faults=faults, protect=protect), seeds, jobs=jobs)


def _explore_seed(seed: int, *, faults: bool, protect: bool) -> WorldOutcome:
    outcome = explore((draw_protect_plan if protect else draw_plan)(seed, faults=faults))
    return outcome if outcome.broken else msgspec.structs.replace(outcome, facts=())


def shrink(outcome: WorldOutcome, *, tell: Callable[[str], None] = lambda _: None) -> WorldOutcome:
    """Leave out everything that a failure does not need; return the smallest world found in which something is broken."""
    assert outcome.broken
    smaller = True
    while smaller:
        smaller = False
        for left_out in outcome.plan.happenings:
            rest = tuple(happening for happening in outcome.plan.happenings if happening is not left_out)
            tried = explore(msgspec.structs.replace(outcome.plan, happenings=rest))
            if tried.broken:
                tell(f"still fails with {len(rest)} events")
                outcome, smaller = tried, True
                break
    return outcome

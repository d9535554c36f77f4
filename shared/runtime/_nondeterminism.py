"""The sources of nondeterminism outside the event loop: the wall clock, random ids and CPU time.

No decision depends on them. The wall clock only timestamps events, random ids only need to be unique, and CPU time only
paces the diagnosis. A simulation replaces them, so that a seed reproduces a run exactly.
"""

import contextlib
import secrets
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime


def _now() -> datetime:
    return datetime.now(UTC)


_clock_and_id_sources: list[tuple[Callable[[], datetime], Callable[[int], str]]] = [(_now, secrets.token_hex)]


def wall_clock() -> datetime:
    """Return the date and time, in UTC."""
    return _clock_and_id_sources[-1][0]()


def random_id(size: int) -> str:
    """Return `size` random bytes as hexadecimal digits."""
    return _clock_and_id_sources[-1][1](size)


def cpu_time_s() -> float:
    """Return the CPU time of this thread. In a simulation it is always 0."""
    return time.thread_time() if len(_clock_and_id_sources) == 1 else 0.0


@contextlib.contextmanager
def override_clock_and_ids(clock: Callable[[], datetime], ids: Callable[[int], str]) -> Iterator[None]:
    """Use a simulation's wall clock and id generator inside the block."""
    _clock_and_id_sources.append((clock, ids))
    try:
        yield
    finally:
        _clock_and_id_sources.pop()

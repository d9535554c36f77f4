"""Read a log oldest first, even if its file begins with the newest line, as after `journalctl -r`."""

from collections.abc import Iterable, Iterator
from itertools import chain, islice, pairwise
from typing import Final

from ._calendar import Calendar
from ._log_line import TruncatedLineError, split_timestamp
from ._spool import LineSpool

_SAMPLE_LINES: Final = 200
_MAX_JITTER_S: Final = 0.1  # between the clocks of two CPUs


def order_oldest_first(lines: Iterable[str]) -> tuple[Iterable[str], bool]:
    """Return a log's lines oldest first, and whether they were reversed (as by `journalctl -r`)."""
    rest = iter(lines)
    head = list(islice(rest, _SAMPLE_LINES))
    calendar = Calendar()
    stamps = [timestamp for line in head if (timestamp := _absolute_timestamp(line, calendar)) is not None]
    steps = [later - earlier for earlier, later in pairwise(stamps) if later != earlier]
    backward = [step for step in steps if step < 0]
    is_jitter = len(backward) == 1 and backward[0] > -_MAX_JITTER_S
    is_newest_first = len(backward) > len(steps) / 2 and not is_jitter
    in_file_order = chain(head, rest)
    return (_reverse(in_file_order) if is_newest_first else in_file_order), is_newest_first


def _reverse(lines: Iterable[str]) -> Iterator[str]:
    with LineSpool[str]() as spool:
        for line in lines:
            spool.append(line)
        yield from reversed(spool)


def _absolute_timestamp(text: str, calendar: Calendar) -> float | None:
    try:
        stamp = split_timestamp(text)
    except TruncatedLineError:
        return None
    if stamp.timestamp is None or stamp.is_relative:
        return None
    return stamp.timestamp if stamp.date is None else calendar.place(stamp.timestamp, stamp.date)

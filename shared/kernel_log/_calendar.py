"""Count the days between the lines of a log, whose dates may lack a year, and may name the month in any language."""

import datetime as dt
import re
from functools import lru_cache
from typing import Final, NamedTuple

DAY_S: Final = 86_400.0
_MONTH_NAMES: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH_REGEX: Final = re.compile(
    r"(?:(?:(?P<year>\d{4})[-/.])?(?<!\d)(?P<number>\d\d)[-/.]|(?<![a-z])(?P<name>[a-z]{3})[a-z]*\.? *)$", re.IGNORECASE
)
_COMMON_YEAR = 2001
_LEAP_YEAR = 2004
_DAYS_PER_YEAR: Final = 365
_MIN_MONTH_DAYS: Final = 28
_MAX_STEP_BACK_DAYS: Final = 31  # without a year, a date that seems to be further back is one of the next year


class LoggedDate(NamedTuple):
    """The date of a line. None: the line lacks that part, or the month's name is not English."""

    year: int | None
    month: int | None
    day: int


@lru_cache(maxsize=64)
def parse_date(before_day: str, day: str, year: str | None) -> LoggedDate:
    """Return the date of a timestamp. `year` is one that follows the time, as in the output of `dmesg -T`."""
    month = None
    if (match := _MONTH_REGEX.search(before_day)) is not None:
        year = year or match["year"]
        if match["number"]:
            month = int(match["number"])
        elif match["name"].lower() in _MONTH_NAMES:
            month = _MONTH_NAMES.index(match["name"].lower()) + 1
    return LoggedDate(int(year) if year else None, month, int(day))


def _count_days(start: LoggedDate, end: LoggedDate) -> int:
    """Return the days from one line to the next. A month of unknown length ends with the last day that was logged."""
    usual_year = _LEAP_YEAR if (2, 29) in {start[1:], end[1:]} else _COMMON_YEAR
    years = (start.year, end.year) if start.year and end.year else None
    first, last = years or (usual_year, usual_year)
    try:
        days = (dt.date(last, end.month or 0, end.day) - dt.date(first, start.month or 0, start.day)).days
    except ValueError:
        is_next_month = start.day >= _MIN_MONTH_DAYS and end.day < _MIN_MONTH_DAYS // 2
        return end.day if is_next_month else end.day - start.day
    return days if years else (days + _MAX_STEP_BACK_DAYS) % _DAYS_PER_YEAR - _MAX_STEP_BACK_DAYS


class Calendar:
    """Places the lines of one log on one time axis, which begins with the month of its first date."""

    def __init__(self) -> None:
        self._date: LoggedDate | None = None
        self._month_start_s = 0.0

    def place(self, timestamp: float, date: LoggedDate) -> float:
        """Return the time of the next line, whose `timestamp` counts from the start of its month."""
        if self._date is not None and date != self._date:
            self._month_start_s += (self._date.day + _count_days(self._date, date) - date.day) * DAY_S
        self._date = date
        return self._month_start_s + timestamp

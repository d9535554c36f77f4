"""Recognise a line as `dmesg`, `journalctl` or syslog has written it, which needs no unwrapping and no searching.

Nearly every line of a long log is such a *plain* line. tests/unit/kernel_log/test_fast_path.py checks that the reader's
general path gives the same result for it.
"""

import re
from typing import Final

from ._calendar import parse_date
from ._log_line import TimestampedLine, strip_leading_noise, wall_clock_seconds

# `re` matches `(?:x|)` twice as fast as `(?:x)?`.
_PLAIN_LINE_REGEX: Final = re.compile(
    r"(?:<\d>|)"
    r"(?:\[?(?P<month>[A-Z][a-z][a-z] (?:[A-Z][a-z][a-z] |) ?|\d{4}-\d\d-)(?P<day>\d\d?)[ T]"
    r"(?P<hours>\d\d):(?P<minutes>\d\d):(?P<seconds>\d\d(?:[.,]\d{1,9}|))(?:[+-][\d:]{4,5}|Z| (?P<year>\d{4})\]|) "
    r"(?:(?P<host>[A-Za-z][\w.-]{0,80}) kernel: |)|)"
    r"(?:\[ {0,9}(?P<uptime>\d{1,9}\.\d{6})\](?:\[ *[TC]\d+\]|) (?:(?P<later_host>[A-Za-z][\w.-]*+) kernel: |)|)",
    re.ASCII,
)
# A line is not plain if the rest of it has one of these. Each names the module that would act on it.
UNUSUAL_BODY_CLUES: Final = (
    r"^$|\s$",  # _reader
    r"\[ *\+?\d+[.,]\d|^\[ *[TC]?[\d.]*(?:\]|$)|kernel(?:\[\d+\])?(?::| - -)",  # _log_line
    r"Linux version",  # _boots
    r'","|=3D|=20$|=C2=A0',  # _unwrap
    r'PRIORITY|"pri"',  # _levels
    r">$",  # _screen_edge
)


def split_plain_line(text: str) -> TimestampedLine | None:
    """Split a line as `split_timestamp` does, and add its host. Return None if it does not begin plainly."""
    head = _PLAIN_LINE_REGEX.match(text)
    assert head is not None
    month, day, _, _, _, year, host, uptime, later_host = head.groups()
    body = text[head.end() :]
    if uptime is not None:
        seconds = float(uptime)
        return TimestampedLine(seconds, body, False, seconds, None, host or later_host)
    if day is None or body[:1].isspace() or strip_leading_noise(body) != body:
        return None
    date = parse_date(month, day, year)
    return TimestampedLine(wall_clock_seconds(head), body, False, None, date, host)

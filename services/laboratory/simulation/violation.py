"""The violations that the checkers report, each with its kind of harm. No I/O."""

import traceback
from collections.abc import Iterable
from enum import StrEnum

import msgspec


class Harm(StrEnum):
    """The kind of harm that a violation does. No run of a release may do harm (contributing/testing.md#harm)."""

    NONE = "none"  # such as a delay, a needless recovery, or a gap in the records
    LOST_CARD = "lost card"  # a working card is removed or left dead
    STUCK_MASK = "stuck mask"
    WRONG_DEVICE = "wrong device"
    LOST_DATA = "lost data"
    FALSE_RESULT = "false result"
    UNKNOWN = "unknown"  # the checks could not finish, or may have crashed themselves; this counts as harm


class Violation(msgspec.Struct, frozen=True):
    """One finding of a checker. `text` begins with the number of the guarantee, if there is one."""

    harm: Harm
    text: str

    @property
    def is_harm(self) -> bool:
        """Whether it blocks a release."""
        return self.harm is not Harm.NONE

    def __str__(self) -> str:
        label = f"harm: {self.harm}" if self.is_harm else "no harm"
        return f"[{label}] {self.text}"


def sort_harm_first(violations: Iterable[Violation]) -> tuple[Violation, ...]:
    """Order the violations of a run, which is reported and minimized by its first one."""
    return tuple(sorted(violations, key=lambda violation: not violation.is_harm))


def describe_crash(error: BaseException, place: str = "") -> str:
    """Return a text whose first line names an exception and the place of it, followed by its traceback."""
    trace = "".join(traceback.format_exception(error)).rstrip()
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return f"crash: {error!r}{place and f' in {place}'}\n{trace}"

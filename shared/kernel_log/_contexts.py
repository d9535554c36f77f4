"""Decide which repetitions of a message a flood must keep, because they may mean something else than the earlier ones.

The same error is harmless during a probe or a resume, and the same removal after a press of the button. So a repetition
is compared by what has been logged shortly before it (tests/unit/diagnosis/test_added_lines.py).
"""

from bisect import bisect_left
from collections.abc import Hashable
from typing import Final

from holdfast.shared.pcie import Address

from . import logged
from .logged import LogEvent

_AGE_LIMITS_S: Final = (0.1, 15.0, 90.0)  # one failed call, a probe or a resume, and a recovery
_AGE_LIMITS_IN_LINES: Final = (1, 100, 100)  # for a log without timestamps
_CONTEXT_DEPENDENT_TYPES: Final = (logged.KernelDecision, logged.HungTask, logged.Unreachable, logged.Retraining)


def depends_on_context(event: LogEvent) -> bool:
    """Return whether an event may or may not show a fault. An error report has one meaning wherever it is."""
    if isinstance(event, logged.ClassifiedLine):
        return event.is_pcie_evidence or bool(event.traits)
    return isinstance(event, _CONTEXT_DEPENDENT_TYPES)


def _classify_age(earlier: LogEvent, event: LogEvent) -> int:
    if earlier.at is None or event.at is None:
        return bisect_left(_AGE_LIMITS_IN_LINES, event.line - earlier.line)
    return bisect_left(_AGE_LIMITS_S, abs(event.at - earlier.at))


def _get_type(event: LogEvent) -> Hashable:
    if isinstance(event, logged.ClassifiedLine):
        return event.kinds, event.traits
    return event.what if isinstance(event, logged.KernelDecision) else type(event)


class RecentEvents:
    """The last event of each type, for each function and for the host as a whole."""

    def __init__(self) -> None:
        self._last_by_type_by_function: dict[Address | None, dict[Hashable, LogEvent]] = {}
        self._previous: LogEvent | None = None

    def add(self, event: LogEvent) -> None:
        """Record an event."""
        self._previous = event
        function = getattr(event, "function", None)
        if function is not None or not isinstance(event, logged.ClassifiedLine) or event.kinds:
            self._last_by_type_by_function.setdefault(function, {})[_get_type(event)] = event

    def describe_context(self, event: LogEvent, first: LogEvent) -> Hashable:
        """Return a value that two repetitions have in common if their context is alike. `first`: of their series."""
        ages = frozenset(
            (function, kind, age)
            for function in {getattr(event, "function", None), None}
            for kind, earlier in self._last_by_type_by_function.get(function, {}).items()
            if (age := _classify_age(earlier, event)) < len(_AGE_LIMITS_S)
        )
        previous = self._previous
        is_same_call = isinstance(previous, logged.ClassifiedLine) and not _classify_age(previous, event)
        return ages, _classify_age(first, event), getattr(previous, "traits", None) if is_same_call else None

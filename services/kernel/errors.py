"""Rate-limit error events to one per second, function and severity, while counting every error."""

import asyncio
from collections import Counter
from collections.abc import Callable
from datetime import datetime
from typing import Final

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import ErrorData

_MIN_EVENT_INTERVAL_S: Final = 1.0  # between two events of the same function and severity

_FunctionAndSeverity = tuple[Address, str]


class ErrorRateLimiter:
    """Publishes the first error of each function and severity at once, and later ones as periodic totals."""

    def __init__(self, publish: Callable[[ErrorData, datetime | None], object]) -> None:
        self._publish = publish
        self._totals: dict[_FunctionAndSeverity, Counter[str]] = {}
        self._timers: dict[_FunctionAndSeverity, asyncio.TimerHandle] = {}
        self._suppressed_error_and_count: dict[_FunctionAndSeverity, tuple[ErrorData, int]] = {}

    def add_error(self, error: ErrorData, at: datetime | None) -> None:
        """Count an error that occurred at a time, and publish it now or at the end of the current interval."""
        key = error.function, error.event_type
        self._totals.setdefault(key, Counter()).update(error.names)
        if key in self._timers:
            self._suppressed_error_and_count[key] = error, self._suppressed_error_and_count.get(key, (error, 0))[1] + 1
        else:
            self._publish_and_start_interval(key, error, 0, at)

    def flush_and_close(self) -> None:
        """Publish the suppressed errors and cancel the timers."""
        for key, timer in tuple(self._timers.items()):
            timer.cancel()
            if key in self._suppressed_error_and_count:
                self._publish(self._with_counts(key, *self._suppressed_error_and_count.pop(key)), None)
        self._timers.clear()

    def _publish_and_start_interval(
        self, key: _FunctionAndSeverity, error: ErrorData, suppressed: int, at: datetime | None = None
    ) -> None:
        self._publish(self._with_counts(key, error, suppressed), at)
        self._timers[key] = asyncio.get_running_loop().call_later(_MIN_EVENT_INTERVAL_S, self._on_interval_end, key)

    def _on_interval_end(self, key: _FunctionAndSeverity) -> None:
        del self._timers[key]
        if key in self._suppressed_error_and_count:
            error, count = self._suppressed_error_and_count.pop(key)
            self._publish_and_start_interval(key, error, count - 1)

    def _with_counts(self, key: _FunctionAndSeverity, error: ErrorData, suppressed: int) -> ErrorData:
        return msgspec.structs.replace(error, counts=dict(self._totals[key]), suppressed_count=suppressed)

"""Limit the log output that a peer can cause: truncate long values and rate-limit repeated lines."""

import time
from collections import defaultdict
from typing import Any, Final

import msgspec
import structlog

from holdfast.shared.protocol.events import EventType
from holdfast.shared.runtime._traces import TRACE_MERGED_LOG_EVENT

from ._events import RECOVERY_OBSERVED_LOG_EVENT, RECOVERY_REQUESTED_LOG_EVENT

MAX_VALUE_CHARS: Final = 1000
MAX_REPEATS_PER_PERIOD: Final = 20
_RATE_LIMIT_PERIOD_S: Final = 60.0
_MAX_TRACKED_LINES: Final = 1000  # a peer can invent any number of addresses
_LINE_IDENTITY_KEYS: Final = ("event", "host", "port", "function")
# These events record recoveries.
_EVENTS_EXEMPT_FROM_RATE_LIMIT: Final = frozenset(
    {*EventType, RECOVERY_REQUESTED_LOG_EVENT, RECOVERY_OBSERVED_LOG_EVENT, TRACE_MERGED_LOG_EVENT}
)


def truncate_long_values(_logger: Any, _method: str, event: dict[str, Any]) -> dict[str, Any]:
    """Truncate long strings, such as text from a peer, and note their original length."""
    return {
        key: f"{value[:MAX_VALUE_CHARS]}… ({len(value)} characters)"
        if isinstance(value, str) and len(value) > MAX_VALUE_CHARS
        else value
        for key, value in event.items()
    }


class _RateWindow(msgspec.Struct):
    start_time: float = float("-inf")
    line_count: int = 0


class LogRateLimiter:
    """Drops lines that repeat too often. The next line that is written reports how many were dropped."""

    def __init__(self) -> None:
        self._windows: defaultdict[tuple[Any, ...], _RateWindow] = defaultdict(_RateWindow)

    def __call__(self, _logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
        if method == "debug" or event["event"] in _EVENTS_EXEMPT_FROM_RATE_LIMIT:
            return event
        if len(self._windows) > _MAX_TRACKED_LINES:
            self._windows.clear()
        window = self._windows[tuple(map(event.get, _LINE_IDENTITY_KEYS))]
        now = time.monotonic()
        window.line_count += 1
        if now - window.start_time < _RATE_LIMIT_PERIOD_S:
            if window.line_count > MAX_REPEATS_PER_PERIOD:
                raise structlog.DropEvent
            return event
        dropped = window.line_count - 1 - MAX_REPEATS_PER_PERIOD
        window.start_time = now
        window.line_count = 1
        return event | {"unwritten": dropped} if dropped > 0 else event

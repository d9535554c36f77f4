"""Decide when the monitor evaluates its host again. No I/O."""

from typing import Final

from holdfast.shared.health import Health
from holdfast.shared.protocol.hosts import SUMMARY_INTERVAL_S

SETTLE_S: Final = 1.0  # after an event; most recoveries have ended by then, and are not disturbed by queries
MIN_PAUSE_S: Final = 3.0  # between two evaluations, however many events arrive


def next_interval_s(previous: Health | None, current: Health, previous_interval_s: float) -> float:
    """Return the time until the next evaluation if no event arrives. `previous` is None after the first one.

    A service that starts or restarts publishes no event. A new problem is therefore checked again soon, and then at
    growing intervals.
    """
    if current is Health.HEALTHY:
        return SUMMARY_INTERVAL_S
    return MIN_PAUSE_S if current is not previous else min(2 * previous_interval_s, SUMMARY_INTERVAL_S)

"""Decide whether two events have one cause. No I/O.

Their trace ids say so. The clock decides only if no cause was recorded: events before 0.11.0 and corrected errors have
no id, and the ids of 0.11.0 and of the kernel service were themselves inferred from the time.
"""

from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Final

from holdfast.shared.protocol.events import Event, LeaseOpened
from holdfast.shared.protocol.routes import User

# The longest times between two such events that count as related.
AROUND_LEASE: Final = timedelta(seconds=1)
KERNEL_ERROR_TO_LEASE: Final = timedelta(seconds=30)  # Linux starts a recovery at once; only its lease can be late
LOSS_TO_REMOVAL: Final = timedelta(seconds=60)  # a driver may need that long to unbind
STEP_TO_RESULT: Final = timedelta(seconds=90)  # the longest that `reset --escalate` waits
FUNCTION_TO_FUNCTION: Final = timedelta(seconds=5)  # in the enumeration of one card
ERROR_TO_FINDING: Final = timedelta(seconds=5)  # usually 1 s


def share_cause(event: Event, other: Event, otherwise_within: timedelta, handled: Collection[str] = ()) -> bool:
    """Return whether `event` has the cause of `other`, or one of those that its lease has `handled`."""
    if event.trace_id is not None and (event.trace_id == other.trace_id or event.trace_id in handled):
        return True
    return (
        not (has_recorded_cause(event) and has_recorded_cause(other)) and abs(event.at - other.at) <= otherwise_within
    )


def knows_cause(lease_events: Sequence[Event]) -> bool:
    """Return whether a lease has recorded its cause. A reset inside a hold has no lease of its own to say so."""
    opened = next(filter(None, (event.read(LeaseOpened) for event in lease_events)), None)
    return has_recorded_cause(lease_events[0]) and (opened is None or opened.knows_cause)


def has_recorded_cause(event: Event) -> bool:
    """Return whether an event has a recorded cause. The kernel service only infers its trace ids."""
    return event.trace_id is not None and event.service != User.KERNEL

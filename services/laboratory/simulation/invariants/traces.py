"""Check that each fault and each operation has one trace id in its events. No I/O."""

from collections.abc import Iterator, Sequence
from typing import Final

from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.protocol.events import Event, EventType, RecoveryProgress
from holdfast.shared.protocol.trace_context import TRACE_ID_PATTERN

_FAULTS: Final = frozenset(
    {EventType.CONTAINMENT_ENTERED, EventType.ERROR_FATAL, EventType.ERROR_NONFATAL, EventType.LINK_DOWN}
)


def check_trace_ids(history: Sequence[Event]) -> Iterator[Violation]:
    """Yield each fault without an id, and each event whose id is not that of its lease and its predecessor."""
    opened = (event for event in history if event.what is EventType.LEASE_OPENED)
    by_lease = {event.lease: event.trace_id for event in opened}
    for event in history:
        if event.what is EventType.LEASE_REFUSED:  # it names the lease in its way, and has the id of the request
            continue
        if (event.what in _FAULTS or event.lease in by_lease) and not TRACE_ID_PATTERN.fullmatch(event.trace_id or ""):
            yield Violation(Harm.NONE, f"P10: {event.what} of {event.port} by {event.service} has no trace id")
        progress = event.read(RecoveryProgress)
        for lease in (event.lease, progress and progress.continues):
            if lease in by_lease and by_lease[lease] != event.trace_id:
                yield Violation(
                    Harm.NONE, f"P10: {event.what} of {event.port} by {event.service} lacks the trace id of {lease}"
                )

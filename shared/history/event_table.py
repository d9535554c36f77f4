"""Build the rows of the event table, and count the errors of each function. No I/O."""

from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import Event, EventType

from .device_history import PastDevice


class RowSeverity(StrEnum):
    """The severity of a row, in ascending order. It follows the log levels of the events."""

    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class EventRow(msgspec.Struct, frozen=True):
    """One recovery, reset, hold or slot operation, or one error that none of them handled."""

    at: datetime
    severity: RowSeverity
    port: Address
    function: Address | None  # that reported the error; None if only the port is known
    error: str  # empty if there was none
    outcome: str = ""  # that of a lease is in its summary
    lease: str | None = None
    is_escalation: bool = False
    device: PastDevice = PastDevice()
    contained: str = ""  # the severity of the error that has triggered DPC, if that is known: fatal or nonfatal
    needs_recovery: bool = False  # an error without a lease, which may still get one


# The events that count as errors: their severity, label and counter.
_ERROR_DISPLAY_BY_EVENT_TYPE: Final = {
    EventType.ERROR_CORRECTABLE: (RowSeverity.WARNING, "Correctable", "correctable"),
    EventType.ERROR_NONFATAL: (RowSeverity.WARNING, "Non-fatal", "nonfatal"),
    EventType.ERROR_FATAL: (RowSeverity.ERROR, "Fatal", "fatal"),
    EventType.CONTAINMENT_ENTERED: (RowSeverity.ERROR, "DPC triggered", "dpc"),
    EventType.SLOT_POWER_FAULT: (RowSeverity.ERROR, "Power fault", None),
}
# A port that contains an error message does not forward it, so the containment is the only report of that error.
_COUNTER_BY_DPC_REASON: Final[dict[str | None, str]] = {"err_fatal": "fatal", "err_nonfatal": "nonfatal"}
_AER_EVENT_CLASSES: Final = (events.ErrorCorrectable, events.ErrorNonfatal, events.ErrorFatal)


def is_error(event: Event) -> bool:
    """Return whether an event reports a hardware error."""
    return event.what in _ERROR_DISPLAY_BY_EVENT_TYPE


def count_error(counters: dict[Address, Counter[str]], event: Event) -> None:
    """Add an event, and the reports that were suppressed before it, to the counters of its function."""
    if is_error(event) and (name := _ERROR_DISPLAY_BY_EVENT_TYPE[event.what][2]) is not None:
        aer = _read_aer_error(event)
        function, count = (event.port, 1) if aer is None else (aer.function, 1 + aer.suppressed_count)
        counters.setdefault(function, Counter())[name] += count
    containment = event.read(events.ContainmentEntered)
    if containment is not None and (name := _COUNTER_BY_DPC_REASON.get(containment.reason)) is not None:
        counters.setdefault(containment.source or event.port, Counter())[name] += 1


def build_error_row(event: Event) -> EventRow:
    """Return the row of an error that belongs to no lease."""
    severity = _ERROR_DISPLAY_BY_EVENT_TYPE[event.what][0]
    outcome = "Corrected by hardware" if event.what is EventType.ERROR_CORRECTABLE else "No recovery recorded"
    return EventRow(
        at=event.at,
        severity=severity,
        port=event.port,
        function=_reporting_function(event),
        error=_describe_error(event),
        outcome=outcome,
        contained=_find_contained_severity(event),
        needs_recovery=event.what not in {EventType.ERROR_CORRECTABLE, EventType.SLOT_POWER_FAULT},
    )


def build_lease_row(
    lease: str, port: Address, related_events: Sequence[Event], *, has_failed: bool, is_removal_requested: bool = False
) -> EventRow:
    """Return the row of a lease. Its error is the most severe uncorrectable one among its events."""
    errors = [event for event in related_events if is_error(event) and event.what is not EventType.ERROR_CORRECTABLE]
    errors.sort(key=lambda event: _reporting_function(event) == port)  # its Surprise Down follows a device's error
    worst = max(errors, key=lambda event: _rank(_ERROR_DISPLAY_BY_EVENT_TYPE[event.what][0]), default=None)
    event_types = {event.what for event in related_events}
    severities = [
        RowSeverity.ERROR if has_failed or EventType.QUARANTINE_ENTERED in event_types else RowSeverity.INFO,
        RowSeverity.WARNING
        if EventType.DEVICE_REMOVED in event_types and not is_removal_requested
        else RowSeverity.INFO,
        *(_ERROR_DISPLAY_BY_EVENT_TYPE[event.what][0] for event in errors),
    ]
    return EventRow(
        at=related_events[0].at,
        severity=max(severities, key=_rank),
        port=port,
        function=None if worst is None else _reporting_function(worst),
        error="" if worst is None else _describe_error(worst, related_events),
        lease=lease,
        contained="" if worst is None else _find_contained_severity(worst),
    )


def _find_contained_severity(event: Event) -> str:
    containment = event.read(events.ContainmentEntered)
    if containment is None:
        return ""
    found = {_COUNTER_BY_DPC_REASON.get(containment.reason), *(error.severity for error in containment.errors)}
    return next((severity for severity in _COUNTER_BY_DPC_REASON.values() if severity in found), "")


def _rank(severity: RowSeverity) -> int:
    return tuple(RowSeverity).index(severity)


def _read_aer_error(event: Event) -> events.ErrorData | None:
    return next((data for kind in _AER_EVENT_CLASSES if (data := event.read(kind)) is not None), None)


def _reporting_function(event: Event) -> Address | None:
    if (aer := _read_aer_error(event)) is not None:
        return aer.function
    containment = event.read(events.ContainmentEntered)
    return None if containment is None else containment.source


def list_error_names(event: Event, related_events: Iterable[Event]) -> Sequence[str]:
    """Return the names of an error. Those of a sender whose link was down are read later, by the recovery."""
    aer = _read_aer_error(event)
    containment = event.read(events.ContainmentEntered)
    names = (
        aer.names if aer else [name for error in (containment.errors if containment else ()) for name in error.names]
    )
    return names or [
        name
        for later in related_events
        if later.port == _reporting_function(event) and (status := later.read(events.RecoveryErrors)) is not None
        for report in status.reports
        for name in report.names
    ]


def _describe_error(event: Event, related_events: Sequence[Event] = ()) -> str:
    """Return an error's label and names; without any, the names of the others of its severity."""
    peers = (name for other in related_events if other.what is event.what for name in list_error_names(other, ()))
    names = dict.fromkeys(list_error_names(event, related_events) or peers)
    label = _ERROR_DISPLAY_BY_EVENT_TYPE[event.what][1]
    return f"{label}: {', '.join(names)}" if names else label

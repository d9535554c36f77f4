"""Build the events that the AER service publishes, each with the port it belongs to."""

from collections.abc import Iterator
from typing import Final

import msgspec

from holdfast.shared.pcie import Address, error_wording
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.protocol.events import (
    ErrorData,
    ErrorFatal,
    ErrorIgnored,
    ErrorNonfatal,
    EventData,
    IgnoreReason,
    make_error_event,
    make_unreadable_error_event,
)
from holdfast.shared.protocol.requests import Cause

from .scan import ErrorScan, RootErrorLatch
from .sources import ErrorGroup, ErrorSource

CAUSE_BY_SEVERITY: Final = {Severity.FATAL: Cause.AER_FATAL, Severity.NONFATAL: Cause.AER_NONFATAL}
NO_SOURCE_EXPLANATION: Final = "no function below the root port has a matching error status"


class PortEvent(msgspec.Struct, frozen=True):
    """An event to publish, with its port, cause and lease."""

    port: Address
    event: EventData
    cause: Cause | None = None
    lease: str | None = None


def is_uncorrectable(event: EventData) -> bool:
    """Return whether an event reports a new uncorrectable error, also one that is ignored."""
    if isinstance(event, ErrorIgnored):
        return event.severity is not Severity.CORRECTABLE and event.reason is not IgnoreReason.STALE
    return isinstance(event, ErrorFatal | ErrorNonfatal)


def error_events(group: ErrorGroup, scan: ErrorScan) -> Iterator[PortEvent]:
    """Yield an event for each error of a group, function by function, fatal errors first."""
    for source in group.sources:
        cause = CAUSE_BY_SEVERITY[source.severity]
        received = (_format_message_received(scan, source.severity, found=True),)
        if not source.reports:
            unreadable = make_unreadable_error_event(source.function, source.severity, received_lines=received)
            yield PortEvent(group.port, unreadable, cause)
        for report in source.reports:
            function = scan.topology.get(source.function)
            errors = scan.errors_by_function[source.function]
            yield PortEvent(group.port, make_error_event(function, errors, report, received_lines=received), cause)


def format_kernel_log_lines(group: ErrorGroup, scan: ErrorScan) -> tuple[str, ...]:
    """Return the errors of a group as lines in the format of the kernel log."""
    errors = (report.event for report in error_events(group, scan))
    return tuple(line for error in errors if isinstance(error, ErrorData) for line in error.text)


def ignored_event(group: ErrorGroup, scan: ErrorScan, reason: IgnoreReason, explanation: str) -> PortEvent:
    """Build the event that explains why an error group is not recovered."""
    lease = scan.masking_lease(group.port)
    event = ErrorIgnored(
        reason=reason,
        why=explanation,
        severity=group.severity,
        functions=tuple(source.function for source in group.sources),
        names=tuple(name for source in group.sources for name in source.error_names),
    )
    return PortEvent(group.port, event, CAUSE_BY_SEVERITY[group.severity], None if lease is None else lease.id)


def stale_status_event(source: ErrorSource) -> PortEvent:
    """Build the event for status that was already set when its function was first read."""
    event = ErrorIgnored(
        reason=IgnoreReason.STALE,
        why="stale status: already set when the function was first read, with no error message",
        severity=source.severity,
        functions=(source.function,),
        names=source.error_names,
        status=source.status_bits,
    )
    return PortEvent(source.port, event)


def no_source_event(scan: ErrorScan, severity: Severity, explanation: str = NO_SOURCE_EXPLANATION) -> PortEvent:
    """Build the event for an error message that matches no function's error status."""
    root = scan.root.address
    event = ErrorIgnored(
        reason=IgnoreReason.NO_ERROR_STATUS,
        why=explanation,
        severity=severity,
        functions=(scan.latch.first_sender(root, severity),),
        text=(_format_message_received(scan, severity, found=False),),
    )
    return PortEvent(root, event, CAUSE_BY_SEVERITY.get(severity))


def firmware_owned_event(root: Address, latch: RootErrorLatch) -> PortEvent:
    """Return the event for an error that is ignored because the firmware owns AER."""
    severity = latch.first_severity if latch.uncorrectable_bits else Severity.CORRECTABLE
    event = ErrorIgnored(
        reason=IgnoreReason.FIRMWARE_OWNED,
        why="the firmware controls AER on this host",
        severity=severity,
        functions=(latch.first_sender(root, severity),),
        status=int(latch.status),
    )
    return PortEvent(root, event)


def _format_message_received(scan: ErrorScan, severity: Severity, *, found: bool) -> str:
    sender = scan.latch.first_sender(scan.root.address, severity)
    return error_wording.format_message_received(
        severity, sender, multiple=scan.latch.has_multiple(severity), found=found
    )

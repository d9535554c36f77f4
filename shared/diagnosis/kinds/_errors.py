"""Detectors for kinds of `findings.toml` that are found in AER and firmware error reports."""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable, Iterator
from itertools import pairwise, zip_longest
from typing import Final

from holdfast.shared.diagnosis._log_view import AerReport, Certainty, Evidence, LogView, format_time_span, make_evidence
from holdfast.shared.diagnosis._tlp import describe_tlp_header, is_ptm_request
from holdfast.shared.kernel_log import LogEvent, logged, parse_logged_address, select_events
from holdfast.shared.kernel_log.logged import deduplication_key
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.pcie.registers import Status

_RECEIVE_ERROR_NAMES: Final = frozenset({"RxErr", "BadTLP", "BadDLLP"})  # an incoming packet was corrupted
_TRANSMIT_ERROR_NAMES: Final = frozenset({"Rollover", "Timeout"})  # an outgoing packet was not acknowledged
_LINK_ERROR_NAMES: Final = _RECEIVE_ERROR_NAMES | _TRANSMIT_ERROR_NAMES
_REJECTION_ERROR_NAMES: Final = frozenset({"ACSViol", "UnsupReq"})
_LINK_LAYERS: Final = frozenset({"Physical Layer", "Data Link Layer"})
_SENDER_REGEX: Final = re.compile(
    r"ID(?P<id>[0-9a-f]{4})|(?:from|for) (?P<address>[0-9a-f]{4,8}:[0-9a-f]{2}:[01][0-9a-f]\.[0-7])"
)
_STORM_MIN_COUNT: Final = 20  # reports, or messages of a port
_STORM_MIN_RATE_PER_S: Final = 1.0
_MAX_SERIES_LINES: Final = 20  # the reports that follow one error message


def describe_reports(events: Iterable[LogEvent]) -> tuple[str, ...]:
    """Describe each distinct error report: its function, severity, errors and TLP header."""
    descriptions: dict[str, None] = {}
    for report in events:
        if isinstance(report, AerReport):
            packet = describe_tlp_header(report.header)
            packet_note = f"; TLP: {packet}" if packet else ""
            names = ", ".join((*report.names, *getattr(report, "advisory_names", ())))
            descriptions[f"{report.function}, {report.severity or 'uncorrected'}: {names}{packet_note}"] = None
    return tuple(descriptions)


def detect_correctable_link_errors(view: LogView) -> Iterator[Evidence]:
    """Detect correctable link errors, and the direction in which packets were corrupted."""
    reports = [report for report in view.reports if report.severity is Severity.CORRECTABLE and _is_link_error(report)]
    reported = {
        function
        for report in view.reports
        if report.names or report.layer or report.severity is not Severity.CORRECTABLE
        for function in (report.function, view.tree.port_above(report.function))
    }
    messages = list(select_events(view.events, logged.ErrorMessage, severity=Severity.CORRECTABLE))
    unreported = [message for message in messages if message.function not in reported]  # no report names the errors
    if reports:
        once = len(reports) == 1 and len(messages) < 2  # noqa: PLR2004 - more than the report's own
        yield make_evidence(
            Certainty.POSSIBLE if once else Certainty.CERTAIN, *reports, details=tuple(_describe_directions(reports))
        )
    elif unreported:
        yield make_evidence(Certainty.POSSIBLE if len(unreported) == 1 else Certainty.LIKELY, *unreported)


def _is_link_error(report: AerReport) -> bool:
    return not _LINK_ERROR_NAMES.isdisjoint(report.names) or (not report.names and report.layer in _LINK_LAYERS)


def _describe_directions(reports: Iterable[AerReport]) -> Iterator[str]:
    by_function: dict[Address, set[str]] = {}
    for report in reports:
        by_function.setdefault(report.function, set()).update(_LINK_ERROR_NAMES.intersection(report.names))
    for function, names in by_function.items():
        if not names:
            continue
        inbound = not names.isdisjoint(_RECEIVE_ERROR_NAMES)
        outbound = not names.isdisjoint(_TRANSMIT_ERROR_NAMES)
        if inbound and outbound:
            direction = "both directions"
        elif inbound:
            direction = "receive direction"
        else:
            direction = "transmit direction"
        yield f"{function}: {', '.join(sorted(names))}: {direction}"


def detect_stale_error(view: LogView) -> Iterator[Evidence]:
    """Detect errors reported by a function other than the message's sender, which may be old."""
    messages = list(select_events(view.events, logged.ErrorMessage))
    reports = list(select_events(view.events, logged.LoggedReport))
    lines = [report.line for report in reports]
    for message, following in zip_longest(messages, messages[1:]):
        end = (
            message.line + _MAX_SERIES_LINES
            if following is None
            else min(following.line, message.line + _MAX_SERIES_LINES)
        )
        sender = message.function.with_requester_id(message.source)
        between = reports[bisect_right(lines, message.line) : bisect_left(lines, end)]
        series = [report for report in between if report.severity == message.severity]
        others = [report for report in series if not view.tree.are_related(sender, report.function)]
        if others and not message.is_multiple and any(report.function == sender for report in series):
            yield make_evidence(Certainty.POSSIBLE, *others, message)


def detect_correctable_error_storm(view: LogView) -> Iterator[Evidence]:
    """Detect a storm of correctable errors."""
    floods = {deduplication_key(flood.last_event): flood for flood in view.log.floods}
    by_kind: dict[Hashable, list[logged.FunctionEvent]] = {}
    for kind in (logged.LoggedReport, logged.ErrorMessage):
        for event in select_events(view.events, kind, severity=Severity.CORRECTABLE):
            by_kind.setdefault(deduplication_key(event), []).append(event)
    for key, events in by_kind.items():
        flood = floods.get(key)
        count = len(events) + (0 if flood is None else flood.dropped_count)
        duration_s = logged.seconds_between(events[0], events[-1] if flood is None else flood.last_event)
        if count >= _STORM_MIN_COUNT and duration_s is not None and count >= duration_s * _STORM_MIN_RATE_PER_S:
            text = f"{events[0].function}: {count} times in {format_time_span(duration_s)}"
            yield make_evidence(Certainty.CERTAIN, *events, details=(text,))


def detect_blocked_ptm_request(view: LogView) -> Iterator[Evidence]:
    """Detect rejected PTM Requests. The port is at fault, because it should respond, and not the card."""
    refused = [
        report
        for report in view.reports
        if not _REJECTION_ERROR_NAMES.isdisjoint(report.names) and is_ptm_request(report.header)
    ]
    yield make_evidence(Certainty.CERTAIN, *refused, details=describe_reports(refused))


def detect_error_without_details(view: LogView) -> Iterator[Evidence]:
    """Detect an uncorrectable error message for which no report names the error."""
    named = {report.function for report in view.reports if report.names}
    unnamed = [
        report
        for report in view.reports
        if report.severity is not Severity.CORRECTABLE
        and not report.names
        and (report.severity or report.function not in named)  # else the cut heading of the report that follows
    ]
    messages = [
        message
        for message in select_events(view.events, logged.ErrorMessage)
        if message.severity is not Severity.CORRECTABLE
    ]
    if unnamed or (messages and not any(report.names for report in view.reports)):
        yield make_evidence(Certainty.CERTAIN, *unnamed, *messages)


def detect_unknown_error_source(view: LogView) -> Iterator[Evidence]:
    """Detect an error message whose sender has no error status, unless one of its reports accounts for that.

    If two errors follow closely, the handler of the first clears the status of both.
    """
    reported = {(report.function.domain, report.function.requester_id) for report in view.reports}
    for remark in view.lines_of_kind("error_source_unknown"):
        match = _SENDER_REGEX.search(view.log.source_line(remark.line))
        if match is not None and remark.function is not None:
            sender = int(match["id"], 16) if match["id"] else parse_logged_address(match["address"]).requester_id
            if (remark.function.domain, sender) in reported:
                continue
        yield make_evidence(Certainty.CERTAIN, remark)


def detect_dma_before_enumeration(view: LogView) -> Iterator[Evidence]:
    """Detect DMA by a device before the kernel enumerated it: the previous kernel or firmware left it running."""
    for fault in view.lines_of_kind("iommu_fault"):
        if fault.function is not None and fault.line < view.tree.enumeration_line_by_function.get(fault.function, 0):
            yield make_evidence(Certainty.CERTAIN, fault)


# --- Reported by the firmware (APEI) ---

_PCIE_SECTION_TYPE: Final = "PCIe error"
_CORRECTED_SEVERITIES: Final = frozenset({"corrected", "info"})
_TEXT_BY_STATUS_BIT: Final = {
    Status.DATA_PARITY: "Master Data Parity Error",
    Status.SIGNALED_TARGET_ABORT: "Signaled Target Abort",
    Status.RECEIVED_TARGET_ABORT: "Received Target Abort",
    Status.RECEIVED_MASTER_ABORT: "Received Master Abort",
    Status.SYSTEM_ERROR: "Signaled System Error",
    Status.DETECTED_PARITY: "Detected Parity Error",
}


def _firmware_pcie_reports(view: LogView, *, corrected: bool = False) -> list[logged.FirmwareReport]:
    """Return the firmware's reports about PCIe devices: the uncorrected ones, or with `corrected` the others."""
    reports = select_events(view.events, logged.FirmwareReport, section=_PCIE_SECTION_TYPE)
    return [report for report in reports if (report.severity in _CORRECTED_SEVERITIES) is corrected]


def _describe_firmware_reports(reports: Iterable[logged.FirmwareReport]) -> tuple[str, ...]:
    descriptions: dict[str, None] = {}
    for report in reports:
        slot = f", slot {report.slot}" if report.slot not in {"", "0"} else ""
        signs = [", ".join(report.names), *(text for bit, text in _TEXT_BY_STATUS_BIT.items() if report.status & bit)]
        packet = describe_tlp_header(report.header)
        signs.append(f"TLP: {packet}" if packet else "")
        nothing = "the record has no AER status" if report.uncorrectable is None else "no error bit is set"
        symptoms = "; ".join(filter(None, signs)) or nothing
        place = f"{report.port_type}{slot}".removeprefix(", ")
        where = str(report.function or "unnamed device") + (f" ({place})" if place else "")
        descriptions[f"{where}, {report.severity}: {symptoms}"] = None
    return tuple(descriptions)


def detect_firmware_false_alarm(view: LogView) -> Iterator[Evidence]:
    """Detect an uncorrected error from the firmware whose registers show no error."""
    for report in _firmware_pcie_reports(view):
        shows_no_error = report.uncorrectable == 0 and not any(report.status & bit for bit in _TEXT_BY_STATUS_BIT)
        if shows_no_error:
            yield make_evidence(Certainty.LIKELY, report, details=_describe_firmware_reports([report]))
    # The kernel rate-limits the records, and older ones print the registers only in a fatal one.
    described = {report.function for report in _firmware_pcie_reports(view) if report.uncorrectable is not None}
    forwarded = [event for event in view.events if isinstance(event, logged.ForwardedStatus | logged.ForwardedError)]
    for status, error in pairwise(forwarded):
        is_empty = isinstance(status, logged.ForwardedStatus) and not status.status & ~status.mask
        if is_empty and isinstance(error, logged.ForwardedError) and error.function not in described:
            yield make_evidence(Certainty.LIKELY, status, error, details=(f"{error.function}: no error bit is set",))


def detect_error_from_previous_boot(view: LogView) -> Iterator[Evidence]:
    """Detect an error that ended the previous boot."""
    reports = select_events(view.events, logged.FirmwareReport, is_from_previous_boot=True)
    yield make_evidence(Certainty.CERTAIN, *reports, details=_describe_firmware_reports(_firmware_pcie_reports(view)))


def detect_firmware_reported_error(view: LogView) -> Iterator[Evidence]:
    """Detect uncorrected errors of PCIe devices that the firmware reported."""
    reports = _firmware_pcie_reports(view)
    yield make_evidence(Certainty.CERTAIN, *reports, details=_describe_firmware_reports(reports))


def detect_firmware_reported_correctable(view: LogView) -> Iterator[Evidence]:
    """Detect corrected errors of PCIe devices that the firmware reported."""
    reports = _firmware_pcie_reports(view, corrected=True)
    yield make_evidence(Certainty.CERTAIN, *reports, details=_describe_firmware_reports(reports))


def detect_non_pcie_hardware_error(view: LogView) -> Iterator[Evidence]:
    """Detect memory or processor errors, which are unrelated to PCIe."""
    reports = [
        report for report in select_events(view.events, logged.FirmwareReport) if report.section != _PCIE_SECTION_TYPE
    ]
    yield make_evidence(Certainty.CERTAIN, *reports, details=tuple(dict.fromkeys(report.section for report in reports)))


# By the name of the kind in `findings.toml`.
DETECTOR_BY_KIND: Final = {
    "link_errors_corrected": detect_correctable_link_errors,
    "stale_error": detect_stale_error,
    "corrected_storm": detect_correctable_error_storm,
    "ptm_request_blocked": detect_blocked_ptm_request,
    "error_without_details": detect_error_without_details,
    "error_source_unknown": detect_unknown_error_source,
    "left_running": detect_dma_before_enumeration,
    "firmware_false_alarm": detect_firmware_false_alarm,
    "error_of_last_boot": detect_error_from_previous_boot,
    "firmware_reported_error": detect_firmware_reported_error,
    "firmware_reported_corrected": detect_firmware_reported_correctable,
    "error_of_other_hardware": detect_non_pcie_hardware_error,
}

"""Evidence in error reports: what the links corrected, and how to read the others. Each function is a kind of `findings.toml`."""

from collections.abc import Hashable, Iterable, Iterator
from itertools import zip_longest
from typing import Final

from shared.diagnosis._failures import Evidence, Fit, LogView, Report, evidence, span
from shared.diagnosis._tlp import PTM_REQUEST, decoded
from shared.kernel_log import LogEvent, logged, select
from shared.kernel_log.logged import gist
from shared.pcie import Address
from shared.pcie.errors import Severity
from shared.pcie.registers import Status

_RECEIVED: Final = frozenset({"RxErr", "BadTLP", "BadDLLP"})  # what came in was damaged
_SENT: Final = frozenset({"Rollover", "Timeout"})  # what went out was not acknowledged
_LINK: Final = _RECEIVED | _SENT
_REFUSED: Final = frozenset({"ACSViol", "UnsupReq"})
_LINK_LAYERS: Final = frozenset({"Physical Layer", "Data Link Layer"})
_STORM: Final = 20  # reports, or messages of a port
_STORM_PER_S: Final = 1.0
_SERIES: Final = 20  # lines: the reports that belong to one message


def details(events: Iterable[LogEvent]) -> tuple[str, ...]:
    """Say of each different report at which function, how bad, which errors, and what the packet was."""
    told: dict[str, None] = {}
    for report in events:
        if isinstance(report, Report):
            packet = decoded(report.header)
            about = f"; the packet was {packet}" if packet else ""
            told[f"{report.function}, {report.severity or 'uncorrected'}: {', '.join(report.names)}{about}"] = None
    return tuple(told)


def link_errors_corrected(view: LogView) -> Iterator[Evidence]:
    """Find where links corrected errors, and in which direction packets were damaged."""
    reports = [report for report in view.reports if report.severity is Severity.CORRECTABLE and _of_link(report)]
    told = {
        function for report in view.reports for function in (report.function, view.tree.port_above(report.function))
    }
    messages = list(select(view.events, logged.ErrorMessage, severity=Severity.CORRECTABLE))
    silent = [message for message in messages if message.function not in told]  # nothing says which errors
    if reports:
        once = len(reports) == 1 and len(messages) < 2  # noqa: PLR2004 - more than its own
        yield evidence(Fit.POSSIBLE if once else Fit.CERTAIN, *reports, details=tuple(_directions(reports)))
    elif silent:
        yield evidence(Fit.POSSIBLE if len(silent) == 1 else Fit.LIKELY, *silent)


def _of_link(report: Report) -> bool:
    return not _LINK.isdisjoint(report.names) or (not report.names and report.layer in _LINK_LAYERS)


def _directions(reports: Iterable[Report]) -> Iterator[str]:
    by_function: dict[Address, set[str]] = {}
    for report in reports:
        by_function.setdefault(report.function, set()).update(_LINK.intersection(report.names))
    for function, names in by_function.items():
        if not names:
            continue
        came, went = not names.isdisjoint(_RECEIVED), not names.isdisjoint(_SENT)
        way = "both directions" if came and went else "what it receives" if came else "what it sends"
        yield f"{function}: {', '.join(sorted(names))}: {way}"


def stale_error(view: LogView) -> Iterator[Evidence]:
    """Find where one function sent the message, and another one reports errors, too: those may be old."""
    messages = list(select(view.events, logged.ErrorMessage))
    for message, following in zip_longest(messages, messages[1:]):
        end = message.line + _SERIES if following is None else min(following.line, message.line + _SERIES)
        sender = message.function.with_requester_id(message.source)
        reports = select(view.events, logged.LoggedReport, after=message.line, severity=message.severity)
        series = [report for report in reports if report.line < end]
        others = [report for report in series if not view.tree.related(sender, report.function)]
        if others and not message.many and any(report.function == sender for report in series):
            yield evidence(Fit.POSSIBLE, *others, message)


def corrected_storm(view: LogView) -> Iterator[Evidence]:
    """Find where corrected errors came faster than anybody can read them."""
    more = {gist(flood.event): flood for flood in view.log.floods}
    by_kind: dict[Hashable, list[logged.OfFunction]] = {}
    for kind in (logged.LoggedReport, logged.ErrorMessage):
        for event in select(view.events, kind, severity=Severity.CORRECTABLE):
            by_kind.setdefault(gist(event), []).append(event)
    for same, events in by_kind.items():
        flood = more.get(same)
        count = len(events) + (0 if flood is None else flood.more)
        took = logged.seconds_between(events[0], events[-1] if flood is None else flood.event)
        if count >= _STORM and took is not None and count >= took * _STORM_PER_S:
            said = f"{events[0].function}: {count} times in {span(took)}"
            yield evidence(Fit.CERTAIN, *events, details=(said,))


def ptm_request_blocked(view: LogView) -> Iterator[Evidence]:
    """Find PTM Requests that were refused: no misbehaving card, but a port that should answer."""
    refused = [
        report
        for report in view.reports
        if not _REFUSED.isdisjoint(report.names) and PTM_REQUEST in decoded(report.header)
    ]
    yield evidence(Fit.CERTAIN, *refused, details=details(refused))


def error_without_details(view: LogView) -> Iterator[Evidence]:
    """Find where a port was told of an uncorrected error, and nothing says which it was."""
    bare = [report for report in view.reports if report.severity is not Severity.CORRECTABLE and not report.names]
    messages = [
        message for message in select(view.events, logged.ErrorMessage) if message.severity is not Severity.CORRECTABLE
    ]
    if bare or (messages and not any(report.names for report in view.reports)):
        yield evidence(Fit.CERTAIN, *bare, *messages)


def left_running(view: LogView) -> Iterator[Evidence]:
    """Find where a device used memory before the kernel had found it: whoever ran before had not stopped it."""
    for fault in view.remarks("iommu_fault"):
        if fault.function is not None and fault.line < view.tree.found.get(fault.function, 0):
            yield evidence(Fit.CERTAIN, fault)


# --- Reported by the firmware (APEI) ---

_PCIE: Final = "PCIe error"
_CORRECTED: Final = frozenset({"corrected", "info"})
_STATUS: Final = {
    Status.DATA_PARITY: "it sent poisoned data, or received some for its own request",
    Status.SIGNALED_TARGET_ABORT: "it refused a request (completer abort)",
    Status.RECEIVED_TARGET_ABORT: "its own request was refused (completer abort)",
    Status.RECEIVED_MASTER_ABORT: "its own request was for something that is not there",
    Status.SYSTEM_ERROR: "it sent an error message",
    Status.DETECTED_PARITY: "it received poisoned data",
}


def _told(view: LogView, *, corrected: bool = False) -> list[logged.FirmwareReport]:
    """Return what the firmware said of PCIe devices."""
    reports = select(view.events, logged.FirmwareReport, section=_PCIE)
    return [report for report in reports if (report.severity in _CORRECTED) is corrected]


def _details(reports: Iterable[logged.FirmwareReport]) -> tuple[str, ...]:
    told: dict[str, None] = {}
    for report in reports:
        slot = f", slot {report.slot}" if report.slot not in {"", "0"} else ""
        signs = [", ".join(report.names), *(said for bit, said in _STATUS.items() if report.status & bit)]
        packet = decoded(report.header)
        signs.append(f"the packet was {packet}" if packet else "")
        nothing = "the record does not say which error" if report.uncorrectable is None else "no error bit is set"
        what = "; ".join(filter(None, signs)) or nothing
        where = (
            "a device that is not named" if report.function is None else f"{report.function} ({report.port_type}{slot})"
        )
        told[f"{where}, {report.severity}: {what}"] = None
    return tuple(told)


def firmware_false_alarm(view: LogView) -> Iterator[Evidence]:
    """Find a serious error whose registers show none."""
    for report in _told(view):
        quiet = report.uncorrectable == 0 and not any(report.status & bit for bit in _STATUS)
        if quiet:
            yield evidence(Fit.LIKELY, report, details=_details([report]))


def error_of_last_boot(view: LogView) -> Iterator[Evidence]:
    """Find an error that ended the boot before this one."""
    reports = select(view.events, logged.FirmwareReport, last_boot=True)
    yield evidence(Fit.CERTAIN, *reports, details=_details(_told(view)))


def firmware_reported_error(view: LogView) -> Iterator[Evidence]:
    """Find errors of PCIe devices that the firmware reported."""
    reports = _told(view)
    yield evidence(Fit.CERTAIN, *reports, details=_details(reports))


def firmware_reported_corrected(view: LogView) -> Iterator[Evidence]:
    """Find corrected errors of PCIe devices that the firmware reported."""
    reports = _told(view, corrected=True)
    yield evidence(Fit.CERTAIN, *reports, details=_details(reports))


def error_of_other_hardware(view: LogView) -> Iterator[Evidence]:
    """Find errors of memory or processors, which are no matter of PCIe."""
    reports = [report for report in select(view.events, logged.FirmwareReport) if report.section != _PCIE]
    yield evidence(Fit.CERTAIN, *reports, details=tuple(dict.fromkeys(report.section for report in reports)))

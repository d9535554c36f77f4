"""Count the recent errors of each card in a kernel log, for `check` on a host without the services. No I/O."""

from collections import Counter, defaultdict
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from holdfast.shared.evaluator.stability import (
    ADVISORY_ERROR_NAME,
    CORRECTABLE_PERIOD_S,
    MAX_LINK_DROP_S,
    SAME_OUTAGE_S,
    ErrorKind,
)
from holdfast.shared.kernel_log import (
    FirmwareRecords,
    KernelDecision,
    KernelLog,
    KernelOutcome,
    LogEvent,
    classify_firmware_error,
    logged,
)
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.pcie.registers import DpcReason

_INJECTION_MARK: Final = "aer_inject"
_MAX_RECOVERY_S: Final = 90.0  # from an error to its reset, which is logged after a wait of up to 60 s for the device


class _Outage(NamedTuple):
    kind: ErrorKind | None  # None: it was injected
    card_port: Address
    at_s: float  # when the card was last expected back


def count_logged_errors(
    log: KernelLog, now_s: float, period_s: float, find_port: Callable[[Address], Address]
) -> dict[Address, Counter[ErrorKind]]:
    """Return the errors of the log's last boot by port. `now_s` is on its clock, and `find_port` gives a card's port."""
    counter = _LogCounter(
        find_port, has_forwarded_errors=logged.find_event(log.events, logged.ForwardedError) is not None
    )
    corrected = defaultdict[type, Counter[Address]](Counter)  # the kernel may log the firmware's report once more
    for event in log.events:
        is_in_period = event.at is not None and 0 <= now_s - event.at <= max(period_s, CORRECTABLE_PERIOD_S)
        if event.at is None or not is_in_period or event.boot != log.boots[-1].index:
            continue
        if _INJECTION_MARK in log.source_line(event.line):
            counter.injected_at_s = event.at
        elif (function := _find_correctable_source(event)) is not None:
            if now_s - event.at <= CORRECTABLE_PERIOD_S:
                corrected[type(event)][function] += 1
        elif now_s - event.at <= period_s:
            counter.add(event, event.at)
    for function, count in (corrected[logged.LoggedReport] | corrected[logged.FirmwareReport]).items():
        counter.counts[find_port(function)] |= Counter({ErrorKind.CORRECTABLE: count})
    return dict(counter.counts)


def _find_correctable_source(event: LogEvent) -> Address | None:
    match event:
        case (
            logged.LoggedReport(severity=Severity.CORRECTABLE)
            | logged.FirmwareReport(severity="corrected", is_from_previous_boot=False)
        ):
            return None if event.names == (ADVISORY_ERROR_NAME,) else event.function
    return None


class _LogCounter:
    """Follows each outage until its card is back, and only then counts it."""

    def __init__(self, find_port: Callable[[Address], Address], *, has_forwarded_errors: bool) -> None:
        self.counts: defaultdict[Address, Counter[ErrorKind]] = defaultdict(Counter)
        self.injected_at_s = -inf
        self._find_port = find_port
        self._outages: dict[Address, _Outage] = {}
        self._recovered_at_s: dict[Address, float] = {}
        self._firmware_error_at_s: dict[Address, float] = {}  # by port
        self._records = FirmwareRecords()
        self._has_forwarded_errors = has_forwarded_errors  # they show in which order the kernel handled the records

    def add(self, event: LogEvent, at_s: float) -> None:
        """Follow one event."""
        self._follow_firmware_error(event, at_s)
        match event:
            case logged.ContainmentEvent():
                kind = None if event.reason is DpcReason.SOFTWARE else ErrorKind.CONTAINMENT
                self._begin(event.function, kind, event.sender or event.function, at_s)
            case logged.ErrorMessage(severity=Severity.FATAL):  # a function that does not respond gets no report
                source = event.function.with_requester_id(event.source)
                self._begin(self._find_port(source), ErrorKind.FATAL, source, at_s)
            case logged.LoggedReport(severity=Severity.FATAL) | logged.PartialReport(severity=Severity.FATAL):
                self._begin(self._find_port(event.function), ErrorKind.FATAL, event.function, at_s)
            case KernelDecision(what=KernelOutcome.LINK_DOWN):
                if at_s - self._recovered_at_s.get(event.function, -inf) <= SAME_OUTAGE_S:
                    self._outages[event.function] = _Outage(None, event.function, at_s)  # it has been counted
                self._begin(event.function, ErrorKind.LINK_DROP, event.function, at_s)
            case KernelDecision(what=KernelOutcome.RECOVERED):
                self._recovered_at_s[port := self._find_port(event.function)] = at_s
                self._count(port)
            case logged.FunctionFound() if (event.function.device, event.function.function) == (0, 0):
                port = self._find_port(event.function)
                if port in self._outages and at_s - self._outages[port].at_s <= MAX_LINK_DROP_S:
                    self._count(port)
                else:  # the log has no serial numbers, so it may be a new card
                    self._outages.pop(port, None)
                    self.counts.pop(port, None)

    def _follow_firmware_error(self, event: LogEvent, at_s: float) -> None:
        """Begin an outage as soon as a record or a reset shows that an error from the firmware is fatal."""
        match event:
            case logged.FirmwareReport(function=Address() as source, is_from_previous_boot=False):
                self._records = self._records.with_section(source, event.severity, at_s)
                self._firmware_error_at_s[port := self._find_port(source)] = at_s
                severity = None if self._has_forwarded_errors else classify_firmware_error(event.severity)
            case logged.ForwardedError():
                self._records, word = self._records.take_severity(event.function, at_s)
                port, severity = self._find_port(event.function), classify_firmware_error(word)
                self._firmware_error_at_s[port] = at_s
                if port in self._outages and at_s - self._outages[port].at_s > MAX_LINK_DROP_S:
                    del self._outages[port]  # a false alarm, which the recovery from this error must not count
            case KernelDecision(what=KernelOutcome.SLOT_RESET | KernelOutcome.RESET_FAILED, function=port):
                is_firmware_first = at_s - self._firmware_error_at_s.get(port, -inf) <= _MAX_RECOVERY_S
                severity = classify_firmware_error(None, was_reset=is_firmware_first)
            case _:
                return
        if severity is Severity.FATAL:
            self._begin(port, ErrorKind.FATAL, port, at_s)

    def _begin(self, port: Address, kind: ErrorKind | None, source: Address, at_s: float) -> None:
        """Begin an outage, unless this is a later sign of one that has begun."""
        earlier = self._outages.get(port)
        if earlier is not None and at_s - earlier.at_s <= MAX_LINK_DROP_S:
            self._outages[port] = earlier._replace(at_s=at_s)
        else:
            is_injected = at_s - self.injected_at_s <= SAME_OUTAGE_S
            self._outages[port] = _Outage(None if is_injected else kind, self._find_port(source), at_s)

    def _count(self, port: Address) -> None:
        if (outage := self._outages.pop(port, None)) is not None and outage.kind is not None:
            self.counts[outage.card_port][outage.kind] += 1

"""Identify the functions that sent the error messages a root port has received. No I/O.

The whole subtree is searched. The kernel, by contrast, collects at most five devices and does not read an endpoint
after a fatal error. A source is a function with matching unmasked status, or the function named by the Error Source
Identification register, even if it does not respond.
"""

from collections.abc import Iterable, Iterator, Mapping

import msgspec

from holdfast.shared.pcie import Address, ErrorRegisters, Function
from holdfast.shared.pcie.errors import ErrorReport, Severity
from holdfast.shared.pcie.registers import Correctable, DeviceStatus

from .scan import UNCORRECTABLE_SEVERITIES, ErrorScan, functions_reporting_to


class ErrorSource(msgspec.Struct, frozen=True):
    """A function that reported an error, and the port whose recovery covers it.

    `reports` is empty if the function does not respond or has no error status.
    """

    function: Address
    port: Address
    severity: Severity
    reports: tuple[ErrorReport, ...] = ()

    @property
    def status_bits(self) -> int:
        """All reported error status bits, fatal and non-fatal."""
        return sum(report.status for report in self.reports)

    @property
    def error_names(self) -> tuple[str, ...]:
        """The kernel's short names of all errors reported."""
        return tuple(name for report in self.reports for name in report.names)


class ErrorGroup(msgspec.Struct, frozen=True):
    """The error sources that one port's recovery covers. Each group becomes one recovery request."""

    port: Address
    sources: tuple[ErrorSource, ...]

    @property
    def severity(self) -> Severity:
        """The highest severity among the sources."""
        fatal = any(source.severity is Severity.FATAL for source in self.sources)
        return Severity.FATAL if fatal else Severity.NONFATAL


def group_by_port(sources: Iterable[ErrorSource]) -> tuple[ErrorGroup, ...]:
    """Group sources by their recovery port. Nested ports get separate groups."""
    by_port: dict[Address, list[ErrorSource]] = {}
    for source in sources:
        by_port.setdefault(source.port, []).append(source)
    return tuple(ErrorGroup(port=port, sources=tuple(members)) for port, members in sorted(by_port.items()))


def find_unhandled_sources(
    scan: ErrorScan, severities: frozenset[Severity], handled: Mapping[Address, int]
) -> tuple[ErrorSource, ...]:
    """Return every function with unmasked bits of these severities that are not in `handled`."""
    return tuple(
        source
        for source in _sources_with_status(scan, severities)
        if source.status_bits & ~handled.get(source.function, 0)
    )


def find_signalled_sources(
    scan: ErrorScan, handled: Mapping[Address, int], resolved: frozenset[Address]
) -> tuple[ErrorSource, ...]:
    """Return the functions that the messages latched in Root Error Status refer to.

    These are the functions with unhandled bits, plus the one named by Error Source Identification even if its bits are
    handled (the same error occurred again). If there are none, every function with bits of the received severity is
    returned. Functions already `resolved` under this latch are left out. An empty result means that the source could
    not be found.
    """
    severities = scan.latch.uncorrectable_severities
    sources = {source.function: source for source in find_unhandled_sources(scan, severities, handled)}
    logged_source = _logged_error_source(scan)
    if logged_source is not None:
        sources.setdefault(logged_source.function, logged_source)
    if not sources:
        sources = {source.function: source for source in _sources_with_status(scan, severities)}
    return tuple(source for function, source in sorted(sources.items()) if function not in resolved)


def find_stale_sources(
    scan: ErrorScan, newly_responding: frozenset[Address], stale: Mapping[Address, int]
) -> tuple[ErrorSource, ...]:
    """Return the functions whose error bits predate their first read and match no latched message.

    `newly_responding` are the functions that did not respond before, and `stale` the bits found earlier. A single
    message from a function that has matching bits is attributed to that function. Otherwise a message may refer to any
    function with bits of its severity.
    """
    severities = scan.latch.uncorrectable_severities
    logged_source = _logged_error_source(scan) if severities else None
    if logged_source is not None and logged_source.reports and not scan.latch.has_multiple(logged_source.severity):
        sources = tuple(
            source
            for source in find_unhandled_sources(scan, UNCORRECTABLE_SEVERITIES, stale)
            if source.function != logged_source.function
        )
    else:
        sources = find_unhandled_sources(scan, UNCORRECTABLE_SEVERITIES - severities, stale)
    return tuple(source for source in sources if source.function in newly_responding)


def advisory_bits(errors: ErrorRegisters) -> int:
    """Return the uncorrectable bits that were reported as an Advisory Non-Fatal Error (§6.2.3.2.4).

    Such an error has non-fatal severity and needs no recovery, because the receiver has handled it.
    """
    if errors.correctable_report is None or not errors.correctable_report.status & Correctable.ADVISORY_NONFATAL:
        return 0
    return sum(report.status for report in errors.uncorrectable_reports if report.severity is Severity.NONFATAL)


def recovery_port(scan: ErrorScan, function: Address) -> Address | None:
    """Return the port to recover: the function's lease port, or the nearest upstream port that responds.

    A root complex integrated endpoint has no port, so its own address is returned.
    """
    port = scan.topology.lease_port(function)
    if port is None:
        return function if scan.topology.find(function) is not None else None
    while port is not None and port.address not in scan.responding:
        port = scan.topology.port_above(port.address)
    return None if port is None else port.address


def _sources_with_status(scan: ErrorScan, severities: frozenset[Severity]) -> Iterator[ErrorSource]:
    for function, errors in sorted(scan.errors_by_function.items()):
        reports = tuple(report for report in errors.uncorrectable_reports if report.severity in severities)
        port = recovery_port(scan, function)
        if reports and port is not None:
            yield ErrorSource(function=function, port=port, severity=reports[0].severity, reports=reports)


def _logged_error_source(scan: ErrorScan) -> ErrorSource | None:
    """Return the source named by Error Source Identification, unless it responds and has no error status.

    A bridge to conventional PCI counts even without status: it forwards SERR# from devices that have no error
    registers. As in Linux, ERR_FATAL is fatal whatever the sender's severity register says. Unlike Linux, it needs some
    status in the sender, because a message without any may be left from an error that has been recovered.
    """
    severity = scan.latch.first_severity
    address = scan.latch.first_sender(scan.root.address, severity)
    with_status = next(
        (
            source
            for source in _sources_with_status(scan, scan.latch.uncorrectable_severities)
            if source.function == address
        ),
        None,
    )
    nearest = _find_function_or_bridge(scan, address)
    if with_status is not None or nearest is None:
        return with_status
    errors = scan.errors_by_function.get(address) if severity is Severity.FATAL else None
    if errors and (errors.uncorrectable_reports or errors.device_status & DeviceStatus.FATAL_DETECTED):
        port = recovery_port(scan, address)
        return None if port is None else ErrorSource(address, port, severity, errors.uncorrectable_reports)
    is_readable = nearest.address == address and nearest.capabilities.aer and address in scan.responding
    port = None if is_readable and not nearest.is_conventional_bridge else recovery_port(scan, nearest.address)
    return None if port is None else ErrorSource(function=address, port=port, severity=severity)


def _find_function_or_bridge(scan: ErrorScan, address: Address) -> Function | None:
    """Return the function at `address`, or for an unknown one (a VF, a new card) the bridge to its bus."""
    functions = functions_reporting_to(scan.topology, scan.root)
    exact = next((function for function in functions if function.address == address), None)
    if exact is not None:
        return exact
    return next((bridge for bridge in functions if bridge.secondary_bus and bridge.secondary_bus == address.bus), None)

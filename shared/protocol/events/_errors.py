"""The data of events about errors, containment and findings. Register values are the raw numbers."""

from collections.abc import Mapping
from typing import Final

import msgspec

from holdfast.shared.pcie import Address, ErrorRegisters, Function, error_wording
from holdfast.shared.pcie.errors import ErrorReport, Severity

from ._event import EventData, IgnoreReason


class ErrorData(EventData, frozen=True):
    """Errors of one severity at one function. `names` and `text` use the wording of the kernel log.

    `status` and `mask` are the AER registers, and are absent if the function did not respond. `counts` has the totals
    by error name. `suppressed_count` is the number of reports that were not published individually.
    """

    function: Address
    text: tuple[str, ...]
    status: int | None = None
    mask: int | None = None
    names: tuple[str, ...] = ()
    layer: str | None = None
    agent: str | None = None
    first_error: str | None = msgspec.field(default=None, name="first")
    header: tuple[int, ...] | None = None
    counts: dict[str, int] = msgspec.field(default_factory=dict)
    advisory: tuple[str, ...] = ()
    suppressed_count: int = msgspec.field(default=0, name="held_back")


class ErrorCorrectable(ErrorData, frozen=True):
    """Errors that the hardware has corrected."""


class ErrorNonfatal(ErrorData, frozen=True):
    """Errors that lost a transaction, but not the link."""


class ErrorFatal(ErrorData, frozen=True):
    """Uncorrectable errors that make the link unreliable."""


_EVENT_CLASS_BY_SEVERITY: Final[Mapping[Severity, type[ErrorData]]] = {
    Severity.CORRECTABLE: ErrorCorrectable,
    Severity.NONFATAL: ErrorNonfatal,
    Severity.FATAL: ErrorFatal,
}


def make_error_event(
    function: Function, errors: ErrorRegisters, report: ErrorReport, *, received_lines: tuple[str, ...] = ()
) -> ErrorData:
    """Return the event for one `report` of a function's `errors`.

    `received_lines` are the log lines about the error message that the root port received.
    """
    return _EVENT_CLASS_BY_SEVERITY[report.severity](
        function=function.address,
        status=report.status,
        mask=report.mask,
        names=report.names,
        layer=report.layer,
        agent=error_wording.error_agent_name(report),
        first_error=report.first,
        header=report.header,
        text=(*received_lines, *error_wording.format_bus_error(function, errors, report)),
    )


def make_unreadable_error_event(function: Address, severity: Severity, *, received_lines: tuple[str, ...]) -> ErrorData:
    """Return the event for an error of a function that does not respond."""
    return _EVENT_CLASS_BY_SEVERITY[severity](
        function=function, text=(*received_lines, error_wording.format_inaccessible_error(severity))
    )


class ErrorIgnored(EventData, frozen=True):
    """Errors for which no recovery was started. Under a lease, `handled` has their own trace id."""

    reason: IgnoreReason
    why: str
    severity: Severity
    functions: tuple[Address, ...]
    names: tuple[str, ...] = ()
    status: int | None = None
    text: tuple[str, ...] = ()
    handled: tuple[str, ...] = ()


class ContainedPortError(msgspec.Struct, frozen=True, kw_only=True):
    """Errors that a contained port itself has detected."""

    severity: Severity
    status: int
    names: tuple[str, ...]


class ContainmentEntered(EventData, frozen=True):
    """DPC has triggered: DPC Status, the trigger reason, and the source of the error message, if any."""

    text: tuple[str, ...]
    status: int
    reason: str | None
    source: Address | None
    errors: tuple[ContainedPortError, ...]
    rp_pio_status: int | None = None
    rp_pio_mask: int | None = None


class ContainmentIgnored(EventData, frozen=True):
    """DPC has triggered, but no recovery was started."""

    reason: IgnoreReason
    why: str
    status: int


class ContainmentReleased(EventData, frozen=True):
    """The DPC trigger was cleared. `released` is `dpc`."""

    released: str


# The kinds of finding that the kernel service makes itself, each from one line. The evaluator counts outages with them.
DRIVER_RESET_FINDING: Final = "driver_reset"
PLANNED_RESET_FINDING: Final = "planned_reset"  # without `devices`: an FPGA load that names no function


class FindingMade(EventData, frozen=True):
    """A diagnosis, named as in `shared/diagnosis/findings.toml`, with its supporting log lines.

    `certainty`: certain, likely or possible. `advice` is in the order in which to try it.
    """

    kind: str
    title: str
    certainty: str
    devices: tuple[str, ...]
    why: str
    advice: tuple[str, ...]
    details: tuple[str, ...] = ()
    evidence: tuple[str, ...] = ()
    remedies: tuple[str, ...] = ()  # the items of `advice` that apply only while the device is down

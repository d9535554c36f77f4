"""What facts about errors, containment and findings carry. Register values are numbers as they were read."""

from collections.abc import Mapping
from typing import Final

import msgspec

from shared.pcie import Address, ErrorRegisters, Function, error_wording
from shared.pcie.errors import ErrorReport, Severity

from ._fact import FactData, Ignored


class ErrorData(FactData, frozen=True):
    """Errors of one severity at one function: `names` as the kernel's log has them, `text` the lines that it writes.

    `status` and `mask` are the AER registers, absent where the function did not answer; `counts` are totals by name,
    `held_back` how many reports were not told one by one.
    """

    function: Address
    text: tuple[str, ...]
    status: int | None = None
    mask: int | None = None
    names: tuple[str, ...] = ()
    layer: str | None = None
    agent: str | None = None
    first: str | None = None
    header: tuple[int, ...] | None = None
    counts: dict[str, int] = msgspec.field(default_factory=dict)
    advisory: tuple[str, ...] = ()
    held_back: int = 0


class ErrorCorrectable(ErrorData, frozen=True):
    """Errors that the hardware has corrected."""


class ErrorNonfatal(ErrorData, frozen=True):
    """Errors that lost a transaction, but not the link."""


class ErrorFatal(ErrorData, frozen=True):
    """Uncorrectable errors that make the link unreliable."""


_BY_SEVERITY: Final[Mapping[Severity, type[ErrorData]]] = {
    Severity.CORRECTABLE: ErrorCorrectable,
    Severity.NONFATAL: ErrorNonfatal,
    Severity.FATAL: ErrorFatal,
}


def error_fact(
    function: Function, errors: ErrorRegisters, report: ErrorReport, *, received: tuple[str, ...] = ()
) -> ErrorData:
    """Return the fact about one `report` of a function's `errors`. `received` are the lines that tell of its message."""
    return _BY_SEVERITY[report.severity](
        function=function.address,
        status=report.status,
        mask=report.mask,
        names=report.names,
        layer=report.layer,
        agent=error_wording.agent(report),
        first=report.first,
        header=report.header,
        text=(*received, *error_wording.bus_error(function, errors, report)),
    )


def unreadable_error_fact(function: Address, severity: Severity, *, received: tuple[str, ...]) -> ErrorData:
    """Return the fact about an error of a function that does not answer."""
    return _BY_SEVERITY[severity](function=function, text=(*received, error_wording.inaccessible(severity)))


class ErrorIgnored(FactData, frozen=True):
    """Errors for which no recovery was started."""

    reason: Ignored
    why: str
    severity: Severity
    functions: tuple[Address, ...]
    names: tuple[str, ...] = ()
    status: int | None = None
    text: tuple[str, ...] = ()


class OwnError(msgspec.Struct, frozen=True, kw_only=True):
    """Errors that a contained port itself has detected."""

    severity: Severity
    status: int
    names: tuple[str, ...]


class ContainmentEntered(FactData, frozen=True):
    """DPC has triggered: DPC Status, the trigger reason, and the source of the error message, if any."""

    text: tuple[str, ...]
    status: int
    reason: str | None
    source: Address | None
    errors: tuple[OwnError, ...]
    rp_pio_status: int | None = None
    rp_pio_mask: int | None = None


class ContainmentIgnored(FactData, frozen=True):
    """DPC has triggered, but no recovery was started."""

    reason: Ignored
    why: str
    status: int


class ContainmentReleased(FactData, frozen=True):
    """The DPC trigger was cleared. `released` is `dpc`."""

    released: str


class FindingMade(FactData, frozen=True):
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

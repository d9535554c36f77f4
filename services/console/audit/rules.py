"""Evaluate the audit rules against config images. No I/O.

The predicates are in `conditions`; `data/audit_findings.toml` gives the register and the text for each. An open lease
may set such bits temporarily, which `live` takes into account. A register that reads all ones did not respond, so no
rule is applied to it (P9). The exception is an error mask, if the neighbouring registers respond.
"""

from collections.abc import Iterable, Iterator
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from holdfast.services.console.offline.image import ConfigImage, HostDump
from holdfast.shared.failures import ExitCode, UsageError
from holdfast.shared.health import Health, worst_health
from holdfast.shared.pcie import Address, all_ones
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.errors import correctable_error_names, uncorrectable_error_names
from holdfast.shared.pcie.register_names import REGISTERS_BY_NAME

from .conditions import CONDITIONS, FunctionView, FunctionViews, build_views, index_ports_by_bus

# The checks whose findings a lease can fix.
LEASE_FIXABLE_CHECKS: Final = frozenset({"masked", "half_masked", "link_disabled", "in_reset", "contained"})
_CONVENTIONAL_CONFIG_BYTES: Final = reg.EXTENDED_START
_INVALID_VENDOR_ID: Final = 0xFFFF


class FindingSeverity(StrEnum):
    """The severity of an audit finding. An audit with only notes is clean."""

    ERROR = "error"
    WARNING = "warning"
    NOTE = "note"
    UNKNOWN = "unknown"  # something could not be read


_HEALTH_BY_SEVERITY: Final = {
    FindingSeverity.ERROR: Health.FAILED,
    FindingSeverity.WARNING: Health.DEGRADED,
    FindingSeverity.NOTE: Health.HEALTHY,
    FindingSeverity.UNKNOWN: Health.UNKNOWN,
}


class AuditFinding(msgspec.Struct, frozen=True):
    """One abnormal condition, with advice. `value` is the content of `register`."""

    function: str
    check: str
    severity: FindingSeverity
    description: str = msgspec.field(name="why")
    advice: str = msgspec.field(default="", name="todo")
    register: str | None = None
    value: int | None = None

    @property
    def health(self) -> Health:
        """The state of the function or component, as far as this finding shows it."""
        return _HEALTH_BY_SEVERITY[self.severity]


def assess_findings(findings: Iterable[AuditFinding]) -> Health:
    """Return the health of a host that was read with these findings."""
    return worst_health((Health.HEALTHY, *(finding.health for finding in findings)))


def select_exit_code(findings: Iterable[AuditFinding]) -> ExitCode:
    """Return the exit code: 7 for an error or a warning, else 2 if anything is unknown."""
    states = {finding.health for finding in findings}
    if states & {Health.FAILED, Health.DEGRADED}:
        return ExitCode.FAILED
    return ExitCode.USAGE if Health.UNKNOWN in states else ExitCode.OK


def select_persistent(first: Iterable[AuditFinding], second: Iterable[AuditFinding]) -> tuple[AuditFinding, ...]:
    """Return the findings of a second pass, except the problems of functions that had none in the first."""
    troubled = {finding.function for finding in first if finding.health is not Health.HEALTHY}
    return tuple(finding for finding in second if finding.health is Health.HEALTHY or finding.function in troubled)


class AuditRule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One rule of `data/audit_findings.toml`, which documents the fields."""

    check: str
    register: str
    severity: FindingSeverity
    description: str = msgspec.field(name="why")
    offline_advice: str = msgspec.field(default="", name="linux")
    live_advice: str = msgspec.field(default="", name="live")
    offline_severity: FindingSeverity | None = msgspec.field(default=None, name="linux_severity")


_RULES_FILE: Final = Path(__file__).parents[1] / "data" / "audit_findings.toml"
RULES: Final = msgspec.toml.decode(_RULES_FILE.read_bytes(), type=dict[str, tuple[AuditRule, ...]])["finding"]
_NO_RESPONSE_TEXT: Final = "does not respond: removed, powered off, in reset or hung"
_NO_RESPONSE_ADVICE: Final = (
    "check presence, link and DPC status on the port above it; a GPU that is powered down to save energy looks the same"
)
_ERROR_MASK_REGISTERS: Final = frozenset({reg.UNCORRECTABLE_MASK, reg.CORRECTABLE_MASK})
# pciehp disables the interrupts of a suspended port, and the rate of an idle link says nothing.
_CHANGED_BY_SUSPEND: Final = frozenset({reg.SLOT_CONTROL, reg.LINK_STATUS})
_DUMP_ADVICE: Final = "run `lspci -xxxx` as root"


def audit_images(images: Iterable[ConfigImage], *, live: bool = False) -> tuple[AuditFinding, ...]:
    """Return the findings for the functions of one host and the links between them."""
    images = tuple(images)
    return _collect_findings(images, build_views(HostDump(images), live=live), live=live)


def audit_dump(source: str, dump: HostDump, views: FunctionViews) -> tuple[AuditFinding, ...]:
    """Return the findings for a dump or sysfs tree. Raises Failure if it has too little data for any check."""
    findings = _collect_findings(dump.images, views, live=False)
    if dump.has_only_64_byte_headers and all(
        finding.health in {Health.HEALTHY, Health.UNKNOWN} for finding in findings
    ):
        message = "only the 64-byte headers are present, so slots, links and errors cannot be checked"
        raise UsageError(f"{source}: {message}; run `lspci -vvv` or `lspci -xxxx` as root")
    return (
        *findings,
        *(make_unknown(function, "unread", f"not read ({why})") for function, why in dump.unreadable_reasons.items()),
        *(_make_note(function, "unread", why) for function, why in dump.superseded.items()),
        *(
            make_unknown(function, "cut", "the dump ends abruptly in this function", _DUMP_ADVICE)
            for function in dump.cut
        ),
        *(_make_note(function, "suspended", "not read, because that might wake it") for function in dump.suspended),
    )


def _collect_findings(images: Iterable[ConfigImage], views: FunctionViews, *, live: bool) -> tuple[AuditFinding, ...]:
    ports = index_ports_by_bus(views)
    has_extended_space = any(len(view.image.config) == reg.CONFIG_SPACE_SIZE for view in views.values())
    findings: list[AuditFinding] = []
    for image in images:
        if (view := views.get(image.address)) is not None:
            findings += (
                *_evaluate_rules(view),
                *_check_truncation(view, has_extended_space=has_extended_space),
                *_check_decoded_text(view),
            )
        elif not _is_virtual_function(image.config):
            findings.append(
                _make_no_response_finding(
                    image.address, ports.get((image.address.domain, image.address.bus)), live=live
                )
            )
    return tuple(findings)


def _make_no_response_finding(address: Address, port: FunctionView | None, *, live: bool) -> AuditFinding:
    finding = make_unknown(address, "unanswered", _NO_RESPONSE_TEXT)
    above = "the port above it"
    advice = (
        _NO_RESPONSE_ADVICE if port is None else _NO_RESPONSE_ADVICE.replace(above, f"{port.function.address}, {above}")
    )
    return finding if live else msgspec.structs.replace(finding, severity=FindingSeverity.ERROR, advice=advice)


def _evaluate_rules(view: FunctionView) -> Iterator[AuditFinding]:
    unanswered: list[str] = []
    for rule in RULES:
        register = REGISTERS_BY_NAME[rule.register]
        value = view.read_register(register)
        advice = rule.live_advice if view.is_live else rule.offline_advice
        if value is None or not advice or (view.image.is_suspended and register in _CHANGED_BY_SUSPEND):
            continue
        if value == all_ones(register.width) and not (register in _ERROR_MASK_REGISTERS and _is_aer_responding(view)):
            unanswered.append(register.name)
        elif CONDITIONS[rule.check](view, value):
            yield AuditFinding(
                function=str(view.function.address),
                check=rule.check,
                severity=rule.severity if view.is_live else rule.offline_severity or rule.severity,
                description=rule.description.format(errors=_format_error_names(register, value), link=view.link),
                advice=advice.format(function=view.function.address, port=view.link and view.link.port),
                register=register.name,
                value=value if view.image.decoded_registers is None else None,
            )
    if unanswered:
        names = ", ".join(dict.fromkeys(unanswered))
        yield make_unknown(view.function.address, "unanswered", f"reads all ones (no response): {names}")


def _check_truncation(view: FunctionView, *, has_extended_space: bool) -> Iterator[AuditFinding]:
    """Yield a finding if the image is too short for some checks. `has_extended_space`: another image has 4096 bytes."""
    length = len(view.image.config)
    has_capabilities = (view.read_register(reg.STATUS) or 0) & reg.Status.CAPABILITIES_LIST
    if length < reg.HEADER_SIZE or (length < _CONVENTIONAL_CONFIG_BYTES and has_capabilities):
        unchecked = "slot, link, AER and DPC"
    elif length < reg.CONFIG_SPACE_SIZE and view.function.capabilities.express:
        unchecked = "AER and DPC" if length == _CONVENTIONAL_CONFIG_BYTES else f"registers beyond offset {length:#x}"
    else:
        return
    # Many functions of a root complex have a PCI Express capability, but no extended config space.
    is_integrated = view.parent_port is None and not view.function.kind.is_bridge
    if length == _CONVENTIONAL_CONFIG_BYTES and (
        view.image.is_size_limited_by_kernel or (is_integrated and has_extended_space)
    ):
        yield _make_note(view.function.address, "cut", "no extended config space, and so no AER or DPC")
    else:
        yield make_unknown(
            view.function.address, "cut", f"{length} bytes are not enough to check {unchecked}", _DUMP_ADVICE
        )


def _check_decoded_text(view: FunctionView) -> Iterator[AuditFinding]:
    """Yield a finding if lspci's text lists a capability without the registers that show its faults."""
    decoded, function = view.image.decoded_registers, view.function
    if decoded is None:
        return
    is_required = {
        reg.LINK_CONTROL: function.is_port,
        reg.LINK_STATUS: function.is_port,
        reg.SLOT_CONTROL: function.slot_capabilities is not None,
        reg.SLOT_STATUS: function.slot_capabilities is not None,
        reg.UNCORRECTABLE_STATUS: function.capabilities.aer,
        reg.UNCORRECTABLE_MASK: function.capabilities.aer,
        reg.DPC_STATUS: function.capabilities.dpc,
    }
    if names := ", ".join(
        register.name for register, required in is_required.items() if required and register not in decoded
    ):
        yield make_unknown(function.address, "cut", f"the dump lacks {names}", _DUMP_ADVICE)
    if function.capabilities.acs and reg.ACS_CONTROL not in decoded:
        yield _make_note(function.address, "cut", f"this lspci lists ACS without decoding it; {_DUMP_ADVICE}")


def _format_error_names(register: reg.Register, status: int) -> str:
    """Return the names of the errors that are set in a status register."""
    names = correctable_error_names if register == reg.CORRECTABLE_STATUS else uncorrectable_error_names
    return ", ".join(names(status))


def _make_note(function: Address | str, check: str, description: str) -> AuditFinding:
    return AuditFinding(function=str(function), check=check, severity=FindingSeverity.NOTE, description=description)


def make_unknown(subject: Address | Path | str, check: str, description: str, advice: str = "") -> AuditFinding:
    """Return a finding for a function or a source of evidence that could not be read."""
    return AuditFinding(str(subject), check, FindingSeverity.UNKNOWN, description, advice)


def _is_virtual_function(config: bytes) -> bool:
    """Return whether this is a virtual function: its Vendor ID reads all ones, but the rest does not (§9.3.4.1.1)."""
    return int.from_bytes(config[:2], "little") == _INVALID_VENDOR_ID and bool(config[4:].strip(b"\xff"))


def _is_aer_responding(view: FunctionView) -> bool:
    severity = view.read_register(reg.UNCORRECTABLE_SEVERITY)
    return severity not in {None, all_ones(reg.UNCORRECTABLE_SEVERITY.width)}

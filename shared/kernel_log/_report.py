"""Assemble multi-line error reports: those of AER, and firmware records (ACPI APEI: GHES and BERT).

The kernel prints the latter in drivers/firmware/efi/cper.c, with a few fields per line: `aer_uncor_status: 0x00100000,
aer_uncor_mask: 0x0`.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Final

import msgspec

from holdfast.shared.pcie.errors import ErrorReport, Severity, correctable_error_names, uncorrectable_error_names
from holdfast.shared.pcie.registers import Status

from . import logged
from ._log_line import parse_logged_address
from .logged import LogEvent

_CACHED_REPORTS: Final = 1024
_ADVISORY_ERROR_NAME: Final = "NonFatalErr"
_CORRECTABLE_ERROR_NAMES: Final = frozenset({  # the current names, and those until Linux 5.0
    *correctable_error_names(0xFFFF), "Receiver Error", "Bad TLP", "Bad DLLP", "RELAY_NUM Rollover",
    "Replay Timer Timeout",
    "Advisory Non-Fatal", "Corrected Internal Error", "Header Log Overflow",
})  # fmt: skip


class ReportPart(msgspec.Struct, frozen=True, gc=False):
    """One line of a multi-line report. `event` is as the parser has returned it, so it has no position."""

    event: LogEvent
    line: int
    at: float | None
    boot: int
    raw: str

    def place(self) -> LogEvent:
        """Return the event with its position."""
        return msgspec.structs.replace(self.event, line=self.line, at=self.at, boot=self.boot)


def assemble_aer_report(parts: Sequence[ReportPart]) -> logged.LoggedReport | logged.PartialReport | None:
    """Assemble an AER report, or return None if the function did not respond."""
    report = _assemble_unplaced_report(*[part.event for part in parts])
    if report is None:
        return None
    first = parts[0]
    lines = tuple([parts[index].line for index in report.lines])
    return msgspec.structs.replace(report, line=first.line, at=first.at, boot=first.boot, lines=lines)


@lru_cache(_CACHED_REPORTS)  # a flood repeats the same reports
def _assemble_unplaced_report(*events: LogEvent) -> logged.LoggedReport | logged.PartialReport | None:
    """Return a report whose line numbers are indexes into `events`."""
    return _assemble_lines([msgspec.structs.replace(event, line=index) for index, event in enumerate(events)])


def _assemble_lines(lines: list[LogEvent]) -> logged.LoggedReport | logged.PartialReport | None:
    """Assemble a report. The logged register values, not the logged names, determine the errors."""
    second = next((n for n, event in enumerate(lines) if n and isinstance(event, logged.ErrorHeading)), None)
    if second is not None:
        return _assemble_advisory_report(lines[:second], lines[second:])
    heading = lines[0] if isinstance(lines[0], logged.ErrorHeading) else None
    status = next((event for event in reversed(lines) if isinstance(event, logged.ErrorStatus)), None)
    names = [event for event in lines if isinstance(event, logged.ErrorName)]
    header = _find_last_tlp_header(lines)
    bits = sum({1 << name.bit for name in names})
    if heading is None or (status is None and not bits):
        return _assemble_partial_report(lines, heading, names, header)
    value, mask = (bits, 0) if status is None else (status.status, status.mask)
    decode = correctable_error_names if heading.severity is Severity.CORRECTABLE else uncorrectable_error_names
    names_of_bits = decode(value & ~mask)
    report = ErrorReport(severity=heading.severity, status=value & ~mask, mask=mask, names=names_of_bits)
    return logged.LoggedReport(
        line=heading.line,
        at=heading.at,
        boot=heading.boot,
        function=heading.function,
        severity=heading.severity,
        layer=heading.layer or report.layer,
        status=value,
        mask=mask,
        names=names_of_bits,
        header=header,
        lines=tuple(event.line for event in lines),
    )


def _find_last_tlp_header(lines: list[LogEvent]) -> tuple[int, ...]:
    """Return the last TLP header that is not in Flit mode, or an empty tuple."""
    headers = (event for event in reversed(lines) if isinstance(event, logged.ErrorHeader) and not event.is_flit_mode)
    return next((event.header for event in headers), ())[:4]


def continues_advisory_report(parts: Sequence[ReportPart], heading: logged.ErrorHeading, line: int) -> bool:
    """Return whether a heading begins the second half of an Advisory Non-Fatal Error, as Linux 7.3 logs it.

    That half reads like an uncorrectable error, but follows the correctable report at once, without a new message.
    """
    if heading.severity is not Severity.NONFATAL:
        return False
    headings = [part.event for part in parts if isinstance(part.event, logged.ErrorHeading)]
    return (
        [earlier.severity for earlier in headings] == [Severity.CORRECTABLE]
        and not headings[0].layer  # earlier releases name the layer here
        and line - parts[-1].line == 1
        and any(_shows_advisory_error(part.event) for part in parts)
    )


def _shows_advisory_error(event: LogEvent) -> bool:
    if isinstance(event, logged.ErrorStatus):
        return _ADVISORY_ERROR_NAME in correctable_error_names(event.status)
    return isinstance(event, logged.ErrorName) and event.name == _ADVISORY_ERROR_NAME


def _assemble_advisory_report(
    correctable: list[LogEvent], uncorrectable: list[LogEvent]
) -> logged.LoggedReport | logged.PartialReport | None:
    report = _assemble_lines(correctable)
    details = _assemble_lines(uncorrectable)
    if not isinstance(report, logged.LoggedReport) or details is None:
        return report
    return msgspec.structs.replace(
        report, advisory_names=details.names, header=details.header, lines=report.lines + details.lines
    )


def _assemble_partial_report(
    lines: list[LogEvent],
    heading: logged.ErrorHeading | None,
    names: list[logged.ErrorName],
    header: tuple[int, ...],
) -> logged.PartialReport | None:
    """Assemble an incomplete report. Without its first line, the severity is inferred from the error names."""
    if heading is not None and heading.is_inaccessible:
        return None
    first = lines[0]
    assert isinstance(first, logged.FunctionEvent)
    corrected = any(name.name in _CORRECTABLE_ERROR_NAMES for name in names)
    decode = correctable_error_names if corrected else uncorrectable_error_names
    inferred_severity = Severity.CORRECTABLE if corrected else None
    return logged.PartialReport(
        line=first.line,
        at=first.at,
        boot=first.boot,
        function=first.function,
        severity=inferred_severity if heading is None else heading.severity,
        layer="" if heading is None else heading.layer,
        names=tuple(dict.fromkeys(bit for name in names for bit in decode(1 << name.bit))),
        header=header,
        lines=tuple(event.line for event in lines),
    )


# --- Firmware records ---

_RECORD_START_TEXTS: Final = ("Hardware error from", "Error records from previous boot")
_PREVIOUS_BOOT_TEXT: Final = "previous boot"
_SECTION_FIELD: Final = "section_type"
_MAX_SECTION_HEADING_LINES: Final = 3  # `Error 0, type: fatal`, fru_id and fru_text
_UNCORRECTABLE_STATUS_REGEX: Final = re.compile(r"aer_uncor_status: 0x0*[1-9a-f]")
_FIELD_REGEX: Final = re.compile(r"(?P<name>[\w ]+?): (?P<value>0x[0-9a-f]+|[^,]+)")
_HEX_NUMBER_REGEX: Final = re.compile(r"0x[0-9a-f]{1,8}")
_ADDRESS_REGEX: Final = re.compile(r"[0-9a-f]{4,}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")


def is_record_start(field: logged.FirmwareField) -> bool:
    """Return whether this is the first line of a firmware error record."""
    return field.text.startswith(_RECORD_START_TEXTS)


def assemble_firmware_reports(lines: Sequence[LogEvent]) -> Iterator[logged.FirmwareReport]:
    """Yield one report for each section of a firmware record. Raises TruncatedLineError."""
    fields = [line for line in lines if isinstance(line, logged.FirmwareField)]
    starts = [number for number, field in enumerate(fields) if field.text.startswith(_SECTION_FIELD)]
    if not starts and any(_UNCORRECTABLE_STATUS_REGEX.match(field.text) for field in fields):
        # The log starts inside a PCIe section.
        yield _assemble_firmware_report((), fields, {_SECTION_FIELD: "PCIe error", **_parse_fields(fields)})
    for start, end in pairwise([*starts, len(fields)]):
        head = fields[: starts[0]]
        section = fields[start:end]
        values = _parse_fields([*head, *section])
        # A section's severity precedes its first field, so the last lines of `section` describe the next one.
        values["type"] = _parse_fields(fields[max(start - _MAX_SECTION_HEADING_LINES, 0) : start]).get("type", "")
        yield _assemble_firmware_report(head, section, values)


def _parse_fields(fields: Iterable[logged.FirmwareField]) -> dict[str, str]:
    values: dict[str, str] = {}
    for field in fields:
        if (address := _ADDRESS_REGEX.search(field.text)) is not None:
            values["function"] = address[0]
        else:
            values.update(
                {match["name"].strip(): match["value"].strip() for match in _FIELD_REGEX.finditer(field.text)}
            )
    return values


def _parse_pci_status(command: int, status: int) -> int:
    """Return the PCI Status register, allowing for firmware that swaps it with Command."""
    swapped = command & Status.CAPABILITIES_LIST and not status & Status.CAPABILITIES_LIST
    return command if swapped else status


def _assemble_firmware_report(
    head: Sequence[logged.FirmwareField], section: Sequence[logged.FirmwareField], values: dict[str, str]
) -> logged.FirmwareReport:
    def register(name: str) -> int | None:
        text = values.get(name, "")
        return int(text, 16) if _HEX_NUMBER_REGEX.fullmatch(text) else None

    def unmasked(kind: str) -> int | None:
        status = register(f"aer_{kind}_status")
        return None if status is None else status & ~(register(f"aer_{kind}_mask") or 0)

    uncorrectable = unmasked("uncor")
    correctable = unmasked("cor")
    header = re.findall(r"\b[0-9a-f]{8}\b", values.get("TLP Header", ""))
    return logged.FirmwareReport(
        line=section[0].line,
        at=section[0].at,
        boot=section[0].boot,
        # Linux chooses the recovery by the severity of the section (ghes_handle_aer).
        severity=values.get("type") or values.get("event severity", "unknown"),
        section=values.get(_SECTION_FIELD, ""),
        function=None if "function" not in values else parse_logged_address(values["function"]),
        port_type=next((field.text.partition(", ")[2] for field in section if field.text.startswith("port_type")), ""),
        slot=values.get("slot", ""),
        status=_parse_pci_status(register("command") or 0, register("status") or 0),
        uncorrectable=uncorrectable,
        correctable=correctable,
        names=uncorrectable_error_names(uncorrectable or 0) + correctable_error_names(correctable or 0),
        header=tuple(int(word, 16) for word in header),
        is_from_previous_boot=any(_PREVIOUS_BOOT_TEXT in field.text for field in head),
        lines=tuple(field.line for field in (*head, *section)),
    )

"""Error reports, put together from their lines: those of AER, and the records of the firmware (ACPI APEI: GHES and BERT).

Kernel: drivers/firmware/efi/cper.c prints the latter, a line for a few fields: `aer_uncor_status: 0x00100000, aer_uncor_mask: 0x0`.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from shared.pcie.errors import ErrorReport, Severity, correctable_names, uncorrectable_names
from shared.pcie.registers import Status

from . import logged
from ._log_line import address_of
from .logged import LogEvent

_CORRECTED: Final = frozenset({  # as the kernel prints them, today and until 5.0
    *correctable_names(0xFFFF), "Receiver Error", "Bad TLP", "Bad DLLP", "RELAY_NUM Rollover", "Replay Timer Timeout",
    "Advisory Non-Fatal", "Corrected Internal Error", "Header Log Overflow",
})  # fmt: skip


class ReportPart(NamedTuple):
    """A line of a report."""

    event: LogEvent
    raw: str

    @property
    def line(self) -> int:
        """The number of the line."""
        return self.event.line


def put_together(lines: list[LogEvent]) -> logged.LoggedReport | logged.PartialReport | None:
    """Return the report, None where the function did not answer; the registers decide what the error was, not the text."""
    heading = lines[0] if isinstance(lines[0], logged.ErrorHeading) else None
    status = next((event for event in reversed(lines) if isinstance(event, logged.ErrorStatus)), None)
    names = [event for event in lines if isinstance(event, logged.ErrorName)]
    header = next((event.header for event in reversed(lines) if isinstance(event, logged.ErrorHeader)), ())[:4]
    bits = sum({1 << name.bit for name in names})
    if heading is None or (status is None and not bits):
        return _partial(lines, heading, names, header)
    value, mask = (bits, 0) if status is None else (status.status, status.mask)
    decode = correctable_names if heading.severity is Severity.CORRECTABLE else uncorrectable_names
    names_of_bits = decode(value & ~mask)
    report = ErrorReport(severity=heading.severity, status=value & ~mask, mask=mask, names=names_of_bits)
    return logged.LoggedReport(
        line=heading.line,
        at=heading.at,
        function=heading.function,
        severity=heading.severity,
        layer=heading.layer or report.layer,
        status=value,
        mask=mask,
        names=names_of_bits,
        header=header,
        lines=tuple(event.line for event in lines),
    )


def _partial(
    lines: list[LogEvent],
    heading: logged.ErrorHeading | None,
    names: list[logged.ErrorName],
    header: tuple[int, ...],
) -> logged.PartialReport | None:
    """Return what is left of a report. Without its first line, the words beside the bits tell how bad it was."""
    if heading is not None and heading.unread:
        return None
    first = lines[0]
    assert isinstance(first, logged.OfFunction)
    corrected = any(name.name in _CORRECTED for name in names)
    decode = correctable_names if corrected else uncorrectable_names
    return logged.PartialReport(
        line=first.line,
        at=first.at,
        function=first.function,
        severity=heading.severity if heading is not None else Severity.CORRECTABLE if corrected else None,
        layer="" if heading is None else heading.layer,
        names=tuple(dict.fromkeys(bit for name in names for bit in decode(1 << name.bit))),
        header=header,
        lines=tuple(event.line for event in lines),
    )


# --- Of the firmware ---

_BEGINS: Final = ("Hardware error from", "Error records from previous boot")
_LAST_BOOT: Final = "previous boot"
_SECTION: Final = "section_type"
_FIELD: Final = re.compile(r"(?P<name>[\w ]+?): (?P<value>0x[0-9a-f]+|[^,]+)")
_NUMBER: Final = re.compile(r"0x[0-9a-f]{1,8}")
_ADDRESS: Final = re.compile(r"[0-9a-f]{4,}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")


def begins_record(field: logged.FirmwareField) -> bool:
    """Tell whether this is the first line of a record."""
    return field.text.startswith(_BEGINS)


def firmware_reports(lines: Sequence[LogEvent]) -> Iterator[logged.FirmwareReport]:
    """Yield the errors of one record, one for each of its sections. Raises CutLineError."""
    fields = [line for line in lines if isinstance(line, logged.FirmwareField)]
    starts = [number for number, field in enumerate(fields) if field.text.startswith(_SECTION)]
    for start, end in pairwise([*starts, len(fields)]):
        head, own = fields[: starts[0]], fields[start:end]
        yield _report(head, own, _values([*head, *own]))


def _values(fields: Iterable[logged.FirmwareField]) -> dict[str, str]:
    values: dict[str, str] = {}
    for field in fields:
        if (address := _ADDRESS.search(field.text)) is not None:
            values["function"] = address[0]
        else:
            values.update({match["name"].strip(): match["value"].strip() for match in _FIELD.finditer(field.text)})
    return values


def _status(command: int, status: int) -> int:
    """Return the PCI Status; some firmware hands both registers over in the wrong order."""
    swapped = command & Status.CAPABILITIES_LIST and not status & Status.CAPABILITIES_LIST
    return command if swapped else status


def _report(
    head: Sequence[logged.FirmwareField], own: Sequence[logged.FirmwareField], values: dict[str, str]
) -> logged.FirmwareReport:
    def register(name: str) -> int | None:
        text = values.get(name, "")
        return int(text, 16) if _NUMBER.fullmatch(text) else None

    def unmasked(kind: str) -> int | None:
        status = register(f"aer_{kind}_status")
        return None if status is None else status & ~(register(f"aer_{kind}_mask") or 0)

    uncorrectable, correctable = unmasked("uncor"), unmasked("cor")
    header = re.findall(r"\b[0-9a-f]{8}\b", values.get("TLP Header", ""))
    return logged.FirmwareReport(
        line=own[0].line,
        at=own[0].at,
        severity=values.get("event severity") or values.get("type", "unknown"),
        section=values.get(_SECTION, ""),
        function=None if "function" not in values else address_of(values["function"]),
        port_type=own[1].text.partition(", ")[2] if len(own) > 1 and own[1].text.startswith("port_type") else "",
        slot=values.get("slot", ""),
        status=_status(register("command") or 0, register("status") or 0),
        uncorrectable=uncorrectable,
        correctable=correctable,
        names=uncorrectable_names(uncorrectable or 0) + correctable_names(correctable or 0),
        header=tuple(int(word, 16) for word in header),
        last_boot=any(_LAST_BOOT in field.text for field in head),
        lines=tuple(field.line for field in (*head, *own)),
    )

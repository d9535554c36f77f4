"""Collect the events of one log in bounded memory: join the lines of each report, and only count those of a flood."""

from collections import deque
from collections.abc import Hashable
from typing import Final

import msgspec

from holdfast.shared.pcie import Address

from . import logged
from ._contexts import RecentEvents, depends_on_context
from ._log import EventFlood
from ._log_line import TruncatedLineError, erase_numbers
from ._report import (
    ReportPart,
    assemble_aer_report,
    assemble_firmware_reports,
    continues_advisory_report,
    is_record_start,
)
from .logged import LogEvent

MAX_BROKEN_LINES: Final = 200
OVER_LIMIT_REASON: Final = "it exceeds a limit of the parser, and may report a fault; pass only that part of the log"
_MAX_EQUAL_EVENTS: Final = 256  # further ones are counted, and only the latest of them are kept
_MAX_VARIANTS: Final = 256  # the contexts, and the wordings, in which a further one is kept
_FOLLOWING_EVENTS: Final = 32  # after such a variant, all of these are kept
_MAX_UNREAD_DRIVERS: Final = 1 << 16
_MAX_LATEST_EVENTS: Final = 1024  # three times the default limit of the fastest link for correctable errors
_MAX_REPORT_LINES: Final = 1024  # a longer one consists of many whose first lines are missing
_MAX_SERIES: Final = 8192  # then unrecognised lines without an address count as one series for each known driver
_REPORT_DETAILS: Final = (logged.ErrorStatus, logged.ErrorName, logged.ErrorHeader)


class _Series(msgspec.Struct, eq=False):
    """The events that have the same `deduplication_key`."""

    first: LogEvent
    count: int = 0
    flood: EventFlood | None = None
    contexts: set[Hashable] | None = None  # of its flood
    wordings: set[str] | None = None


class EventStore:
    """Takes the events of a log in the order of its lines. Other lines may interrupt a report."""

    def __init__(self) -> None:
        self.events: list[LogEvent] = []
        self.source_lines: dict[int, str] = {}
        self.floods: list[EventFlood] = []
        self.broken_lines: list[logged.BrokenLine] = []
        # By driver, the first line without an address that a limit has left out. It matters only for a PCI driver.
        self.unread_line_by_driver: dict[str, int] = {}
        self.first_unread_line: int | None = None  # the same, for a line that matters in any case
        self._recent = RecentEvents()
        self._ends_with_dropped: dict[_Series, None] = {}  # the series whose last event is not in `events`
        self._events_to_keep = 0
        self._series_by_key: dict[Hashable, _Series] = {}
        self._drivers: set[str] = set()  # of the classified lines that have a series of their own
        self._report_parts_by_function: dict[Address, list[ReportPart]] = {}  # the lines of reports that may continue
        self._firmware_record: list[ReportPart] = []  # the lines read so far

    def add(self, part: ReportPart) -> None:
        """Add the event of a line."""
        event = part.event
        if isinstance(event, _REPORT_DETAILS):
            self._add_report_detail(event.function, part)
        elif isinstance(event, logged.ErrorHeading):
            parts = self._report_parts_by_function.get(event.function)
            if parts is not None and continues_advisory_report(parts, event, part.line):
                parts.append(part)
            else:
                self._finish_report(event.function)
                self._report_parts_by_function[event.function] = [part]
        elif isinstance(event, logged.FirmwareField):
            self._add_firmware_field(event, part)
        else:
            self._store(part.place(), {part.line: part.raw})

    def report_broken_line(self, line: int, why: str) -> None:
        """Record a line that is truncated or garbled."""
        if len(self.broken_lines) < MAX_BROKEN_LINES:
            self.broken_lines.append(logged.BrokenLine(line, why))

    def retract(self, line: int) -> None:
        """Forget the result of the latest line, because the next one continues it."""
        for collected in (self.events, self._firmware_record, self.broken_lines):
            if collected and collected[-1].line == line:
                collected.pop()

    def finish(self) -> None:
        """Assemble the reports that are still open at the end of the log."""
        for function in tuple(self._report_parts_by_function):
            self._finish_report(function)
        self._finish_firmware_record()
        self.floods = [flood for flood in self.floods if flood.dropped_count]

    def _add_firmware_field(self, field: logged.FirmwareField, part: ReportPart) -> None:
        record = self._firmware_record
        if is_record_start(field):
            self._finish_firmware_record()
        elif record and record[-1].event == field:
            return  # repetitions would push the rest of the record over its limit
        elif len(record) >= _MAX_REPORT_LINES:
            self._finish_firmware_record()
        self._firmware_record.append(part)

    def _add_report_detail(self, function: Address, part: ReportPart) -> None:
        parts = self._report_parts_by_function.get(function)
        if parts is None:
            parts = self._report_parts_by_function[function] = []
        elif len(parts) >= _MAX_REPORT_LINES:
            first_by_event = {earlier.event: earlier for earlier in reversed(parts)}
            parts[:] = sorted(first_by_event.values(), key=lambda earlier: earlier.line)[: _MAX_REPORT_LINES // 2]
        parts.append(part)
        # The report of an error that the firmware forwarded has no heading.
        if not isinstance(parts[0].event, logged.ErrorHeading) and not self._firmware_record:
            self.report_broken_line(part.line, "it belongs to a report whose first line is missing")

    def _finish_firmware_record(self) -> None:
        parts = self._firmware_record
        self._firmware_record = []
        raws = {part.line: part.raw for part in parts}
        try:
            for report in assemble_firmware_reports([part.place() for part in parts]):
                self._store(report, {line: raws[line] for line in report.lines})
        except TruncatedLineError as error:
            self.report_broken_line(parts[0].line, str(error))

    def _finish_report(self, function: Address) -> None:
        parts = self._report_parts_by_function.pop(function, None)
        if not parts:
            return
        report = assemble_aer_report(parts)
        if report is not None:
            self._store(report, {part.line: part.raw for part in parts})
        if isinstance(report, logged.PartialReport) and isinstance(parts[0].event, logged.ErrorHeading):
            self.report_broken_line(parts[0].line, "its line with the error status is missing")

    def _store(self, event: LogEvent, source_lines: dict[int, str]) -> None:
        """Store an event, or only count it if there are too many equal ones."""
        series = self._series_by_key.get(logged.deduplication_key(event)) or self._begin_series(event)
        series.count += 1
        if series.count <= _MAX_EQUAL_EVENTS:
            is_kept = True
            if series.count == 1 and _has_meaning(event):
                self._keep_context()
        elif depends_on_context(event) and self._is_new_variant(series, event, source_lines):
            is_kept = True
            self._keep_context()
        else:
            is_kept = self._events_to_keep > 0 and _has_meaning(event)
            self._events_to_keep -= is_kept
        self._recent.add(event)
        if is_kept:
            self._keep(series, event, source_lines)
        else:
            self._drop(series, event, source_lines)

    def _keep(self, series: _Series, event: LogEvent, source_lines: dict[int, str]) -> None:
        self.events.append(event)
        self.source_lines.update(source_lines)
        self._ends_with_dropped.pop(series, None)

    def _drop(self, series: _Series, event: LogEvent, source_lines: dict[int, str]) -> None:
        if series.flood is None:
            series.flood = EventFlood(0, deque(maxlen=_MAX_LATEST_EVENTS), event.line)
            self.floods.append(series.flood)
        series.flood.dropped_count += 1
        series.flood.latest.append((event, source_lines))
        if isinstance(event, logged.ClassifiedLine) and event.traits and event.driver not in self._drivers:
            self._note_unread(event)
        if _has_meaning(event):
            self._ends_with_dropped[series] = None

    def _keep_context(self) -> None:
        """Keep the last event of each flood so far, which together give the state of each function, and the next."""
        self._events_to_keep = _FOLLOWING_EVENTS if self.floods else 0
        for series in tuple(self._ends_with_dropped):
            assert series.flood is not None
            series.flood.dropped_count -= 1
            self._keep(series, *series.flood.latest.pop())

    def _is_new_variant(self, series: _Series, event: LogEvent, source_lines: dict[int, str]) -> bool:
        """Record the context and the wording of a repetition, and return whether it is kept for one of them."""
        if series.contexts is None or series.wordings is None:
            series.contexts, series.wordings = set(), set()
        before = len(series.contexts) + len(series.wordings)
        context = self._recent.describe_context(event, series.first)
        if len(series.contexts) < _MAX_VARIANTS:
            series.contexts.add(context)
        elif context not in series.contexts:
            self._note_unread(event)
        if len(series.wordings) < _MAX_VARIANTS:  # the others have the same `traits`
            series.wordings.add(erase_numbers(source_lines[event.line]))
        return len(series.contexts) + len(series.wordings) > before

    def _note_unread(self, event: LogEvent) -> None:
        is_unrecognised = isinstance(event, logged.ClassifiedLine) and not event.has_specific_match
        may_be_foreign = is_unrecognised and getattr(event, "function", None) is None
        if may_be_foreign and len(self.unread_line_by_driver) < _MAX_UNREAD_DRIVERS:
            self.unread_line_by_driver.setdefault(getattr(event, "driver", ""), event.line)
        elif self.first_unread_line is None:
            self.first_unread_line = event.line

    def _begin_series(self, event: LogEvent) -> _Series:
        """Return the series for the first event with its key. Each container may bring new names."""
        if isinstance(event, logged.ClassifiedLine):
            if len(self._series_by_key) < _MAX_SERIES or event.function is not None or event.has_specific_match:
                self._drivers.add(event.driver)
            else:
                driver = event.driver if event.driver in self._drivers else ""
                event = msgspec.structs.replace(event, instance=None, driver=driver)
        return self._series_by_key.setdefault(logged.deduplication_key(event), _Series(event))


def _has_meaning(event: LogEvent) -> bool:
    """Return whether an event can affect the meaning of another: it is recognised, or it names a function."""
    return not isinstance(event, logged.ClassifiedLine) or bool(event.kinds) or event.function is not None

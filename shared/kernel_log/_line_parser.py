"""Parse a log line without its timestamp, with a cache because an error flood repeats the same lines."""

import re
from collections.abc import Callable
from typing import Final, TypeAlias

import msgspec

from holdfast.shared.pcie import Address

from ._log_line import LogLine, TruncatedLineError, split_prefix
from ._patterns import match_event, match_shortened_event
from .logged import ClassifiedLine, FirmwareField, LogEvent

_MAX_CACHE_ENTRIES: Final = 8192  # for parsed lines, and for the forms of irrelevant ones
_DIGITS_TO_ZERO_TABLE: Final = str.maketrans("123456789", "000000000")
# A line that matches is reported if it cannot be parsed.
_PCIE_PREFIX_REGEX: Final = re.compile(r"\b(?:pcieport|pciehp|aer) \S*:|\bAER: ")

# Recognizes further lines by their words. It gets the event, if any, that the pattern table produced.
LineClassifier: TypeAlias = Callable[[LogLine, LogEvent | None], ClassifiedLine | None]


class ParsedLine(msgspec.Struct, frozen=True):
    """The result of parsing one line.

    `has_prefix`: it starts with a driver prefix. `error`: why it cannot be parsed. `is_complete`: it is not truncated.
    """

    events: tuple[LogEvent, ...] = ()
    has_prefix: bool = False
    mention: tuple[Address, str] | None = None  # the function that it names, and the driver
    error: str = ""
    is_complete: bool = False

    @property
    def is_about_pci(self) -> bool:
        """Whether the line names a function, or gives an event that is more than context."""
        return self.mention is not None or any(getattr(event, "is_pcie_evidence", True) for event in self.events)


_IRRELEVANT_LINE: Final = ParsedLine(has_prefix=True)


def parse_line(text: str) -> LogEvent | None:
    """Parse one line without a timestamp. Return None if it is unknown or truncated."""
    try:
        line = split_prefix(text)
        return None if line is None else match_event(line)
    except TruncatedLineError:
        return None


class LineParser:
    """Parses the lines of one log."""

    def __init__(self, classifier: LineClassifier | None) -> None:
        self._classifier = classifier
        self._parsed_line_by_body: dict[str, ParsedLine] = {}
        # Lines, with their digits zeroed, that produce no event. The value says whether they name a function.
        self._names_function_by_irrelevant_form: dict[str, bool] = {}
        self._irrelevant_prefixes: set[str] = set()  # the prefixes seen on those lines

    def parse(self, body: str) -> ParsedLine:
        """Parse a line, using the cache."""
        parsed = self._parsed_line_by_body.get(body)
        if parsed is None:
            parsed = self._parse_uncached(body)
            if len(self._parsed_line_by_body) >= _MAX_CACHE_ENTRIES:
                self._parsed_line_by_body.clear()
            self._parsed_line_by_body[body] = parsed
        return parsed

    def parse_unless_known_irrelevant(self, body: str) -> ParsedLine:
        """Parse a line, but skip it if it differs only in its digits from a known irrelevant one."""
        if body in self._parsed_line_by_body:
            return self._parsed_line_by_body[body]
        form = body.translate(_DIGITS_TO_ZERO_TABLE)
        prefix = body.partition(": ")[0]
        if form in self._names_function_by_irrelevant_form and (
            not self._names_function_by_irrelevant_form[form] or prefix in self._irrelevant_prefixes
        ):
            return _IRRELEVANT_LINE
        parsed = self.parse(body)
        if not parsed.events and not parsed.error and len(self._names_function_by_irrelevant_form) < _MAX_CACHE_ENTRIES:
            self._names_function_by_irrelevant_form[form] = parsed.mention is not None
            self._irrelevant_prefixes.add(prefix)
        return parsed

    def _parse_uncached(self, body: str) -> ParsedLine:
        line = event = remark = None
        try:
            line = split_prefix(body)
            event = None if line is None else match_event(line)
            if self._classifier is not None:
                remark = self._classifier(line or LogLine("", None, None, body), event)
        except TruncatedLineError as error:
            if line is None or line.function is None or (event := match_shortened_event(line)) is None:
                return ParsedLine(has_prefix=line is not None, error=str(error))
            return ParsedLine((event,), has_prefix=True, mention=(line.function, line.driver), error=str(error))
        if line is None and not (remark and remark.kinds) and _PCIE_PREFIX_REGEX.search(body):
            return ParsedLine(error="it speaks of PCIe in a form that is not known")
        return ParsedLine(
            events=tuple(candidate for candidate in (event, remark) if candidate is not None),
            has_prefix=line is not None,
            mention=None if line is None or line.function is None else (line.function, line.driver),
            is_complete=(event is not None and not _is_truncated_field(event))
            or (remark is not None and remark.has_specific_match),
        )


def _is_truncated_field(event: LogEvent) -> bool:
    """Return whether a firmware field lacks its value. These have no pattern that would reveal it."""
    return isinstance(event, FirmwareField) and event.text.endswith((":", ","))

"""Parse a log line without its timestamp.

Most lines of a long log are irrelevant, and a prefilter rejects those by what a relevant line must contain. An error
flood repeats the same relevant lines, which are cached.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache
from typing import Final

import msgspec

from holdfast.shared.pcie import Address

from ._interfaces import InterfaceDeclaration, parse_declaration
from ._log_line import ADDRESS_CLUES, PROGRAM_TAG_REGEX, LogLine, TruncatedLineError, split_prefix
from ._patterns import list_message_clues, match_event, match_shortened_event
from ._plain_line import UNUSUAL_BODY_CLUES
from ._prefilter import Clue, compile_clues
from .logged import ClassifiedLine, FirmwareField, LogEvent

MAX_FOREIGN_ERRORS: Final = 300  # of each source; an excerpt has no more lines than that
_MAX_CACHE_ENTRIES: Final = 8192
# A line that matches is reported if it cannot be parsed.
_PCIE_PREFIX_REGEX: Final = re.compile(r"\b(?:pcieport|pciehp|aer) \S*:|\bAER: ")


class LineClassifier(msgspec.Struct, frozen=True):
    """Recognizes further lines by their words.

    `classify` also gets the event, if any, that the pattern table produced. It sees every line with a PCI address.
    Of the others, it sees only those that match a clue.

    Any subsystem logs errors. A line that matches only `error_clue` matters in a short excerpt, or if its source is a
    PCI driver. `name_driver` returns that source, in the same spelling for all modules of a driver.
    """

    classify: Callable[[LogLine, LogEvent | None], ClassifiedLine | None]
    list_clues: Callable[[], Iterable[Clue]]
    error_clue: Clue
    name_driver: Callable[[str], str]
    pci_drivers: frozenset[str] = frozenset()  # those that may never show an address


class ParsedLine(msgspec.Struct, frozen=True):
    """The result of parsing one line."""

    events: tuple[LogEvent, ...] = ()
    has_prefix: bool | None = False  # it starts with a driver prefix; None if the prefilter has rejected the line
    mention: tuple[Address, str] | None = None  # the function that it names, and the driver
    error: str = ""  # why it cannot be parsed
    is_complete: bool = False  # it is not truncated
    is_about_pci: bool = False  # it names a function, or gives an event that is more than context
    interface: InterfaceDeclaration | None = None
    is_plain: bool = False  # see `_plain_line`


_REJECTED_LINE: Final = ParsedLine(has_prefix=None)
REJECTED_PLAIN_LINE: Final = ParsedLine(has_prefix=None, is_plain=True)


class LineParser:
    """Parses the lines of one log."""

    def __init__(self, classifier: LineClassifier | None) -> None:
        self._classifier = classifier
        self._may_have_clue, self._may_be_relevant, self._may_be_error, self._may_be_unusual = _compile_prefilters(
            classifier
        )
        self._parsed_line_by_body: dict[str, ParsedLine] = {}
        self._pci_drivers: set[str] = set()
        self._error_count_by_source: Counter[str] = Counter()
        self._skipped_sources: set[str] = set()

    @property
    def has_skipped_pci_driver(self) -> bool:
        """Whether errors were skipped whose source has shown a PCI address later."""
        return not self._skipped_sources.isdisjoint(self._pci_drivers)

    def may_matter(self, text: str) -> bool:
        """Return whether a piece of a line may have a known message, an address or an error."""
        return self._may_be_relevant(text) or self._may_be_error(f"source: {text}")

    def parse(self, body: str, *, may_skip_foreign_error: bool = False) -> ParsedLine:
        """Parse a line. With the option, skip the further errors of a source that has shown no PCI address so far."""
        parsed = self._parsed_line_by_body.get(body)
        if parsed is not None:
            return parsed
        if not self._may_have_clue(body):  # most lines need only this search
            return REJECTED_PLAIN_LINE
        is_plain = not self._may_be_unusual(body)
        if not self._may_be_relevant(body) and (
            not self._may_be_error(body) or (may_skip_foreign_error and self._is_surplus_error(body))
        ):
            return REJECTED_PLAIN_LINE if is_plain else _REJECTED_LINE
        parsed = parse_unfiltered(body, self._classifier, is_plain=is_plain)
        if parsed.mention is not None and self._classifier is not None:
            self._pci_drivers.add(self._classifier.name_driver(f"{parsed.mention[1]}:"))
        if len(self._parsed_line_by_body) >= _MAX_CACHE_ENTRIES:
            self._parsed_line_by_body.clear()
        self._parsed_line_by_body[body] = parsed
        return parsed

    def _is_surplus_error(self, body: str) -> bool:
        """Count an error, and return whether enough of them have been read from a source that is no PCI driver."""
        assert self._classifier is not None
        source = self._classifier.name_driver(body)
        counts = self._error_count_by_source
        if len(counts) >= _MAX_CACHE_ENTRIES:
            counts.clear()
        counts[source] += 1
        if counts[source] <= MAX_FOREIGN_ERRORS or source in self._pci_drivers:
            return False
        self._skipped_sources.add(source)
        return True


@cache
def _compile_prefilters(classifier: LineClassifier | None) -> tuple[Callable[[str], bool], ...]:
    """Return the tests for any clue, for a relevant line, for an error, and for a line that is not plain."""
    relevant: list[Clue] = [*ADDRESS_CLUES, _PCIE_PREFIX_REGEX.pattern, *list_message_clues()]
    errors = []
    if classifier is not None:
        relevant += classifier.list_clues()
        errors.append(classifier.error_clue)
    groups = (relevant, errors, UNUSUAL_BODY_CLUES)
    last_patterns = dict.fromkeys(clue if isinstance(clue, str) else clue[-1] for group in groups for clue in group)
    return tuple(map(compile_clues, (last_patterns, *groups)))


def has_prefix(parsed: ParsedLine, body: str) -> bool:
    """Return whether a line starts with a prefix or a tag, even if the prefilter has rejected it."""
    if parsed.has_prefix is not None:
        return parsed.has_prefix
    return PROGRAM_TAG_REGEX.match(body) is not None or split_prefix(body) is not None


def parse_unfiltered(body: str, classifier: LineClassifier | None, *, is_plain: bool = False) -> ParsedLine:
    """Parse a line without the prefilter and the cache."""
    parsed = _match_patterns(body, classifier)
    has_evidence = any(getattr(event, "is_pcie_evidence", True) for event in parsed.events)
    return msgspec.structs.replace(
        parsed,
        is_about_pci=parsed.mention is not None or has_evidence,
        interface=parse_declaration(body),
        is_plain=is_plain,
    )


def _match_patterns(body: str, classifier: LineClassifier | None) -> ParsedLine:
    if PROGRAM_TAG_REGEX.match(body):
        return ParsedLine(has_prefix=True)
    line = event = remark = None
    try:
        line = split_prefix(body)
        event = None if line is None else match_event(line)
        if classifier is not None:
            remark = classifier.classify(line or LogLine("", None, None, body), event)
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

"""Load the kinds of finding from `findings.toml`, and detect them in a log.

Most kinds are identified by the text patterns or AER error names in that file. The others have a function in
`DETECTOR_BY_KIND`.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

import msgspec

from holdfast.shared.diagnosis._log_view import Certainty, Evidence, LogView
from holdfast.shared.diagnosis._report import IncidentOutcome
from holdfast.shared.diagnosis._states import Signal
from holdfast.shared.kernel_log import PCI_CORE_PREFIXES, LogEvent, LogLine, logged, parse_logged_address, select_events
from holdfast.shared.kernel_log.resets import is_reset_after_fault
from holdfast.shared.pcie import Address

from . import _errors, _known_failures, _recovery, _slots
from ._claims import DeviceCondition
from ._context import REGEXES_BY_CONTEXT, ContextLineKind
from ._silence import Silence, names_attached_device, rate_silence, reports_failed_vf_request
from ._wording import NVIDIA_DRIVER, PCI_DRIVERS_WITHOUT_ADDRESS, name_source, reports_error

Detector: TypeAlias = Callable[[LogView], Iterator[Evidence]]  # evidence without events is ignored
NO_VFS_KIND: Final = "sriov_without_resources"


class FindingKind(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One kind of finding: a table of `findings.toml`, whose header documents the keys."""

    title: str
    cause: str
    advice: tuple[str, ...]
    patterns: tuple[str, ...] = msgspec.field(default=(), name="says")
    error_names: tuple[str, ...] = msgspec.field(default=(), name="bits")
    signal: Signal | None = None
    is_resettable: bool = msgspec.field(default=False, name="resettable")
    is_transient: bool = msgspec.field(default=False, name="transient")
    stands_alone: bool = False
    stands_alone_in_excerpt: bool = False
    is_cause: bool = msgspec.field(default=False, name="explains")
    is_fallback: bool = msgspec.field(default=False, name="fallback")
    is_needless_removal: bool = msgspec.field(default=False, name="needless_removal")
    may_be_platform_device: bool = False
    outlasts_fix: bool = False
    holdfast_resets: bool = False
    certainty: Certainty = msgspec.field(default=Certainty.LIKELY, name="fit")
    min_events: int = msgspec.field(default=1, name="least")
    superseded_by: tuple[str, ...] = msgspec.field(default=(), name="unless")
    outcome: IncidentOutcome = IncidentOutcome.FAILED
    claims: tuple[DeviceCondition, ...] = ()
    proves: tuple[DeviceCondition, ...] = msgspec.field(default=(), name="shows")
    needs_address: bool = msgspec.field(default=False, name="of_function")
    suggested_commands: tuple[str, ...] = msgspec.field(default=(), name="settle")
    scenario: int | None = None
    unsolved: bool = False
    unsolved_source: str = ""
    fixed_in: str | None = msgspec.field(default=None, name="fixed")
    fixed_checked: bool = True
    commit: str | None = None
    holdfast_behaviour: str = msgspec.field(default="", name="holdfast")

    @property
    def reports_dead_device(self) -> bool:
        """Whether its lines show that the device itself does not work, rather than that the kernel gave it up."""
        return self.signal is Signal.FAILURE or DeviceCondition.LOST in self.proves

    @property
    def reports_device_trouble(self) -> bool:
        """Whether its lines show that the device is dead, or leave in doubt that it works."""
        is_unrecognised_error = self.signal is Signal.UNRECOGNISED and self.outcome is not IncidentOutcome.HARMLESS
        return self.reports_dead_device or self.signal is Signal.STALL or is_unrecognised_error

    @property
    def is_kernel_fault(self) -> bool:
        """Whether it is a bug or a weakness of the kernel."""
        return self.unsolved or self.fixed_in is not None

    @property
    def proven_conditions(self) -> tuple[DeviceCondition, ...]:
        """All conditions that a finding of this kind proves."""
        return (*self.proves, *((DeviceCondition.LOST,) if self.outcome is IncidentOutcome.LOST else ()))


_FINDINGS_FILE: Final = Path(__file__).parents[1] / "findings.toml"
_LIST_VALUED_TOML_KEYS: Final = ("advice", "settle")


def _read_finding_kinds() -> dict[str, FindingKind]:
    """Read `findings.toml`. Texts may be wrapped, and each item of a list starts with a dash."""
    tables = msgspec.toml.decode(_FINDINGS_FILE.read_bytes(), type=dict[str, dict[str, Any]])
    for table in tables.values():
        for field, value in table.items():
            if field in _LIST_VALUED_TOML_KEYS:
                table[field] = [
                    " ".join(item.split()) for item in re.split(r"^- ", value, flags=re.MULTILINE) if item.strip()
                ]
            elif isinstance(value, str):
                table[field] = " ".join(value.split())
    return msgspec.convert(tables, dict[str, FindingKind])


FINDING_KINDS: Final = _read_finding_kinds()
DETECTOR_BY_KIND: Final[Mapping[str, Detector]] = {
    **_known_failures.DETECTOR_BY_KIND,
    **_errors.DETECTOR_BY_KIND,
    **_recovery.DETECTOR_BY_KIND,
    **_slots.DETECTOR_BY_KIND,
}


def find_evidence(name: str, view: LogView) -> Evidence | None:
    """Return the evidence for a kind, or None. For a known kernel bug, only its first occurrence counts."""
    if name in DETECTOR_BY_KIND:
        matches = (evidence for evidence in DETECTOR_BY_KIND[name](view) if evidence.events)
        return next(matches, None) if name in _known_failures.DETECTOR_BY_KIND else _merge_evidence(tuple(matches))
    kind = FINDING_KINDS[name]
    events: list[LogEvent] = [*view.lines_of_kind(name)]
    if kind.error_names:
        # The record of an uncorrectable error also has the correctable status, whose bits may be old.
        severities = ("corrected", "info") if kind.outcome is IncidentOutcome.CORRECTED else bool
        reports = (*view.reports, *select_events(view.events, logged.FirmwareReport, severity=severities))
        events += [report for report in reports if not set(report.names).isdisjoint(kind.error_names)]
    return (
        Evidence(kind.certainty, tuple(events), _errors.describe_reports(events))
        if len(events) >= kind.min_events
        else None
    )


def _merge_evidence(items: tuple[Evidence, ...]) -> Evidence | None:
    """Merge the evidence from several devices, with the highest certainty of any."""
    if not items:
        return None
    certainty = min((evidence.certainty for evidence in items), key=tuple(Certainty).index)
    events = dict.fromkeys(event for evidence in items for event in evidence.events)
    return Evidence(
        certainty, tuple(events), tuple(dict.fromkeys(detail for evidence in items for detail in evidence.details))
    )


# --- Text patterns ---

_WORD_REGEX: Final = re.compile(r"\w+")
# The unwinder marks unreliable frames with a question mark.
_FRAME_REGEX: Final = re.compile(r"(?<![\w.])(?<!\? )[\w.]+\+0x[0-9a-f]+/0x[0-9a-f]+ \[(?P<module>\w+)")
# A file system that is built into the kernel shows only in the name of the function.
_BUILT_IN_FRAME_REGEX: Final = re.compile(r"(?:RIP: \w+:|pc : )_*(?P<module>ext4|jbd2|xfs|btrfs|f2fs|nfs|fuse)_\w+\+0x")
_HEX_ADDRESS_REGEX: Final = re.compile(
    r"(?<![\w.-])(?P<card>[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2})(?P<number>\.[0-7])?(?![\w:])"
    r"|(?:device[ =]\[?|^\w+ )(?P<short>[0-9a-f]{2}:[0-9a-f]{2}\.[0-7])"
)
# A BMC logs decimal numbers.
_DECIMAL_ADDRESS_REGEX: Final = re.compile(r"\bbus (\d{1,3}) device (\d{1,2}) function ([0-7])\b")


def _index_patterns() -> Mapping[str, tuple[tuple[str, re.Pattern[str]], ...]]:
    """Return the patterns by their first word, with the kind that each belongs to."""
    by_word: dict[str, tuple[tuple[str, re.Pattern[str]], ...]] = {}
    for name, patterns in (
        *((name, kind.patterns) for name, kind in FINDING_KINDS.items()),
        *REGEXES_BY_CONTEXT.items(),
    ):
        for pattern in patterns:
            word = _WORD_REGEX.match(pattern)
            assert word is not None, f"{name}: {pattern!r} begins with no word"
            by_word[word[0]] = (*by_word.get(word[0], ()), (name, re.compile(rf"\b{pattern}")))
    return by_word


_PATTERNS_BY_FIRST_WORD: Final = _index_patterns()


def classify_line(line: LogLine, event: LogEvent | None) -> logged.ClassifiedLine | None:
    """Return a remark with the kinds whose patterns match a line, or None if the line is irrelevant.

    A line that matches no kind, but may matter because of its source or its wording, gives a remark without kinds.
    """
    names = _list_matching_pattern_names(line)
    if not names and line.function and reports_failed_vf_request(line.message):
        names = [NO_VFS_KIND]
    if not names and (frame := _match_frame(line.message)):
        return logged.ClassifiedLine((ContextLineKind.FRAME,), is_pcie_evidence=False, driver=frame["module"])
    function = line.function or (_parse_address_in(line.message) if names or line.driver else None)
    context = [name for name in names if name in REGEXES_BY_CONTEXT]
    kinds = _select_finding_kinds(names, line, function)
    specific = [name for name in kinds if not FINDING_KINDS[name].is_fallback]
    kinds = specific if specific or _is_explained(context, event) else kinds[:1]
    remark = logged.ClassifiedLine(
        kinds=tuple(dict.fromkeys((*kinds, *context))),
        function=function,
        instance=NVIDIA_DRIVER if line.driver == NVIDIA_DRIVER else line.instance,
        is_pcie_evidence=bool(kinds),
        has_specific_match=bool(specific),
        driver=name_source(line),
    )
    if remark.kinds:
        return remark
    # The kernel names the device in a failed probe, so one without an address is not on PCI.
    is_known = "driver_did_not_start" in names or (event is not None and not isinstance(event, logged.HungTask))
    return None if is_known or not remark.driver else _select_unrecognised_line(line, remark)


def _match_frame(message: str) -> re.Match[str] | None:
    return (_FRAME_REGEX.search(message) or _BUILT_IN_FRAME_REGEX.search(message)) if "+0x" in message else None


def _select_finding_kinds(names: list[str], line: LogLine, function: Address | None) -> list[str]:
    has_address = function is not None or line.driver in PCI_DRIVERS_WITHOUT_ADDRESS
    is_of_function = has_address and bool(names) and not names_attached_device(line.message)
    return [
        name for name in names if name in FINDING_KINDS and (is_of_function or not FINDING_KINDS[name].needs_address)
    ]


def _is_explained(context: Iterable[str], event: LogEvent | None) -> bool:
    """Return whether a line is known to be context or a decision of the kernel, so that no fallback kind applies."""
    return isinstance(event, logged.KernelDecision) or any(name != ContextLineKind.DRIVER_RESET for name in context)


def _select_unrecognised_line(line: LogLine, remark: logged.ClassifiedLine) -> logged.ClassifiedLine | None:
    """Keep each line of a device's driver, whose level is not known yet, and each line that reads like an error."""
    # A kind of its own keeps such a line from being dropped in a flood of the driver's other errors.
    is_silent = rate_silence(line.message) is not Silence.NONE
    if reports_error(line.message) or (is_silent and line.function and line.driver not in PCI_CORE_PREFIXES):
        remark = msgspec.structs.replace(remark, kinds=(ContextLineKind.SILENCE,) if is_silent else ())
        function = remark.function or _parse_address_in(line.message)
        return msgspec.structs.replace(remark, function=function, is_pcie_evidence=bool(function or line.instance))
    if line.function is not None:
        return None if line.driver in PCI_CORE_PREFIXES else remark
    has_driver_and_name = line.instance is not None and line.instance[0].isalpha() and line.driver not in line.instance
    if line.instance is not None and is_reset_after_fault(line.message):
        return remark  # `check` counts it
    return remark if has_driver_and_name or line.driver in PCI_DRIVERS_WITHOUT_ADDRESS else None


def _list_matching_pattern_names(line: LogLine) -> list[str]:
    """Return the name of each finding kind and context that has a pattern for this line."""
    text = f"{line.driver}: {line.message}"
    return [
        name
        for word in _WORD_REGEX.findall(text)
        if word in _PATTERNS_BY_FIRST_WORD
        for name, pattern in _PATTERNS_BY_FIRST_WORD[word]
        if pattern.search(text)
    ]


def _parse_address_in(message: str) -> Address | None:
    """Return the address in the text of a message whose prefix has none."""
    match = _HEX_ADDRESS_REGEX.search(message)
    decimal_match = _DECIMAL_ADDRESS_REGEX.search(message)
    if decimal_match is not None:
        return Address(0, *map(int, decimal_match.groups()))
    if match is None:
        return None
    return parse_logged_address(
        f"0000:{match['short']}" if match["short"] else match["card"] + (match["number"] or ".0")
    )

"""Classify a line by the text patterns of the kinds of finding and of the contexts, or else by its wording."""

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Final

import msgspec

from holdfast.shared.diagnosis._tree import driver_family
from holdfast.shared.kernel_log import (
    PCI_CORE_PREFIXES,
    Clue,
    LineClassifier,
    LogEvent,
    LogLine,
    logged,
    parse_logged_address,
)
from holdfast.shared.kernel_log.resets import FAULT_PATTERNS, is_reset_after_fault
from holdfast.shared.pcie import Address

from ._context import INTERFACE_PATTERNS, REGEXES_BY_CONTEXT, ContextLineKind
from ._kinds import FINDING_KINDS, NO_VFS_KIND
from ._silence import Silence, names_attached_device, rate_silence, reports_failed_vf_request
from ._wording import (
    ERROR_CLUE,
    INSTANCE_CLUE,
    NVIDIA_DRIVER,
    PCI_DRIVERS_WITHOUT_ADDRESS,
    SOURCE_CLUE,
    find_source,
    is_debug_output,
    name_source,
    reports_cancellation,
    reports_error,
    reports_no_response,
    reports_refusal,
)

_WORD_REGEX: Final = re.compile(r"\w+")
# The unwinder marks unreliable frames with a question mark.
_FRAME_REGEX: Final = re.compile(r"(?<![\w.])(?<!\? )[\w.]+\+0x[0-9a-f]+/0x[0-9a-f]+ \[(?P<module>\w+)")
# A file system that is built into the kernel shows only in the name of the function.
_BUILT_IN_FRAME_REGEX: Final = re.compile(r"(?:RIP: \w+:|pc : )_*(?P<module>ext4|jbd2|xfs|btrfs|f2fs|nfs|fuse)_\w+\+0x")
_HEX_ADDRESS_REGEX: Final = re.compile(
    r"(?<![\w.-])(?P<card>[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2})(?P<number>\.[0-7])?(?![\w:])"
    r"|(?:device[ =]\[?|^\w+ )(?P<short>[0-9a-f]{2}:[0-9a-f]{2}\.[0-7])"
)
_INTERFACE_REGEX: Final = re.compile("|".join(INTERFACE_PATTERNS))
# A BMC logs decimal numbers.
_DECIMAL_ADDRESS_REGEX: Final = re.compile(r"\bbus (\d{1,3}) device (\d{1,2}) function ([0-7])\b")


def _list_patterns() -> Iterator[tuple[str, str, str]]:
    """Yield each pattern with its first word, and the kind or context that it belongs to."""
    of_kinds = ((name, kind.patterns) for name, kind in FINDING_KINDS.items())
    for name, patterns in (*of_kinds, *REGEXES_BY_CONTEXT.items()):
        for pattern in patterns:
            word = _WORD_REGEX.match(pattern)
            assert word is not None, f"{name}: {pattern!r} begins with no word"
            yield pattern, word[0], name


def _index_patterns() -> Mapping[str, list[tuple[str, str]]]:
    by_word: dict[str, list[tuple[str, str]]] = {}
    for pattern, word, name in _list_patterns():
        by_word.setdefault(word, []).append((name, pattern))
    return by_word


_PATTERNS_BY_FIRST_WORD: Final = _index_patterns()


@cache  # a log needs few of the patterns, and compiling all would take longer than reading it
def _compile(pattern: str) -> re.Pattern[str]:
    return re.compile(rf"\b{pattern}")


def _list_clues() -> Iterator[Clue]:
    """Yield what a line without an address in its prefix must contain to give a remark, or to be garbled."""
    patterns = [
        (pattern, word)
        for pattern, word, name in _list_patterns()
        if pattern not in INTERFACE_PATTERNS and not (name in FINDING_KINDS and FINDING_KINDS[name].needs_address)
    ]
    yield from (rf"\b{pattern}" for pattern, _ in patterns)
    # A pattern sees the driver's name directly before the message, where the line has the name of its device.
    possible_drivers = {word for pattern, word in patterns if not pattern.startswith(f"{word} ")}
    yield r"^[a-z]", rf"^\S*\b(?:{'|'.join(sorted(possible_drivers))})(?:\w*\d|\S* \S+): "
    yield from (_FRAME_REGEX.pattern, _BUILT_IN_FRAME_REGEX.pattern)
    yield from (_HEX_ADDRESS_REGEX.pattern, _DECIMAL_ADDRESS_REGEX.pattern)
    # The lines that `_select_unrecognised_line` keeps, except for the errors of a source that names no device.
    yield INSTANCE_CLUE, ERROR_CLUE
    yield r"^[a-z][\w-]* (?:[a-z]\w*\d|[a-f][0-9a-f]*\.pci\S*|[a-f][0-9a-f]+:[0-9a-f]{2}): "
    yield from (rf"\b{pattern}" for pattern in FAULT_PATTERNS)
    yield f"^(?:{'|'.join(sorted(PCI_DRIVERS_WITHOUT_ADDRESS))})"


def _name_driver(body: str) -> str:
    return driver_family(find_source(body))


def _classify(line: LogLine, event: LogEvent | None) -> logged.ClassifiedLine | None:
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
        is_routine = remark.kinds == (ContextLineKind.ROUTINE,)
        return None if is_routine and function is None and _INTERFACE_REGEX.search(line.message) else remark
    # The kernel names the device in a failed probe, so one without an address is not on PCI.
    is_known = "driver_did_not_start" in names or (event is not None and not isinstance(event, logged.HungTask))
    return None if is_known or not remark.driver else _select_unrecognised_line(line, remark)


classify_line: Final = LineClassifier(
    _classify, _list_clues, (SOURCE_CLUE, ERROR_CLUE), _name_driver, PCI_DRIVERS_WITHOUT_ADDRESS
)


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
    silence = rate_silence(line.message)
    is_silent = silence is not Silence.NONE
    if reports_error(line.message) or (is_silent and line.function and line.driver not in PCI_CORE_PREFIXES):
        kinds = (ContextLineKind.SILENCE,) if is_silent else ()
        remark = msgspec.structs.replace(remark, kinds=kinds, traits=_list_traits(line.message, silence))
        function = remark.function or _parse_address_in(line.message)
        return msgspec.structs.replace(remark, function=function, is_pcie_evidence=bool(function or line.instance))
    if line.function is not None:
        return None if line.driver in PCI_CORE_PREFIXES else remark
    has_driver_and_name = line.instance is not None and line.instance[0].isalpha() and line.driver not in line.instance
    if line.instance is not None and is_reset_after_fault(line.message):
        return remark  # `check` counts it
    return remark if has_driver_and_name or line.driver in PCI_DRIVERS_WITHOUT_ADDRESS else None


def _list_traits(message: str, silence: Silence) -> str:
    traits = {
        "e": True,  # an error
        "s": silence is Silence.STATED,
        "n": reports_no_response(message),
        "r": reports_refusal(message),
        "c": reports_cancellation(message),
        "d": is_debug_output(message),
    }
    return "".join(letter for letter, applies in traits.items() if applies)


def _list_matching_pattern_names(line: LogLine) -> list[str]:
    """Return the name of each finding kind and context that has a pattern for this line."""
    text = f"{line.driver}: {line.message}"
    return [
        name
        for word in _WORD_REGEX.findall(text)
        if word in _PATTERNS_BY_FIRST_WORD
        for name, pattern in _PATTERNS_BY_FIRST_WORD[word]
        if _compile(pattern).search(text)
    ]


def _parse_address_in(message: str) -> Address | None:
    """Return the address in the text of a message whose prefix has none."""
    match = _HEX_ADDRESS_REGEX.search(message)
    decimal_match = _DECIMAL_ADDRESS_REGEX.search(message)
    if decimal_match is not None:
        bus, device, function = map(int, decimal_match.groups())
        return parse_logged_address(f"0000:{bus:02x}:{device:02x}.{function}")
    if match is None:
        return None
    return parse_logged_address(
        f"0000:{match['short']}" if match["short"] else match["card"] + (match["number"] or ".0")
    )

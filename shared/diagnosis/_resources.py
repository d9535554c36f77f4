"""Discard the resource assignment failures that do not keep a function from working.

The kernel assigns in several passes, and logs each failed attempt. It also logs optional resources: expansion ROMs,
I/O ports, VF BARs, and the spare windows of hotplug bridges. Two failures matter, if no later pass succeeds: a memory
BAR of an endpoint, and the memory window of a port into which a card has just been inserted.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from holdfast.shared.kernel_log import KernelDecision, KernelLog, LogEvent, logged, select_events
from holdfast.shared.pcie import Address

from ._tree import InferredHierarchy
from .kinds import NO_VFS_KIND, ContextLineKind

MISSING_RESOURCE_KIND: Final = "hot_added_without_room"
_ANY_RESOURCE_REGEX: Final = re.compile(r"\[(?:mem|io|\?\?\?) ")
_MEMORY_RESOURCE_REGEX: Final = re.compile(r"(?P<name>(?:VF )?BAR \d+|bridge window)\b.*\[mem ")
_STANDARD_BAR_REGEX: Final = re.compile(r"BAR [0-5]")
_VF_BAR_REGEX: Final = re.compile(r"VF BAR \d|BAR (?:[7-9]|1[0-2])")  # numbered after the ROM until Linux 6.7
_WINDOW_REGEX: Final = re.compile(r"bridge window|BAR (?:[89]|1[45])")  # 8 and 9 without CONFIG_PCI_IOV
_REQUEST_REGEX: Final = re.compile(
    rf"(?P<name>\S{{1,20}} {_STANDARD_BAR_REGEX.pattern})\b.*\[mem size 0x(?P<size>[0-9a-f]{{1,16}})(?P<flags>[^]]*)\]"
)
_MIB: Final = 1 << 20
_MIB_PER_GIB: Final = 1024


def suggest_reservation(lines: Iterable[str]) -> dict[str, str]:
    """Return as `reservation` the `pci=` options whose hotplug windows fit the BARs that these lines fail to assign."""
    requests = {
        match["name"]: match
        for match in map(_REQUEST_REGEX.search, lines)
        if match  # each pass logs a BAR again
    }
    bytes_by_option: Counter[str] = Counter()
    for match in requests.values():
        bytes_by_option["hpmmioprefsize" if "pref" in match["flags"] else "hpmmiosize"] += int(match["size"], 16)
    options = ",".join(f"{option}={_format_window_size(size)}" for option, size in sorted(bytes_by_option.items()))
    return {"reservation": options} if options else {}


def _format_window_size(size: int) -> str:
    """Round up to a power of two, which keeps each BAR aligned, and to the 1 MiB granularity of a window."""
    mebibytes = max((1 << (size - 1).bit_length()) // _MIB, 1)
    return f"{mebibytes // _MIB_PER_GIB}G" if mebibytes >= _MIB_PER_GIB else f"{mebibytes}M"


def drop_harmless_resource_failures(log: KernelLog, tree: InferredHierarchy) -> tuple[LogEvent, ...]:
    """Return the events of one boot without those failures. That of a VF BAR becomes a note."""
    return tuple(_filter_newest_first(log, tree))[::-1]


def _filter_newest_first(log: KernelLog, tree: InferredHierarchy) -> Iterator[LogEvent]:
    insertions = select_events(reversed(log.events), KernelDecision, what=logged.CARD_PRESENT_OUTCOMES)
    inserted_at = {event.function: event.line for event in insertions}
    assigned_later: dict[Address | None, set[str]] = {}
    for event in reversed(log.events):
        if not isinstance(event, logged.ClassifiedLine) or {
            MISSING_RESOURCE_KIND,
            ContextLineKind.BAR_ASSIGNED,
        }.isdisjoint(event.kinds):
            yield event
            continue
        text = log.source_line(event.line)
        function = event.function
        name = match["name"] if (match := _MEMORY_RESOURCE_REGEX.search(text)) else ""
        assigned = assigned_later.setdefault(function, set())
        if ContextLineKind.BAR_ASSIGNED in event.kinds:
            assigned.add(name)
        elif not _ANY_RESOURCE_REGEX.search(text):
            yield event
        elif function is None or name in assigned:
            continue
        elif tree.is_bridge(function) or any(map(_WINDOW_REGEX.fullmatch, assigned)):
            if _WINDOW_REGEX.fullmatch(name) and inserted_at.get(function, event.line) < event.line:
                yield event
        elif _STANDARD_BAR_REGEX.fullmatch(name):
            yield event
        elif _VF_BAR_REGEX.fullmatch(name) and function.bus:
            yield msgspec.structs.replace(event, kinds=(NO_VFS_KIND,))

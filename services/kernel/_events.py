"""What the kernel says, from whichever source, as one small type. Pure: `_sources` reads, this translates.

| source | tells |
|---|---|
| uevents | functions that come and go, their drivers, and where a recovery begins and ends |
| the log | containment, uncorrectable errors, buttons, power faults, links that hotplug ignored, and how a recovery ended |
| the log since Linux 6.13 | resets that somebody asked the kernel for, of functions whose driver has no callback for them |
| the tracepoint `ras:aer_event` | errors, each one: the log leaves out most of a flood |
| the tracepoint `pci:pcie_link_event` since Linux 7.0 | links whose speed may have changed |

The tracepoint of hotplug (Linux 7.0) says nothing that the log does not say on every version, so it is not read.
"""

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from shared.kernel_log import Decided, Decision, logged, read_line
from shared.pcie import Address
from shared.pcie.errors import Severity
from shared.pcie.registers import Correctable, Uncorrectable
from shared.runtime.linux import LOST, Uevent, address_in


class Seen(StrEnum):
    CHANGED = "changed"  # functions have come, or a slot has got another driver: look
    MISSED = "missed"  # events were lost: look everywhere
    REMOVED = "removed"  # the kernel has forgotten a function
    UNBOUND = "unbound"  # a driver was taken off a function
    BEGUN = "begun"  # a driver was told of an error
    RECOVERED = "recovered"  # of a function: its driver goes on; of a port: the recovery has ended
    FAILED = "failed"
    ERROR = "error"
    REPORTED = "reported"  # an uncorrectable error: the kernel begins to recover from it
    RECOVERING = "recovering"  # the same, when a recovery without a reset would be over
    RESETTING = "resetting"  # somebody has the kernel reset a function
    RESET = "reset"  # that has been done
    CONTAINED = "contained"
    BUTTON = "button"
    POWER_FAULT = "power_fault"
    IGNORED = "ignored"  # hotplug let a link change pass
    SLOT = "slot"  # something else about a slot
    OWNER = "owner"  # a service driver was bound to a port, or unbound from it
    CHECK = "check"  # a timer: check whether the kernel is still running a recovery
    LINK = "link"  # it may run at another speed or width now


class KernelEvent(msgspec.Struct, frozen=True, kw_only=True):
    """One thing that the kernel said about a function or port (`at`; None: about none). `text`: its words, if it used any."""

    seen: Seen
    at: Address | None = None
    text: str = ""
    status: int = 0  # of an error or a containment: the register
    severity: Severity | None = None
    source: Address | None = None  # of a containment: who sent the message
    header: tuple[int, ...] | None = None


# --- Uevents ---

_ERROR_EVENTS: Final = {  # linux drivers/pci/pci-driver.c, pci_uevent_ers
    "BEGIN_RECOVERY": Seen.BEGUN,
    "SUCCESSFUL_RECOVERY": Seen.RECOVERED,
    "FAILED_RECOVERY": Seen.FAILED,
}
_OF_FUNCTIONS: Final = {"add": Seen.CHANGED, "bind": Seen.CHANGED, "remove": Seen.REMOVED, "unbind": Seen.UNBOUND}


def of_uevent(event: Uevent) -> KernelEvent | None:
    """Translate a uevent; None for what says nothing about a function or a port."""
    if event.action == LOST:
        return KernelEvent(seen=Seen.MISSED)
    seen = None
    if event.subsystem == "pci":
        errors = _ERROR_EVENTS.get(event.about.get("ERROR_EVENT", ""))
        seen = errors or _OF_FUNCTIONS.get(event.action)
    elif event.subsystem == "pci_express":
        seen = Seen.OWNER
    return None if seen is None or event.function is None else KernelEvent(seen=seen, at=event.function)


# --- The log ---

_DECIDED: Final[Mapping[Decided, Seen]] = {
    Decided.RECOVERED: Seen.RECOVERED,
    Decided.FAILED: Seen.FAILED,
    Decided.IGNORED: Seen.IGNORED,
    Decided.LINK_DOWN: Seen.SLOT,
    Decided.LINK_UP: Seen.SLOT,
    Decided.CARD_PRESENT: Seen.SLOT,
    Decided.CARD_NOT_PRESENT: Seen.SLOT,
    Decided.NO_LINK: Seen.SLOT,
}


# The last line that pci_print_aer() logs for an uncorrectable error from the firmware, before the recovery begins.
_GHES_UNCORRECTABLE: Final = re.compile(r"\S+ (?P<function>[0-9a-f:.]+): (AER: )?aer_uncor_severity: ")


def line_of(record: str) -> str:
    """Return the line in a record of /dev/kmsg (linux Documentation/ABI/testing/dev-kmsg)."""
    return record.partition(";")[2].partition("\n")[0]


def of_log(line: str) -> KernelEvent | None:
    """Translate a line of the log; None for what is no concern of ours."""
    if (reported := _GHES_UNCORRECTABLE.match(line)) and (function := address_in(reported["function"])):
        return KernelEvent(seen=Seen.REPORTED, at=function, text=line.partition(": ")[2])
    event = read_line(line)
    if isinstance(event, logged.OfFunction) and address_in(str(event.function)) is None:
        return None  # behind Intel VMD
    text = line.partition(": ")[2]
    match event:
        case logged.ErrorHeading() if event.severity is not Severity.CORRECTABLE:
            return KernelEvent(seen=Seen.REPORTED, at=event.function, text=text, severity=event.severity)
        case logged.ContainmentEvent():
            source = event.function.with_requester_id(event.source) if event.source else None
            return KernelEvent(seen=Seen.CONTAINED, at=event.function, text=text, status=event.status, source=source)
        case logged.Resetting():
            return KernelEvent(seen=Seen.RESET if event.done else Seen.RESETTING, at=event.function, text=text)
        case logged.ButtonPressed():
            return KernelEvent(seen=Seen.BUTTON, at=event.function, text=text)
        case logged.PowerFault():
            return KernelEvent(seen=Seen.POWER_FAULT, at=event.function, text=text)
        case Decision(what=what) if what in _DECIDED:
            return KernelEvent(seen=_DECIDED[what], at=event.function, text=text)
    return None


# --- The tracepoint ---

_TRACED: Final = re.compile(
    r"aer_event: (?P<function>[0-9a-f:.]+) (?P<text>\w+ Bus Error: severity=(?P<severity>Corrected|Uncorrected, non-fatal|Fatal),"
    r" (?P<names>.*), TLP Header=(?P<header>.*))"
)
_SEVERITIES: Final = {
    "Corrected": Severity.CORRECTABLE,
    "Uncorrected, non-fatal": Severity.NONFATAL,
    "Fatal": Severity.FATAL,
}
# linux include/ras/ras_event.h, aer_correctable_errors and aer_uncorrectable_errors
_CORRECTABLE: Final[Mapping[str, int]] = {
    "Receiver Error": Correctable.RECEIVER_ERROR,
    "Bad TLP": Correctable.BAD_TLP,
    "Bad DLLP": Correctable.BAD_DLLP,
    "RELAY_NUM Rollover": Correctable.REPLAY_ROLLOVER,
    "Replay Timer Timeout": Correctable.REPLAY_TIMEOUT,
    "Advisory Non-Fatal Error": Correctable.ADVISORY_NONFATAL,
    "Corrected Internal Error": Correctable.INTERNAL,
    "Header Log Overflow": Correctable.HEADER_LOG_OVERFLOW,
}
_UNCORRECTABLE: Final[Mapping[str, int]] = {
    "Undefined": Uncorrectable.UNDEFINED,
    "Data Link Protocol Error": Uncorrectable.DATA_LINK_PROTOCOL,
    "Surprise Down Error": Uncorrectable.SURPRISE_DOWN,
    "Poisoned TLP": Uncorrectable.POISONED_TLP,
    "Flow Control Protocol Error": Uncorrectable.FLOW_CONTROL_PROTOCOL,
    "Completion Timeout": Uncorrectable.COMPLETION_TIMEOUT,
    "Completer Abort": Uncorrectable.COMPLETER_ABORT,
    "Unexpected Completion": Uncorrectable.UNEXPECTED_COMPLETION,
    "Receiver Overflow": Uncorrectable.RECEIVER_OVERFLOW,
    "Malformed TLP": Uncorrectable.MALFORMED_TLP,
    "ECRC Error": Uncorrectable.ECRC,
    "Unsupported Request Error": Uncorrectable.UNSUPPORTED_REQUEST,
    "ACS Violation": Uncorrectable.ACS_VIOLATION,
    "Uncorrectable Internal Error": Uncorrectable.INTERNAL,
    "MC Blocked TLP": Uncorrectable.BLOCKED_TLP,
    "AtomicOp Egress Blocked": Uncorrectable.ATOMIC_OP_EGRESS_BLOCKED,
    "TLP Prefix Blocked Error": Uncorrectable.TLP_PREFIX_BLOCKED,
}
_HEX: Final = re.compile(r"0x[0-9a-f]+")
_HEADER_WORDS: Final = 4
_LINK_TRACED: Final = re.compile(r"pcie_link_event: (?P<port>[0-9a-f:.]+) ")  # linux include/trace/events/pci.h


def of_trace(line: str) -> KernelEvent | None:
    """Translate a line of the trace; None for one that is neither an error nor a link."""
    if link := _LINK_TRACED.search(line):
        port = address_in(link["port"])
        return None if port is None else KernelEvent(seen=Seen.LINK, at=port)
    match = _TRACED.search(line)
    function = None if match is None else address_in(match["function"])
    if match is None or function is None:
        return None
    severity = _SEVERITIES[match["severity"]]
    header = tuple(int(word, 16) for word in _HEX.findall(match["header"]))[:_HEADER_WORDS]
    return KernelEvent(
        seen=Seen.ERROR,
        at=function,
        text=match["text"],
        status=_bits(match["names"], _CORRECTABLE if severity is Severity.CORRECTABLE else _UNCORRECTABLE),
        severity=severity,
        header=header or None,
    )


def _bits(names: str, known: Mapping[str, int]) -> int:
    """Return the register's bits; one that the kernel has no name for stands there as a number."""
    bits = 0
    for name in names.split("|"):
        bits |= int(name, 16) if _HEX.fullmatch(name) else known.get(name, 0)
    return bits

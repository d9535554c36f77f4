"""Translate uevents, kernel log lines and tracepoints into one event type. No I/O: `sources` reads them.

- Uevents: added and removed functions, driver binding, and the start and end of a recovery.
- The kernel log: containment, uncorrectable errors, buttons, power faults, link changes that pciehp ignored, and the
  result of a recovery. Since Linux 6.13 also requested resets of functions whose driver has no reset callback.
- The tracepoint `ras:aer_event`: every error. The log rate-limits them.
- The tracepoint `pci:pcie_link_event` (Linux 7.0): links whose speed may have changed.

The hotplug tracepoint of Linux 7.0 adds nothing to the log, so it is not read.
"""

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.kernel_log import KernelDecision, KernelOutcome, logged, parse_line
from holdfast.shared.linux import ACTION_EVENTS_LOST, Uevent, parse_address_or_none
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.pcie.registers import Correctable, Uncorrectable


class KernelEventType(StrEnum):
    """The kinds of event that are parsed from uevents, the kernel log and tracepoints."""

    DEVICES_CHANGED = "changed"  # a function was added, or a driver was bound
    EVENTS_LOST = "missed"  # a full rescan is needed
    DEVICE_REMOVED = "removed"
    DRIVER_UNBOUND = "unbound"
    RECOVERY_BEGUN = "begun"  # a driver got error_detected
    RECOVERED = "recovered"  # at a function: its driver resumes; at a port: the recovery has ended
    RECOVERY_FAILED = "failed"
    ERROR_TRACED = "error"
    UNCORRECTABLE_LOGGED = "reported"  # the kernel starts to recover from this error
    RECOVERY_TIMER_EXPIRED = "recovering"  # timer: a recovery without a reset would have ended by now
    RESET_STARTED = "resetting"  # a process asked the kernel to reset a function
    RESET_DONE = "reset"
    CONTAINED = "contained"
    BUTTON_PRESSED = "button"
    POWER_FAULT = "power_fault"
    LINK_CHANGE_IGNORED = "ignored"  # by pciehp
    SLOT_CHANGED = "slot"  # any other slot event
    PORT_DRIVER_CHANGED = "owner"  # a port service driver was bound or unbound
    RECOVERY_CHECK_DUE = "check"  # timer: check whether the kernel is still recovering
    LINK_CHANGED = "link"  # its speed or width may have changed


class KernelEvent(msgspec.Struct, frozen=True, kw_only=True):
    """One kernel event. `address` is its function or port, if any, and `text` the kernel's message, if any."""

    kind: KernelEventType
    address: Address | None = None
    text: str = ""
    status_register: int = 0  # the status register of an error or a containment
    severity: Severity | None = None
    error_source: Address | None = None  # of a containment: the sender of the error message
    tlp_header: tuple[int, ...] | None = None
    bindings: Mapping[Address, int] = {}  # of a failed recovery: the driver bindings below the port when it was read


# --- Uevents ---

_TYPE_BY_ERROR_EVENT: Final = {  # linux drivers/pci/pci-driver.c, pci_uevent_ers
    "BEGIN_RECOVERY": KernelEventType.RECOVERY_BEGUN,
    "SUCCESSFUL_RECOVERY": KernelEventType.RECOVERED,
    "FAILED_RECOVERY": KernelEventType.RECOVERY_FAILED,
}
_TYPE_BY_UEVENT_ACTION: Final = {
    "add": KernelEventType.DEVICES_CHANGED,
    "bind": KernelEventType.DEVICES_CHANGED,
    "remove": KernelEventType.DEVICE_REMOVED,
    "unbind": KernelEventType.DRIVER_UNBOUND,
}


def parse_uevent(event: Uevent) -> KernelEvent | None:
    """Translate a uevent. Return None if it is not about a PCI function or port."""
    if event.action == ACTION_EVENTS_LOST:
        return KernelEvent(kind=KernelEventType.EVENTS_LOST)
    kind = None
    if event.subsystem == "pci":
        recovery_kind = _TYPE_BY_ERROR_EVENT.get(event.properties.get("ERROR_EVENT", ""))
        kind = recovery_kind or _TYPE_BY_UEVENT_ACTION.get(event.action)
    elif event.subsystem == "pci_express":
        kind = KernelEventType.PORT_DRIVER_CHANGED
    return None if kind is None or event.function is None else KernelEvent(kind=kind, address=event.function)


# --- The log ---

_TYPE_BY_LOG_OUTCOME: Final[Mapping[KernelOutcome, KernelEventType]] = {
    KernelOutcome.RECOVERED: KernelEventType.RECOVERED,
    KernelOutcome.FAILED: KernelEventType.RECOVERY_FAILED,
    KernelOutcome.IGNORED: KernelEventType.LINK_CHANGE_IGNORED,
    KernelOutcome.LINK_DOWN: KernelEventType.SLOT_CHANGED,
    KernelOutcome.LINK_UP: KernelEventType.SLOT_CHANGED,
    KernelOutcome.CARD_PRESENT: KernelEventType.SLOT_CHANGED,
    KernelOutcome.CARD_NOT_PRESENT: KernelEventType.SLOT_CHANGED,
    KernelOutcome.NO_LINK: KernelEventType.SLOT_CHANGED,
}


# The last line that pci_print_aer() logs for an uncorrectable error from the firmware, before the recovery begins.
_GHES_UNCORRECTABLE_PATTERN: Final = re.compile(r"\S+ (?P<function>[0-9a-f:.]+): (AER: )?aer_uncor_severity: ")


def kmsg_record_text(record: str) -> str:
    """Return the message text of a /dev/kmsg record (linux Documentation/ABI/testing/dev-kmsg)."""
    return record.partition(";")[2].partition("\n")[0]


def parse_log_line(line: str) -> KernelEvent | None:
    """Translate a kernel log line. Return None if it is not relevant."""
    if (reported := _GHES_UNCORRECTABLE_PATTERN.match(line)) and (
        function := parse_address_or_none(reported["function"])
    ):
        return KernelEvent(kind=KernelEventType.UNCORRECTABLE_LOGGED, address=function, text=line.partition(": ")[2])
    event = parse_line(line)
    text = line.partition(": ")[2]
    match event:
        case logged.ErrorHeading() if event.severity is not Severity.CORRECTABLE:
            return KernelEvent(
                kind=KernelEventType.UNCORRECTABLE_LOGGED, address=event.function, text=text, severity=event.severity
            )
        case logged.ContainmentEvent():
            source = event.function.with_requester_id(event.source) if event.source else None
            return KernelEvent(
                kind=KernelEventType.CONTAINED,
                address=event.function,
                text=text,
                status_register=event.status,
                error_source=source,
            )
        case logged.Resetting():
            return KernelEvent(
                kind=KernelEventType.RESET_DONE if event.done else KernelEventType.RESET_STARTED,
                address=event.function,
                text=text,
            )
        case logged.ButtonPressed():
            return KernelEvent(kind=KernelEventType.BUTTON_PRESSED, address=event.function, text=text)
        case logged.PowerFault():
            return KernelEvent(kind=KernelEventType.POWER_FAULT, address=event.function, text=text)
        case KernelDecision(what=outcome) if outcome in _TYPE_BY_LOG_OUTCOME:
            return KernelEvent(kind=_TYPE_BY_LOG_OUTCOME[outcome], address=event.function, text=text)
    return None


# --- The tracepoint ---

_AER_TRACE_PATTERN: Final = re.compile(
    r"aer_event: (?P<function>[0-9a-f:.]+) "
    r"(?P<text>\w+ Bus Error: severity=(?P<severity>Corrected|Uncorrected, non-fatal|Fatal),"
    r" (?P<names>.*), TLP Header=(?P<header>.*))"
)
_SEVERITY_BY_TRACE_NAME: Final = {
    "Corrected": Severity.CORRECTABLE,
    "Uncorrected, non-fatal": Severity.NONFATAL,
    "Fatal": Severity.FATAL,
}
# linux include/ras/ras_event.h, aer_correctable_errors and aer_uncorrectable_errors
_CORRECTABLE_BITS_BY_NAME: Final[Mapping[str, int]] = {
    "Receiver Error": Correctable.RECEIVER_ERROR,
    "Bad TLP": Correctable.BAD_TLP,
    "Bad DLLP": Correctable.BAD_DLLP,
    "RELAY_NUM Rollover": Correctable.REPLAY_ROLLOVER,
    "Replay Timer Timeout": Correctable.REPLAY_TIMEOUT,
    "Advisory Non-Fatal Error": Correctable.ADVISORY_NONFATAL,
    "Corrected Internal Error": Correctable.INTERNAL,
    "Header Log Overflow": Correctable.HEADER_LOG_OVERFLOW,
}
_UNCORRECTABLE_BITS_BY_NAME: Final[Mapping[str, int]] = {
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
_HEX_PATTERN: Final = re.compile(r"0x[0-9a-f]+")
_TLP_HEADER_DWORDS: Final = 4
_LINK_TRACE_PATTERN: Final = re.compile(r"pcie_link_event: (?P<port>[0-9a-f:.]+) ")  # linux include/trace/events/pci.h


def parse_trace_line(line: str) -> KernelEvent | None:
    """Translate a trace line. Return None unless it is an AER or a link event."""
    if link := _LINK_TRACE_PATTERN.search(line):
        port = parse_address_or_none(link["port"])
        return None if port is None else KernelEvent(kind=KernelEventType.LINK_CHANGED, address=port)
    match = _AER_TRACE_PATTERN.search(line)
    function = None if match is None else parse_address_or_none(match["function"])
    if match is None or function is None:
        return None
    severity = _SEVERITY_BY_TRACE_NAME[match["severity"]]
    header = tuple(int(word, 16) for word in _HEX_PATTERN.findall(match["header"]))[:_TLP_HEADER_DWORDS]
    return KernelEvent(
        kind=KernelEventType.ERROR_TRACED,
        address=function,
        text=match["text"],
        status_register=_parse_status_bits(
            match["names"],
            _CORRECTABLE_BITS_BY_NAME if severity is Severity.CORRECTABLE else _UNCORRECTABLE_BITS_BY_NAME,
        ),
        severity=severity,
        tlp_header=header or None,
    )


def _parse_status_bits(names: str, bits_by_name: Mapping[str, int]) -> int:
    """Return the status bits for a list of error names. The kernel prints an unnamed bit as a number."""
    bits = 0
    for name in names.split("|"):
        bits |= int(name, 16) if _HEX_PATTERN.fullmatch(name) else bits_by_name.get(name, 0)
    return bits

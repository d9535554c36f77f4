"""The table of known kernel log messages, in old and new wording, and the event that each produces.

Each entry has a marker, a substring that identifies the message, and a regular expression that must match all of it. A
line that has the marker but does not match is truncated or garbled, and raises `TruncatedLineError`. The named groups
of the expression become the fields of the event.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.protocol.requests import DriverStep, Vote

from . import logged
from ._log_line import (
    ADDRESS_REGEX,
    HARDWARE_ERROR_PREFIX,
    MODULE_PREFIX_PATTERN,
    PCI_CORE_PREFIXES,
    LogLine,
    TruncatedLineError,
    parse_logged_address,
    split_prefix,
)
from .logged import KernelDecision, KernelOutcome, LogEvent


class MessagePattern(NamedTuple):
    """One known message and its event. `fixed_fields` are event fields that the message itself implies.

    `marker_is_ambiguous`: other messages contain the marker too, so a line that does not match is not an error.
    """

    marker: str
    pattern: str
    event: type[LogEvent]
    fixed_fields: Mapping[str, Any] = frozendict()
    marker_is_ambiguous: bool = False


# --- Fields ---

_SEVERITY_BY_WORD: Final = (
    ("Non-Fatal", Severity.NONFATAL), ("Fatal", Severity.FATAL), ("", Severity.CORRECTABLE),
)  # fmt: skip
# Kernel: pci_ers_result_t, as drivers print it.
_VOTE_BY_RESULT_CODE: Final = {
    1: Vote.NONE,
    2: Vote.CAN_RECOVER,
    3: Vote.NEED_RESET,
    4: Vote.DISCONNECT,
    5: Vote.RECOVERED,
}
_PCIEHP_OUTCOMES: Final = (
    KernelOutcome.IGNORED,
    KernelOutcome.LINK_DOWN,
    KernelOutcome.LINK_UP,
    KernelOutcome.CARD_NOT_PRESENT,
    KernelOutcome.CARD_PRESENT,
)
_OUTCOME_BY_PCIEHP_TEXT: Final = {
    **{str(outcome): outcome for outcome in _PCIEHP_OUTCOMES},
    "No link": KernelOutcome.NO_LINK,
    "Cannot train link": KernelOutcome.NO_LINK,
}


def _parse_hex(text: str) -> int:
    return int(text, 16)


def _parse_function(text: str) -> Address:
    return parse_logged_address(text if "." in text else f"{text}.0")  # a card is named by its bus and device


def _parse_pciehp_outcome(text: str) -> KernelOutcome | None:
    """Return the outcome that a pciehp message reports, or None if it reports none."""
    text = text.strip()
    if text not in _OUTCOME_BY_PCIEHP_TEXT and any(words.startswith(text) for words in _OUTCOME_BY_PCIEHP_TEXT):
        raise TruncatedLineError(f"{text!r} is not the whole sentence")
    return next((outcome for words, outcome in _OUTCOME_BY_PCIEHP_TEXT.items() if text.startswith(words)), None)


_PARSER_BY_FIELD_NAME: Final[dict[str, Callable[[str], Any]]] = {
    **dict.fromkeys(("status", "mask", "value", "first", "last"), _parse_hex),
    "bit": int,
    **dict.fromkeys(
        ("left", "hotplug", "is_multiple", "is_flit_mode", "is_checked"), bool
    ),  # true if the group matched
    "function": _parse_function,
    "header": lambda text: tuple(map(_parse_hex, text.split())),
    "severity": lambda text: next(severity for words, severity in _SEVERITY_BY_WORD if words in text),
    "layer": lambda text: text.strip().replace("Unaccessible", "Inaccessible"),  # until 4.18
    "source": lambda text: (
        parse_logged_address(text).requester_id if ":" in text else _parse_hex(text.removeprefix("id="))
    ),
    "up": lambda text: text == "up",
    "vote": lambda text: _VOTE_BY_RESULT_CODE.get(int(text)),
    "what": _parse_pciehp_outcome,
}


@cache  # msgspec evaluates the annotations in each call
def _list_fields(event: type[LogEvent]) -> tuple[msgspec.structs.FieldInfo, ...]:
    return msgspec.structs.fields(event)


def _build_event(entry: MessagePattern, line: LogLine, groups: dict[str, str | None]) -> LogEvent | None:
    """Build the event from the line's prefix and the matched groups; None if a required field is missing."""
    if "last" in groups:
        groups["last"] = groups["last"] or groups["first"]  # a range of one bus
    driver = None if line.driver in PCI_CORE_PREFIXES else line.driver
    values: dict[str, Any] = {
        "driver": driver,
        "function": line.function,
        "instance": line.instance,
        **entry.fixed_fields,
    }
    values |= {name: _PARSER_BY_FIELD_NAME.get(name, str)(text) for name, text in groups.items() if text is not None}
    fields = _list_fields(entry.event)
    if any(field.required and values.get(field.name) is None for field in fields):
        return None
    return entry.event(**{field.name: values[field.name] for field in fields if field.name in values})


# --- The table ---

_TLP_HEADER_REGEX: Final = r"(?P<header>(?:0x)?[0-9a-f]{8}(?: (?:0x)?[0-9a-f]{8}){3,13})(?: E-E Prefixes:.*)?"
_CARD_ADDRESS_REGEX: Final = r"(?P<function>[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2})"
_BUS_RANGE_REGEX: Final = r"\[bus (?P<first>[0-9a-f]{2})(?:-(?P<last>[0-9a-f]{2}))?\]"
_CONTAINMENT_REGEX: Final = (
    r"DPC:? containment event, status:0x(?P<status>[0-9a-f]{4})"
    rf"(?:(?: source:0x|, ERR_(?:NON)?FATAL received from )(?P<source>[0-9a-f]{{4}}|{ADDRESS_REGEX})|: "
    r"[A-Za-z ]+ detected)?"
)
_SEVERITY_REGEX: Final = r"Correct(?:ed|able)|Uncorrect(?:ed|able) \((?:Non-)?Fatal\)"
_BUS_ERROR_REGEX: Final = (  # Linux 7.3 names the layer beside each bit, and here only if it is inaccessible
    rf"(?:AER: )?(?:PCIe|CXL) Bus Error: severity=(?P<severity>{_SEVERITY_REGEX})"
    r"(?:(?:, type=| \()(?P<layer>[A-Za-z ]+)(?:, ?(?:id=[0-9a-f]{4} ?)?\([A-Za-z ]+)?\))?"
)
_ERROR_MESSAGE_REGEX: Final = rf"(?:AER: )?(?P<is_multiple>Multiple )?(?P<severity>{_SEVERITY_REGEX}) "
_SENDER_REGEX: Final = rf"(?:id=)?[0-9a-f]{{4}}|{ADDRESS_REGEX}"
_ERROR_STATUS_REGEX: Final = (
    r"(?:AER: )?\s*device \[[0-9a-f]{4}:[0-9a-f]{4}\]"
    r" error status/mask=(?P<status>[0-9a-f]{8})/(?P<mask>[0-9a-f]{8})"
)
_FORWARDED_STATUS_REGEX: Final = (
    r"(?:AER: )?aer_(?P<is_checked>uncor_)?status: 0x(?P<status>[0-9a-f]{8}), "
    r"aer_(?:uncor_)?mask: 0x(?P<mask>[0-9a-f]{8})"
)
_FUNCTION_FOUND_REGEX: Final = (
    r"\[(?P<ids>[0-9a-f]{4}:[0-9a-f]{4})\] type [0-9a-f]{2} class 0x(?P<class_code>[0-9a-f]{6}).*"
)
_MLX5_ERROR_DETECTED_REGEX: Final = (
    r".*mlx5_pci_err_detected.*(?:Enter, pci channel state = \d|(?P<left>Exit), result = (?P<vote>\d),.*)"
)
_MLX5_SLOT_RESET_REGEX: Final = (
    r".*mlx5_pci_slot_reset.*(?:Enter|(?P<left>Exit), (?:err = -?\d+, )?result = (?P<vote>\d),.*)"
)
_SLOT_REGEX: Final = r"(?:pciehp: )?[Ss]lot\((?P<slot>[^)]*)\):? "  # Linux 6.1 omits the colon before "Powering on"
_ERROR_BIT_REGEX: Final = (
    r"(?:AER: )?\s*\[\s*(?P<bit>\d{1,2})\] (?P<name>[A-Za-z][\w /.]*?)\s*(?:\|[\w ]*\|[\w ]*)?(?:\(First\))?"
)
_ERROR_DETECTED_STEP: Final = {"step": DriverStep.ERROR_DETECTED}
_SLOT_RESET_STEP: Final = {"step": DriverStep.SLOT_RESET}
_RECOVERED: Final = {"what": KernelOutcome.RECOVERED}
_FAILED: Final = {"what": KernelOutcome.FAILED}
_RESET_FAILED: Final = {"what": KernelOutcome.RESET_FAILED}
_REMOVED: Final = {"what": KernelOutcome.REMOVED}

# The first entry that matches wins.
_MESSAGE_PATTERNS: Final = (
    # errors
    MessagePattern("DPC: containment event", _CONTAINMENT_REGEX, logged.ContainmentEvent),
    MessagePattern("DPC containment event", _CONTAINMENT_REGEX, logged.ContainmentEvent, marker_is_ambiguous=True),
    MessagePattern("DPC: TLP Header", rf"DPC: TLP Header(?: \(Flit\))?: {_TLP_HEADER_REGEX}", logged.ContainmentHeader),
    MessagePattern("Bus Error: severity", _BUS_ERROR_REGEX, logged.ErrorHeading),
    MessagePattern("error status/mask", _ERROR_STATUS_REGEX, logged.ErrorStatus),
    MessagePattern(
        "error received", rf"{_ERROR_MESSAGE_REGEX}error received: (?P<source>{_SENDER_REGEX})", logged.ErrorMessage
    ),
    MessagePattern(
        "message received from",
        rf"{_ERROR_MESSAGE_REGEX}[Ee]rror message received from (?P<source>{_SENDER_REGEX})(?: "
        r"\(no details found\)?)?",
        logged.ErrorMessage,
    ),
    MessagePattern(
        "messages received, first",
        rf"{_ERROR_MESSAGE_REGEX}[Ee]rror messages received, first one from (?P<source>{ADDRESS_REGEX}).*",
        logged.ErrorMessage,
    ),
    MessagePattern(
        "TLP Header", rf"(?:AER: )?\s*TLP Header(?P<is_flit_mode> \(Flit\))?: {_TLP_HEADER_REGEX}", logged.ErrorHeader
    ),
    MessagePattern(
        "rp_pio_status",
        r"DPC: rp_pio_status: 0x(?P<status>[0-9a-f]{8}), rp_pio_mask: "
        r"0x(?P<mask>[0-9a-f]{8})",
        logged.RootPortError,
    ),
    # linux drivers/pci/pcie/aer.c, pci_print_aer. It logs the severity register only for an uncorrectable error.
    MessagePattern("aer_status: ", _FORWARDED_STATUS_REGEX, logged.ForwardedStatus, marker_is_ambiguous=True),
    MessagePattern("aer_uncor_status: ", _FORWARDED_STATUS_REGEX, logged.ForwardedStatus, marker_is_ambiguous=True),
    MessagePattern(
        "aer_uncor_severity: ",
        r"(?:AER: )?aer_uncor_severity: 0x[0-9a-f]{8}",
        logged.ForwardedError,
        marker_is_ambiguous=True,
    ),
    MessagePattern("EDR: EDR event", r"EDR: EDR event received", logged.FirmwareEvent),
    MessagePattern("EDR: Reported", rf"EDR: Reported EDR dev: {ADDRESS_REGEX}", logged.FirmwareEvent),
    MessagePattern("EDR: Status", rf"EDR: Status for {ADDRESS_REGEX}: 0x[0-9a-f]+", logged.FirmwareEvent),
    # drivers
    MessagePattern(
        "mlx5_pci_err_detected",
        _MLX5_ERROR_DETECTED_REGEX,
        logged.CallbackEvent,
        _ERROR_DETECTED_STEP,
        marker_is_ambiguous=True,
    ),
    MessagePattern(
        "mlx5_pci_slot_reset", _MLX5_SLOT_RESET_REGEX, logged.CallbackEvent, _SLOT_RESET_STEP, marker_is_ambiguous=True
    ),
    MessagePattern(
        "state error detected",
        r"frozen state error detected, reset controller",
        logged.CallbackEvent,
        _ERROR_DETECTED_STEP,
    ),
    MessagePattern("restart after slot", r"restart after slot reset", logged.CallbackEvent, _SLOT_RESET_STEP),
    MessagePattern(
        "PCI error: detected",
        r"PCI error: detected callback(?:, state\(\d\))?!!",
        logged.CallbackEvent,
        _ERROR_DETECTED_STEP,
    ),
    MessagePattern(
        "PCI error: slot", r"PCI error: slot reset callback(?:, state\(\d\))?!!", logged.CallbackEvent, _SLOT_RESET_STEP
    ),
    MessagePattern("no error_detected", r"AER: [Cc]an't recover \(no error_detected callback\)", logged.NoCallback),
    MessagePattern("no AER-aware", r"(?:AER: )?device has no AER-aware driver", logged.NoCallback),
    MessagePattern("pci function ", rf"pci function (?P<function>{ADDRESS_REGEX})", logged.DriverInstance),
    # links and slots
    MessagePattern("): Power fault", _SLOT_REGEX + "Power fault.*", logged.PowerFault),
    MessagePattern("Power fault on", r"Power fault on slot (?P<slot>\S+)", logged.PowerFault),
    MessagePattern("Button pressed on", r"Button pressed on Slot\((?P<slot>[^)]*)\)", logged.ButtonPressed),
    MessagePattern("Attention button p", _SLOT_REGEX + "Attention button pressed", logged.ButtonPressed),
    MessagePattern(
        "Button press: ", _SLOT_REGEX + "Button press: (?:will power (?P<power>on|off))?.+", logged.ButtonPressed
    ),
    MessagePattern("present on Slot", r"(?P<what>Card (?:not )?present) on Slot ?\((?P<slot>[^)]*)\)", KernelDecision),
    MessagePattern("Slot(", _SLOT_REGEX + "(?P<what>.+)", KernelDecision, marker_is_ambiguous=True),
    MessagePattern("slot(", _SLOT_REGEX + "(?P<what>.+)", KernelDecision, marker_is_ambiguous=True),
    MessagePattern(
        "from Slot Status",
        r"(?:pciehp: )?pending interrupts 0x(?P<status>[0-9a-f]{4}) from Slot Status",
        logged.LatchedEvents,
    ),
    MessagePattern("lnk_status = ", r".*lnk_status = (?P<value>[0-9a-f]{4})", logged.LinkStatusValue),
    MessagePattern("Root Port due to", r"Recovering Root Port due to Link Down", logged.LinkLost),
    MessagePattern("link up detected", r".*link (?P<up>up) detected", logged.HostLink, marker_is_ambiguous=True),
    MessagePattern("link down detected", r".*link (?P<up>down) detected", logged.HostLink, marker_is_ambiguous=True),
    MessagePattern("PCIe Gen.", r"PCIe Gen\.\d x\d+ link (?P<up>up)", logged.HostLink, marker_is_ambiguous=True),
    MessagePattern("config space inacc", r"(?P<hotplug>pciehp: )?.*\(config space inaccessible\)", logged.Unreachable),
    MessagePattern(
        "no response from",
        r"(?P<hotplug>pciehp: )?pcie\w*: no response from device",
        logged.Unreachable,
        marker_is_ambiguous=True,
    ),
    MessagePattern("int_status(ffffffff)", r".*int_status\(ffffffff\)!?", logged.Unreachable),
    MessagePattern(
        "fallen off the bus",
        rf"Xid \(PCI:{_CARD_ADDRESS_REGEX}\): \d+, .*GPU has fallen off the bus.*",
        logged.Unreachable,
        marker_is_ambiguous=True,
    ),
    MessagePattern(
        "on hotplug command", r"(?:pciehp: )?Timeout on hotplug command 0x[0-9a-f]{4} .*", logged.SlowCommand
    ),
    MessagePattern("broken device, retr", r"broken device, retraining .*", logged.Retraining, {"failed": False}),
    MessagePattern("retraining failed", r"retraining failed.*", logged.Retraining, {"failed": True}),
    # the kernel's actions and outcomes
    MessagePattern("resetting", r"resetting", logged.Resetting, {"done": False}, marker_is_ambiguous=True),
    MessagePattern("reset done", r"reset done", logged.Resetting, {"done": True}, marker_is_ambiguous=True),
    MessagePattern(
        "Link Active not set",
        r".*Data Link Layer Link Active not set in \d+ msec",
        KernelDecision,
        {"what": KernelOutcome.NO_LINK},
    ),
    MessagePattern(
        "broadcast slot_reset",
        r"(?:AER: )?broadcast slot_reset message",
        KernelDecision,
        {"what": KernelOutcome.SLOT_RESET},
    ),
    MessagePattern(
        "has been reset (-",
        r"(?:AER: )?(?:Root|Downstream) Port (?:link )?has been reset \(-\d+\)",
        KernelDecision,
        _RESET_FAILED,
    ),
    MessagePattern(
        "has been reset",
        # The second wording is that until Linux 5.6, and the third that for a function without a port.
        r"(?:AER: )?(?:(?:Root|Downstream) Port (?:link )?|downstream link |(?<=AER: ))has been reset.*",
        KernelDecision,
        {"what": KernelOutcome.SLOT_RESET},
        marker_is_ambiguous=True,
    ),
    MessagePattern("Failed to reset", r"Failed to reset Root Port: -\d+", KernelDecision, _RESET_FAILED),
    MessagePattern("subordinate device", r"(?:AER: )?subordinate device reset failed", KernelDecision, _RESET_FAILED),
    # The markers include "device" because mlx5 logs "health recovery flow aborted" and "health recovery succeeded".
    MessagePattern("device recovery s", r"(?:AER: )?device recovery successful", KernelDecision, _RECOVERED),
    MessagePattern("Device recovery s", r"(?:AER: )?Device recovery successful", KernelDecision, _RECOVERED),
    MessagePattern("Automatic recovery", r"Automatic recovery failed.*", KernelDecision, _FAILED),
    MessagePattern(
        "Device recovery from fatal error s", r"Device recovery from fatal error successful", KernelDecision, _RECOVERED
    ),
    MessagePattern("device recovery f", r"(?:AER: )?device recovery failed", KernelDecision, _FAILED),
    MessagePattern(
        "Device recovery f", r"(?:AER: )?Device recovery (?:from fatal error )?failed", KernelDecision, _FAILED
    ),
    MessagePattern(
        "pciehp_unconfigure",
        rf".*domain:bus:dev = {_CARD_ADDRESS_REGEX}",
        KernelDecision,
        {"what": KernelOutcome.REMOVED, "card": True},
    ),
    MessagePattern("E-Switch: cleanup", r"E-Switch: cleanup", KernelDecision, _REMOVED),
    MessagePattern("mlx5_uninit_one", r"mlx5_uninit_one:.*", KernelDecision, _REMOVED),
    MessagePattern("Removing from iommu", r"Removing from iommu group \d+", KernelDecision, _REMOVED),
    MessagePattern("] type ", _FUNCTION_FOUND_REGEX, logged.FunctionFound),
    MessagePattern("PCI bridge to", rf"PCI bridge to {_BUS_RANGE_REGEX}.*", logged.BusRange),
    MessagePattern(
        "blocked for more",
        r"task (?P<task>\S+) blocked for more than \d+ seconds\.?",
        logged.HungTask,
        marker_is_ambiguous=True,
    ),
    MessagePattern("] ", _ERROR_BIT_REGEX, logged.ErrorName, marker_is_ambiguous=True),
)


# Reporters shorten lines, and pagers cut them. These beginnings still show that an error occurred.
_SHORTENED_PATTERNS: Final = (
    MessagePattern(
        "", r"DPC: containment event(?:, status: ?0x(?P<status>[0-9a-f]{4}))?", logged.ContainmentEvent, {"status": 0}
    ),
    MessagePattern(
        "", rf"(?:AER: )?(?:PCIe|CXL) Bus Error: severity=(?P<severity>{_SEVERITY_REGEX})", logged.ErrorHeading
    ),
    MessagePattern("", r"(?:AER: )?(?:PCIe|CXL) Bus Error: severity=Unc", logged.PartialReport),
    MessagePattern("", rf"{_ERROR_MESSAGE_REGEX}[Ee]rror", logged.ErrorMessage, {"source": 0}),
)

_PATTERNS_WITHOUT_FUNCTION: Final = tuple(
    entry for entry in _MESSAGE_PATTERNS if not issubclass(entry.event, logged.FunctionEvent)
)


def list_message_clues() -> Iterator[str]:
    """Yield the patterns of which one matches each line that gives an event, but has no address in its prefix."""
    yield MODULE_PREFIX_PATTERN
    yield from (re.escape(entry.marker) for entry in _PATTERNS_WITHOUT_FUNCTION)


def parse_line(text: str) -> LogEvent | None:
    """Parse one line without a timestamp. Return None if it is unknown or truncated."""
    try:
        line = split_prefix(text)
        return None if line is None else match_event(line)
    except TruncatedLineError:
        return None


def match_shortened_event(line: LogLine) -> LogEvent | None:
    """Return the error that the beginning of a truncated line shows, if any."""
    for entry in _SHORTENED_PATTERNS:
        if (match := re.match(entry.pattern, line.message)) is not None:
            return _build_event(entry, line, match.groupdict())
    return None


def match_event(line: LogLine) -> LogEvent | None:
    """Return the event for a line, or None if the message is unknown. Raises TruncatedLineError."""
    if line.driver in {HARDWARE_ERROR_PREFIX, "BERT"}:
        return logged.FirmwareField(text=line.message.strip())
    for entry in _PATTERNS_WITHOUT_FUNCTION if line.function is None else _MESSAGE_PATTERNS:
        if entry.marker in line.message:
            match = re.fullmatch(entry.pattern, line.message.rstrip())
            if match is not None:
                return _build_event(entry, line, match.groupdict())
            if entry.marker_is_ambiguous:
                return None
            raise TruncatedLineError(f"it begins like {entry.marker.strip()!r} and is cut or garbled")
    return None

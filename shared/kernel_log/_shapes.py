"""One line of a kernel log into one event: a table of shapes, old wording and new.

A shape has a marker, which says what the line means to be, and a pattern, which must match all of it. A line with the
marker that does not match the pattern was cut or garbled: `CutLineError`. The named groups of a pattern are the fields
of the event.
"""

import re
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgspec

from shared.pcie import Address
from shared.pcie.errors import Severity
from shared.protocol.requests import DriverStep, Vote

from . import logged
from ._log_line import ADDRESS, HARDWARE_ERROR, UNBOUND, CutLineError, LogLine, address_of
from .logged import Decided, Decision, LogEvent


class Shape(NamedTuple):
    """A form of line, and the event that it is. `fixed`: fields of the event that the form alone tells.

    `common`: other drivers' lines hold the marker too, so one that does not match is theirs.
    """

    marker: str
    pattern: str
    event: type[LogEvent]
    fixed: Mapping[str, Any] = MappingProxyType({})
    common: bool = False


# --- Fields ---

_SEVERITIES: Final = (
    ("Non-Fatal", Severity.NONFATAL), ("Fatal", Severity.FATAL), ("", Severity.CORRECTABLE),
)  # fmt: skip
# Kernel: pci_ers_result_t, as drivers print it.
_VOTES: Final = {1: Vote.NONE, 2: Vote.CAN_RECOVER, 3: Vote.NEED_RESET, 4: Vote.DISCONNECT, 5: Vote.RECOVERED}
_OF_SLOTS: Final = (
    Decided.IGNORED, Decided.LINK_DOWN, Decided.LINK_UP, Decided.CARD_NOT_PRESENT, Decided.CARD_PRESENT,
)  # fmt: skip
_SLOT_WORDS: Final = {
    **{str(what): what for what in _OF_SLOTS}, "No link": Decided.NO_LINK, "Cannot train link": Decided.NO_LINK,
}  # fmt: skip


def _hex(text: str) -> int:
    return int(text, 16)


def _function(text: str) -> Address:
    return address_of(text if "." in text else f"{text}.0")  # a card is named by its bus and device


def _of_slot(text: str) -> Decided | None:
    """Return what pciehp concluded; None for what is no conclusion."""
    text = text.strip()
    if text not in _SLOT_WORDS and any(words.startswith(text) for words in _SLOT_WORDS):
        raise CutLineError(f"{text!r} is not the whole sentence")
    return next((what for words, what in _SLOT_WORDS.items() if text.startswith(words)), None)


_READERS: Final[dict[str, Callable[[str], Any]]] = {
    **dict.fromkeys(("status", "mask", "value", "first", "last"), _hex),
    "bit": int,
    **dict.fromkeys(("left", "hotplug", "many"), bool),  # the words are there
    "function": _function,
    "header": lambda text: tuple(map(_hex, text.split())),
    "severity": lambda text: next(severity for words, severity in _SEVERITIES if words in text),
    "layer": lambda text: text.strip().replace("Unaccessible", "Inaccessible"),  # until 4.18
    "source": lambda text: address_of(text).requester_id if ":" in text else _hex(text.removeprefix("id=")),
    "up": lambda text: text == "up",
    "vote": lambda text: _VOTES.get(int(text)),
    "what": _of_slot,
}


def _event(shape: Shape, said: LogLine, given: dict[str, str | None]) -> LogEvent | None:
    """Fill in the event: who speaks of which function, and what was `given`. None where something that it needs is missing."""
    if "last" in given:
        given["last"] = given["last"] or given["first"]  # a range of one bus
    driver = None if said.driver in UNBOUND else said.driver
    values: dict[str, Any] = {"driver": driver, "function": said.function, "instance": said.instance, **shape.fixed}
    values |= {name: _READERS.get(name, str)(text) for name, text in given.items() if text is not None}
    fields = msgspec.structs.fields(shape.event)
    if any(field.required and values.get(field.name) is None for field in fields):
        return None
    return shape.event(**{field.name: values[field.name] for field in fields if field.name in values})


# --- The table ---

_DWORDS: Final = r"(?P<header>(?:0x)?[0-9a-f]{8}(?: (?:0x)?[0-9a-f]{8}){3,13})(?: E-E Prefixes:.*)?"
_CARD: Final = r"(?P<function>[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2})"
_BUSES: Final = r"\[bus (?P<first>[0-9a-f]{2})(?:-(?P<last>[0-9a-f]{2}))?\]"
_CONTAINMENT: Final = (
    r"DPC: containment event, status:0x(?P<status>[0-9a-f]{4})"
    rf"(?:(?: source:0x|, ERR_(?:NON)?FATAL received from )(?P<source>[0-9a-f]{{4}}|{ADDRESS})|: [A-Za-z ]+ detected)?"
)
_SEVERITY: Final = r"Correct(?:ed|able)|Uncorrect(?:ed|able) \((?:Non-)?Fatal\)"
_BUS_ERROR: Final = (  # Linux 7.3 names the layer beside each bit, and here only what it could not read
    rf"(?:AER: )?(?:PCIe|CXL) Bus Error: severity=(?P<severity>{_SEVERITY})"
    r"(?:(?:, type=| \()(?P<layer>[A-Za-z ]+)(?:, ?(?:id=[0-9a-f]{4} ?)?\([A-Za-z ]+)?\))?"
)
_MESSAGE: Final = rf"(?:AER: )?(?P<many>Multiple )?(?P<severity>{_SEVERITY}) "
_SENDER: Final = rf"(?:id=)?[0-9a-f]{{4}}|{ADDRESS}"
_ERROR_STATUS: Final = (
    r"(?:AER: )?\s*device \[[0-9a-f]{4}:[0-9a-f]{4}\]"
    r" error status/mask=(?P<status>[0-9a-f]{8})/(?P<mask>[0-9a-f]{8})"
)
_FOUND: Final = r"\[[0-9a-f]{4}:[0-9a-f]{4}\] type [0-9a-f]{2} class 0x[0-9a-f]{6}.*"
_MLX5_DETECTED: Final = (
    r".*mlx5_pci_err_detected.*(?:Enter, pci channel state = \d|(?P<left>Exit), result = (?P<vote>\d),.*)"
)
_MLX5_RESET: Final = r".*mlx5_pci_slot_reset.*(?:Enter|(?P<left>Exit), (?:err = -?\d+, )?result = (?P<vote>\d),.*)"
_SLOT: Final = r"(?:pciehp: )?[Ss]lot\((?P<slot>[^)]*)\):? "  # Linux 6.1 forgets the colon before "Powering on"
_NAMED_BIT: Final = (
    r"(?:AER: )?\s*\[\s*(?P<bit>\d{1,2})\] (?P<name>[A-Za-z][\w /.]*?)\s*(?:\|[\w ]+\|[\w ]+)?(?:\(First\))?"
)
_DETECTED: Final = {"step": DriverStep.ERROR_DETECTED}
_RESET: Final = {"step": DriverStep.SLOT_RESET}

# The first shape that fits decides.
_SHAPES: Final = (
    # errors
    Shape("DPC: containment event", _CONTAINMENT, logged.ContainmentEvent),
    Shape("DPC: TLP Header", rf"DPC: TLP Header(?: \(Flit\))?: {_DWORDS}", logged.ContainmentHeader),
    Shape("Bus Error: severity", _BUS_ERROR, logged.ErrorHeading),
    Shape("error status/mask", _ERROR_STATUS, logged.ErrorStatus),
    Shape("error received", rf"{_MESSAGE}error received: (?P<source>{_SENDER})", logged.ErrorMessage),
    Shape("message received from", rf"{_MESSAGE}[Ee]rror message received from (?P<source>{_SENDER})(?: \(no details found\)?)?",
          logged.ErrorMessage),
    Shape("TLP Header", rf"(?:AER: )?\s*TLP Header(?: \(Flit\))?: {_DWORDS}", logged.ErrorHeader),
    Shape("rp_pio_status", r"DPC: rp_pio_status: 0x(?P<status>[0-9a-f]{8}), rp_pio_mask: 0x(?P<mask>[0-9a-f]{8})",
          logged.RootPortError),
    Shape("EDR: EDR event", r"EDR: EDR event received", logged.FirmwareEvent),
    Shape("EDR: Reported", rf"EDR: Reported EDR dev: {ADDRESS}", logged.FirmwareEvent),
    Shape("EDR: Status", rf"EDR: Status for {ADDRESS}: 0x[0-9a-f]+", logged.FirmwareEvent),
    # drivers
    Shape("mlx5_pci_err_detected", _MLX5_DETECTED, logged.CallbackEvent, _DETECTED, common=True),
    Shape("mlx5_pci_slot_reset", _MLX5_RESET, logged.CallbackEvent, _RESET, common=True),
    Shape("state error detected", r"frozen state error detected, reset controller", logged.CallbackEvent, _DETECTED),
    Shape("restart after slot", r"restart after slot reset", logged.CallbackEvent, _RESET),
    Shape("PCI error: detected", r"PCI error: detected callback(?:, state\(\d\))?!!", logged.CallbackEvent, _DETECTED),
    Shape("PCI error: slot", r"PCI error: slot reset callback(?:, state\(\d\))?!!", logged.CallbackEvent, _RESET),
    Shape("no error_detected", r"AER: [Cc]an't recover \(no error_detected callback\)", logged.NoCallback),
    Shape("no AER-aware", r"(?:AER: )?device has no AER-aware driver", logged.NoCallback),
    Shape("pci function ", rf"pci function (?P<function>{ADDRESS})", logged.DriverInstance),
    # links and slots
    Shape("): Power fault", _SLOT + "Power fault.*", logged.PowerFault),
    Shape("Power fault on", r"Power fault on slot (?P<slot>\S+)", logged.PowerFault),
    Shape("Button pressed on", r"Button pressed on Slot\((?P<slot>[^)]*)\)", logged.ButtonPressed),
    Shape("Attention button p", _SLOT + "Attention button pressed", logged.ButtonPressed),
    Shape("Button press: ", _SLOT + "Button press: .+", logged.ButtonPressed),
    Shape("present on Slot", r"(?P<what>Card (?:not )?present) on Slot ?\((?P<slot>[^)]*)\)", Decision),
    Shape("Slot(", _SLOT + "(?P<what>.+)", Decision, common=True),
    Shape("slot(", _SLOT + "(?P<what>.+)", Decision, common=True),
    Shape("from Slot Status", r"(?:pciehp: )?pending interrupts 0x(?P<status>[0-9a-f]{4}) from Slot Status",
          logged.LatchedEvents),
    Shape("lnk_status = ", r".*lnk_status = (?P<value>[0-9a-f]{4})", logged.LinkStatusValue),
    Shape("Root Port due to", r"Recovering Root Port due to Link Down", logged.LinkLost),
    Shape("link up detected", r".*link (?P<up>up) detected", logged.HostLink, common=True),
    Shape("link down detected", r".*link (?P<up>down) detected", logged.HostLink, common=True),
    Shape("PCIe Gen.", r"PCIe Gen\.\d x\d+ link (?P<up>up)", logged.HostLink, common=True),
    Shape("config space inacc", r"(?P<hotplug>pciehp: )?.*\(config space inaccessible\)", logged.Unreachable),
    Shape("no response from", r"(?P<hotplug>pciehp: )?pcie\w*: no response from device", logged.Unreachable, common=True),
    Shape("int_status(ffffffff)", r".*int_status\(ffffffff\)!?", logged.Unreachable),
    Shape("fallen off the bus", rf"Xid \(PCI:{_CARD}\): \d+, .*GPU has fallen off the bus.*", logged.Unreachable,
          common=True),
    Shape("on hotplug command", r"(?:pciehp: )?Timeout on hotplug command 0x[0-9a-f]{4} .*", logged.SlowCommand),
    Shape("broken device, retr", r"broken device, retraining .*", logged.Retraining, {"failed": False}),
    Shape("retraining failed", r"retraining failed.*", logged.Retraining, {"failed": True}),
    # what the kernel does and concludes
    Shape("resetting", r"resetting", logged.Resetting, {"done": False}, common=True),
    Shape("reset done", r"reset done", logged.Resetting, {"done": True}, common=True),
    Shape("Link Active not set", r".*Data Link Layer Link Active not set in \d+ msec", Decision,
          {"what": Decided.NO_LINK}),
    Shape("broadcast slot_reset", r"(?:AER: )?broadcast slot_reset message", Decision, {"what": Decided.SLOT_RESET}),
    Shape("has been reset (-", r"(?:AER: )?(?:Root|Downstream) Port (?:link )?has been reset \(-\d+\)", Decision,
          {"what": Decided.RESET_FAILED}),
    Shape("has been reset", r"(?:AER: )?(?:Root|Downstream) Port (?:link )?has been reset.*", Decision,
          {"what": Decided.SLOT_RESET}, common=True),
    Shape("Failed to reset", r"Failed to reset Root Port: -\d+", Decision, {"what": Decided.RESET_FAILED}),
    Shape("subordinate device", r"(?:AER: )?subordinate device reset failed", Decision, {"what": Decided.RESET_FAILED}),
    # The markers include "device" because mlx5 logs "health recovery flow aborted" and "health recovery succeeded".
    Shape("device recovery s", r"(?:AER: )?device recovery successful", Decision, {"what": Decided.RECOVERED}),
    Shape("Device recovery s", r"(?:AER: )?Device recovery successful", Decision, {"what": Decided.RECOVERED}),
    Shape("Automatic recovery", r"Automatic recovery failed.*", Decision, {"what": Decided.FAILED}),
    Shape("device recovery f", r"(?:AER: )?device recovery failed", Decision, {"what": Decided.FAILED}),
    Shape("Device recovery f", r"(?:AER: )?Device recovery failed", Decision, {"what": Decided.FAILED}),
    Shape("pciehp_unconfigure", rf".*domain:bus:dev = {_CARD}", Decision,
          {"what": Decided.REMOVED, "card": True}),
    Shape("E-Switch: cleanup", r"E-Switch: cleanup", Decision, {"what": Decided.REMOVED}),
    Shape("mlx5_uninit_one", r"mlx5_uninit_one:.*", Decision, {"what": Decided.REMOVED}),
    Shape("Removing from iommu", r"Removing from iommu group \d+", Decision, {"what": Decided.REMOVED}),
    Shape(" type ", _FOUND, logged.FunctionFound),
    Shape("PCI bridge to", rf"PCI bridge to {_BUSES}.*", logged.BusRange),
    Shape("blocked for more", r"task (?P<task>\S+) blocked for more than \d+ seconds\.?", logged.HungTask, common=True),
    Shape("] ", _NAMED_BIT, logged.ErrorName, common=True),
)  # fmt: skip


_WORD: Final = re.compile(r"\w+")
_COMPLETE: Final = re.compile(r"\w+(?=\W)")  # the end of a marker may be in the middle of a word


def _index() -> tuple[Mapping[str, tuple[int, ...]], tuple[int, ...]]:
    """Return the shapes by the first complete word of their marker, and those whose marker has none."""
    by_word: dict[str, tuple[int, ...]] = {}
    others = []
    for number, shape in enumerate(_SHAPES):
        word = _COMPLETE.search(shape.marker)
        if word is None:
            others.append(number)
        else:
            by_word[word[0]] = (*by_word.get(word[0], ()), number)
    return by_word, tuple(others)


_BY_WORD, _OTHERS = _index()


def event_of(said: LogLine) -> LogEvent | None:
    """Return what the line says, None for a line of no known shape. Raises CutLineError."""
    if said.driver in {HARDWARE_ERROR, "BERT"}:
        return logged.FirmwareField(text=said.message.strip())
    numbers = [number for word in _WORD.findall(said.message) if word in _BY_WORD for number in _BY_WORD[word]]
    for number in sorted({*numbers, *_OTHERS}):
        shape = _SHAPES[number]
        ours = said.function is not None or not issubclass(shape.event, logged.OfFunction)
        if shape.marker in said.message and ours:
            match = re.fullmatch(shape.pattern, said.message.rstrip())
            if match is not None:
                return _event(shape, said, match.groupdict())
            if shape.common:
                return None
            raise CutLineError(f"it begins like {shape.marker.strip()!r} and is cut or garbled")
    return None

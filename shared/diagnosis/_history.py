"""The history of each PCI function in one boot: its outages, and the state in which each ended."""

from typing import Final

import msgspec

from holdfast.shared.kernel_log import LogEvent
from holdfast.shared.pcie.errors import Severity

from ._states import DOWN_STATES, NEXT_STATE_BY_STATE_AND_SIGNAL, FunctionState, Signal
from ._tree import DeviceRef

_FAILURE_SIGNALS: Final = frozenset({Signal.FAILURE, Signal.PROBE_DECLINED, Signal.RECOVERY_FAILED})
_RECOVERY_SIGNALS: Final = frozenset({Signal.ERROR, Signal.RECOVERY_FAILED, Signal.RECOVERY_SKIPPED})
_ENUMERATION_SIGNALS: Final = frozenset({Signal.ENUMERATED, Signal.OTHER_DEVICE})
_TROUBLE_SIGNALS: Final = _FAILURE_SIGNALS | {
    Signal.ERROR, Signal.STALL, Signal.UNRECOGNISED, Signal.DEGRADATION, Signal.BLOCKED, Signal.CRASH, Signal.REMOVAL,
    Signal.NO_LINK, Signal.RECOVERY_SKIPPED,
}  # fmt: skip


class Observation(msgspec.Struct, frozen=True):
    """One signal about a function, which `text` describes.

    `is_from_port_above`: the line is about a port above. `is_resettable`: it is a failure that a reset may cure.
    """

    signal: Signal
    event: LogEvent
    text: str = ""
    is_from_port_above: bool = False
    is_resettable: bool = False


class Recovery(msgspec.Struct, eq=False):
    """An uncorrectable error at or below a port, and the kernel's recovery from it."""

    device: DeviceRef  # that of its first line
    events: list[LogEvent] = []
    severity: Severity | None = None
    error_names: dict[str, None] = {}
    is_contained: bool = False
    is_firmware_first: bool = False  # the firmware has reported the error (GHES)
    has_aer_line: bool = False  # a line that DPC does not log
    is_started: bool = False  # a line shows the recovery itself, and not only the error
    was_reset: bool = False
    lacks_error_callbacks: bool = False
    instances: dict[str, None] = {}  # drivers that took part under a name without an address
    end: LogEvent | None = None

    @property
    def is_surprise_down(self) -> bool:
        """Whether the loss of the link was the error, rather than a consequence of the recovery."""
        return "SDES" in self.error_names


class Outage(msgspec.Struct, eq=False):
    """A period from a function's first sign of trouble until it works again, or until the log ends."""

    device: DeviceRef
    state: FunctionState
    steps: list[Observation] = []  # those that set the state, in order
    troubles: list[Observation] = []  # every sign of trouble, also those that left the state unchanged
    is_first: bool = True  # of its function in this boot
    recovery: Recovery | None = None
    reset: tuple[LogEvent, ...] = ()  # the lines that show a reset around its removal
    slow_link_observation: Observation | None = None
    is_removal_requested: bool = False  # by the attention button
    # Shows a reset or recovery of the failed function that has no result yet.
    pending_reset_event: LogEvent | None = None

    def find_last(self, *signals: Signal) -> Observation | None:
        """Return the last step with one of these signals."""
        return next((step for step in reversed(self.steps) if step.signal in signals), None)

    def find_first(self, *signals: Signal) -> Observation | None:
        """Return the first step with one of these signals."""
        return next((step for step in self.steps if step.signal in signals), None)

    @property
    def naming_event(self) -> LogEvent:
        """The event at which the function had the driver that the outage has affected."""
        troubles = [trouble.event for trouble in self.troubles or self.steps]
        own = [event for event in troubles if getattr(event, "function", None) == self.device]
        removal = self.find_first(Signal.REMOVAL)
        return removal.event if removal is not None else (own or troubles)[0]

    @property
    def is_displaced(self) -> bool:
        """Whether another device has taken the address, so that later lines are about that one."""
        return self.steps[-1].signal is Signal.OTHER_DEVICE

    @property
    def is_only_of_recoveries(self) -> bool:
        """Whether no line shows a fault of the function apart from errors and their recoveries."""
        return all(trouble.signal in _RECOVERY_SIGNALS for trouble in self.troubles)

    @property
    def awaits_reset(self) -> bool:
        """Whether the function has failed, and a reset or recovery that may cure it is in progress."""
        return (
            self.state is FunctionState.FAILED
            and self.pending_reset_event is not None
            and all(step.is_resettable for step in self.steps if step.signal in _FAILURE_SIGNALS)
        )

    @property
    def has_unwanted_removal(self) -> bool:
        """Whether hotplug removed the function without a request. That costs its users, even if it returns."""
        return not self.is_removal_requested and self.find_last(Signal.REMOVAL) is not None

    @property
    def ends_with_removal(self) -> bool:
        """Whether hotplug removed the function, and no later line shows a fault of it."""
        return self.state is FunctionState.REMOVED or (
            self.state is FunctionState.UNKNOWN
            and self.find_last(Signal.REMOVAL) is not None
            and self.steps[-1].signal in {Signal.PRESENT, Signal.LINK_UP, Signal.OTHER_DEVICE}
        )

    @property
    def final_state(self) -> FunctionState:
        """The state, taking a pending reset and the speed of the link into account."""
        if self.awaits_reset:
            return FunctionState.UNKNOWN
        return FunctionState.DEGRADED if self.slow_link_observation and self.state not in DOWN_STATES else self.state


class Histories:
    """The outages of all functions of one boot. A port's outage stands for its slot if no function is known there."""

    def __init__(self) -> None:
        self.latest_outage_by_device: dict[DeviceRef, Outage] = {}
        # The outages during which a line was logged about their function.
        self.outages_by_line: dict[int, list[Outage]] = {}
        self.correctable_count_by_device: dict[DeviceRef, int] = {}
        self.last_correctable_by_device: dict[DeviceRef, LogEvent] = {}
        self.first_working_line_by_device: dict[DeviceRef, int] = {}
        # The line and the driver's name, whenever it changes.
        self.instance_names_by_device: dict[DeviceRef, list[tuple[int, str]]] = {}
        self.slot_name_by_port: dict[DeviceRef, str] = {}
        self.shutdown_event: LogEvent | None = None
        self.unattributed_crash_lines: set[int] = set()
        self.outdated_lines: set[int] = set()  # about a function that has been enumerated again since

    def find_open_outage(self, device: DeviceRef) -> Outage | None:
        """Return the outage of a function that is not over yet."""
        outage = self.latest_outage_by_device.get(device)
        return None if outage is None or outage.state in {FunctionState.RECOVERED, FunctionState.WORKING} else outage

    def name_device(self, device: DeviceRef) -> None:
        """Give the open outage that has no device yet to the one that a later line names."""
        if (outage := self.find_open_outage(None)) is not None and self.find_open_outage(device) is None:
            outage.device = device
            self.latest_outage_by_device[device] = self.latest_outage_by_device.pop(None)

    def apply(self, device: DeviceRef, observation: Observation) -> Outage | None:
        """Apply a signal to a function. Return the outage that it belongs to, if any."""
        if observation.signal in {Signal.WORKS, Signal.CARRIER}:
            self.first_working_line_by_device.setdefault(device, observation.event.line)
        outage = self.find_open_outage(device)
        previous = self.latest_outage_by_device.get(device)
        before = FunctionState.WORKING if previous is None else previous.state
        if outage is not None and outage.is_displaced and observation.signal not in _ENUMERATION_SIGNALS:
            if observation.signal not in _TROUBLE_SIGNALS:
                return None  # that the other device works says nothing about the lost one
            outage, before = None, FunctionState.WORKING
        state = NEXT_STATE_BY_STATE_AND_SIGNAL[before].get(observation.signal)
        if outage is None and state is not None:
            outage = self.latest_outage_by_device[device] = Outage(device, state, is_first=previous is None)
        elif (
            outage is None
            and previous is not None
            and (previous.steps[-1].signal, observation.signal) == (Signal.ENUMERATED, Signal.WORKS)
        ):
            previous.steps.append(observation)  # stronger evidence of its return
        if outage is not None:
            self.outages_by_line.setdefault(observation.event.line, []).append(outage)
            if observation.signal in _TROUBLE_SIGNALS:
                outage.troubles.append(observation)
            if state is not None:
                outage.state = state
                outage.steps.append(observation)
        return outage

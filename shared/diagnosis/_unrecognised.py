"""Select the lines that match no known message, and still leave the state of a device unknown.

Healthy drivers log errors too, nearly all of them while they probe or suspend their device and try optional features.
In a whole log, a PCI driver's error therefore counts only outside these phases, or if it suggests that the hardware did
not respond. A refused request, such as an invalid setting, does not count either.

An excerpt is different: its lines were chosen because of a problem. Every error of a PCI driver in it
counts. If that finds nothing, so do the errors of other sources, and any message of a PCI driver after its probe.

`_fold` then applies the lines that count, except those that the history of their function shows to be harmless.
"""

import re
from bisect import bisect_left
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

import msgspec

from holdfast.shared.kernel_log import KernelLog, LogEvent, logged, select_events, strip_prefix
from holdfast.shared.pcie import Address

from ._probes import MAX_BIND_DELAY_S, REFUSAL_KINDS
from ._traces import read_traces
from ._tree import ENUMERATION_EVENT_TYPES, DeviceRef, InferredHierarchy
from ._triggers import follows_closely
from .kinds import (
    NVIDIA_DRIVER,
    PCI_DRIVERS_WITHOUT_ADDRESS,
    ContextLineKind,
    is_debug_output,
    reports_cancellation,
    reports_error,
    reports_no_response,
    reports_refusal,
)

UNRECOGNISED_ERROR_KIND: Final = "unrecognised_error"
UNRECOGNISED_MESSAGE_KIND: Final = "unrecognised_message"
UNRECOGNISED_KINDS: Final = frozenset({UNRECOGNISED_ERROR_KIND, UNRECOGNISED_MESSAGE_KIND})

_RESET_CONTEXTS: Final = frozenset({ContextLineKind.RESET, ContextLineKind.DRIVER_RESET})
_VFIO_DRIVER: Final = "vfio-pci"  # it resets a device whenever a VM starts or stops
_MAX_PHASE_S: Final = 15.0  # of a probe, a suspend or a resume
_MAX_PROBE_LEAD_S: Final = 2.0  # from the start of a probe to a line that shows it
_WARNING_LEVEL: Final = 4  # KERN_WARNING
# Drivers log these when they bind, which may be at any time.
_PROBE_LINE_REGEX: Final = re.compile(
    r"enabling device \(|(?:firmware|fw|driver)[ _-]version|available PCIe bandwidth"
    r"|irq \d+ for MSI|(?:added|registered) PHC"
    r"|renamed from eth|new USB bus registered|Initialized \w+ [\d.]+ |initializing kernel modesetting|hcc params 0x"
    r"|loading (?:out-of-tree module|NVIDIA UNIX)|module verification failed|vgaarb: "
    r"|pci function \d|AHCI (?:vers )?0001"
    r"|(?<![a-z])probe(?:_one|d)?: |(?:MAC(?: address)?:?|\.\d:) (?:[0-9a-f]{2}:){5}|Network Connection",
    re.IGNORECASE,
)
# Only a controller of NVMe over Fabrics logs these. Its timeouts have the same wording as those of a drive.
_FABRICS_LINE_REGEX: Final = re.compile(
    r"new ctrl: NQN|creating \d+ I/O queues|Reconnecting in \d|Connect command failed|starting error recovery"
)
# Only the PCI transport logs these. The name of a drive that has died may go to a remote controller.
_DRIVE_LINE_REGEX: Final = re.compile(r"controller is down|Disabling device after|Removing after probe failure")
_MAX_NEXT_LINE_DELAY_S: Final = 15.0  # in a quiet log, the next line may be about something else
_MAX_UNWIND_S: Final = 0.1  # each caller of a function that failed may log an error of its own


class ReportingScope(IntEnum):
    """The unrecognised lines that count. Each scope includes those before it."""

    WHOLE_LOG = 0
    EXCERPT = 1
    UNEXPLAINED_EXCERPT = 2


class LineFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of an unrecognised line that decide whether it counts."""

    is_error: bool
    is_from_pci_driver: bool
    is_in_setup: bool  # during a probe, a suspend or a resume
    suggests_no_response: bool
    is_refusal: bool  # of an invalid or unsupported request
    works_later: bool
    ends_unfinished_probe: bool = False
    is_device_explained: bool  # another line about its device is recognised


def choose_kind(facts: LineFacts, scope: ReportingScope) -> str | None:
    """Return the kind of finding for an unrecognised line, or None if it does not count."""
    if facts.is_in_setup and facts.works_later:
        return None
    if not facts.is_error:
        is_routine = facts.is_in_setup and not facts.ends_unfinished_probe
        is_unaccounted = facts.is_from_pci_driver and not (is_routine or facts.is_device_explained)
        return UNRECOGNISED_MESSAGE_KIND if is_unaccounted and scope is ReportingScope.UNEXPLAINED_EXCERPT else None
    if not facts.is_from_pci_driver:
        narrowest = ReportingScope.UNEXPLAINED_EXCERPT
    elif (facts.is_in_setup or facts.is_refusal) and not facts.suggests_no_response:
        narrowest = ReportingScope.EXCERPT
    else:
        narrowest = ReportingScope.WHOLE_LOG
    return UNRECOGNISED_ERROR_KIND if scope >= narrowest else None


def mark_unrecognised_lines(
    log: KernelLog, tree: InferredHierarchy, scope: ReportingScope, probe_errors: frozenset[int]
) -> tuple[LogEvent, ...]:
    """Return the events of one boot, with a kind on each unrecognised line that counts.

    `probe_errors`: the lines that end a probe which seems to have failed.
    """
    return tuple(_LineMarker(log, tree, scope, probe_errors).mark_lines())


def is_unrecognised(event: LogEvent) -> bool:
    """Return whether the event is a line that matches no known message, whether or not it counts."""
    return isinstance(event, logged.ClassifiedLine) and {*event.kinds} <= {*UNRECOGNISED_KINDS, ContextLineKind.SILENCE}


class _LineMarker:
    def __init__(
        self, log: KernelLog, tree: InferredHierarchy, scope: ReportingScope, probe_errors: frozenset[int]
    ) -> None:
        self._log = log
        self._tree = tree
        self._scope = scope
        self._probe_errors = probe_errors
        self._traces = read_traces(log)
        self._has_nvme_addresses = log.boots[log.events[0].boot].has_boot_banner and any(
            isinstance(event, logged.DriverInstance) for event in log.events
        )
        self._fabrics_controllers = _find_nvme_names(log, _FABRICS_LINE_REGEX) - _find_nvme_names(
            log, _DRIVE_LINE_REGEX
        )
        self._phases = _SetupPhases(log, tree)
        self._last_refusal_by_device: dict[DeviceRef, LogEvent] = {}
        self._last_working_line_by_device = {
            tree.device_of(event): event.line
            for event in log.events
            if ContextLineKind.WORKS in getattr(event, "kinds", ())
        }
        self._last_line_by_device = {tree.device_of(event): event.line for event in log.events}
        self._has_started_drive = any(
            isinstance(device, Address) and tree.has_instance_name(device)
            for device in self._last_working_line_by_device
        )
        self._explained = {
            tree.device_of(event)
            for event in log.events
            if not is_unrecognised(event) and not isinstance(event, ENUMERATION_EVENT_TYPES) and _is_explanation(event)
        }

    def mark_lines(self) -> Iterator[LogEvent]:
        for event in self._log.events:
            self._phases.add_event(event, device := self._tree.device_of(event))
            if not isinstance(event, logged.ClassifiedLine):
                yield event
            elif self._is_about_remote_controller(event, device):
                yield msgspec.structs.replace(event, kinds=(), is_pcie_evidence=False)
            else:
                yield self._mark(event) if _lacks_reason(event) else event

    def _is_about_remote_controller(self, event: logged.ClassifiedLine, device: DeviceRef) -> bool:
        if device in self._fabrics_controllers:  # a drive that has the same name later also has an address
            return True
        # A remote controller that is refused logs nothing else.
        return self._has_nvme_addresses and isinstance(device, str) and not REFUSAL_KINDS.isdisjoint(event.kinds)

    def _ends_unfinished_probe(self, event: logged.ClassifiedLine, device: DeviceRef) -> bool:
        """Return whether a drive logs nothing after this line, and never its queues, as another drive here does."""
        working = self._last_working_line_by_device
        if not isinstance(device, Address) or not self._tree.has_instance_name(device) or device in working:
            return False
        has_log_continued = event.line < self._log.boots[event.boot].last_line
        return self._has_started_drive and has_log_continued and self._last_line_by_device[device] == event.line

    def _mark(self, event: logged.ClassifiedLine) -> logged.ClassifiedLine:
        text = self._log.source_line(event.line)
        message = strip_prefix(text)
        is_silent = ContextLineKind.SILENCE in event.kinds
        event = msgspec.structs.replace(event, kinds=() if is_silent else event.kinds)
        event, is_from_pci_driver = self._attribute(event)
        device = self._tree.device_of(event)
        if reports_refusal(message):
            self._last_refusal_by_device[device] = event
        refusal = self._last_refusal_by_device.get(device)
        is_in_setup = self._phases.is_in_setup(event, device) or (
            not is_silent and any(self._phases.is_near_probe_line(event, key) for key in (device, event.driver))
        )
        facts = LineFacts(
            is_error=not is_debug_output(text)
            and (reports_error(message, event.level) or (is_silent and (event.level or 0) <= _WARNING_LEVEL)),
            is_from_pci_driver=is_from_pci_driver,
            is_in_setup=is_in_setup and event.line not in self._probe_errors,
            suggests_no_response=reports_no_response(message),
            is_refusal=refusal is not None and _is_same_burst(refusal, event) and not is_silent,
            works_later=device is not None and self._last_working_line_by_device.get(device, 0) > event.line,
            ends_unfinished_probe=self._ends_unfinished_probe(event, device),
            is_device_explained=device in self._explained,
        )
        is_cancelled = reports_cancellation(message) and not is_silent and device in self._explained
        if not is_cancelled and (kind := choose_kind(facts, self._scope)) is not None:
            return msgspec.structs.replace(event, kinds=(*event.kinds, kind), is_pcie_evidence=True)
        return msgspec.structs.replace(event, is_pcie_evidence=facts.is_error and device is not None)

    def _attribute(self, event: logged.ClassifiedLine) -> tuple[logged.ClassifiedLine, bool]:
        """Return a line with the device that it is about, and whether a PCI driver logged it."""
        if isinstance(self._tree.device_of(event), Address):
            # The PCI core logs failed assignments and quirks of working devices.
            return event, event.driver != "pci" or reports_no_response(self._log.source_line(event.line))
        if event.driver == "nvme" and self._has_nvme_addresses:
            return event, False  # a controller of NVMe over Fabrics
        trace = self._traces.get(event.line)
        for driver in (event.driver,) if trace is None else trace.modules:
            functions = self._tree.functions_of_driver(driver)
            # An instance of the function's own driver that the tree cannot place belongs to another function.
            if len(functions) == 1 and (event.instance is None or self._is_child_driver(driver, functions[0])):
                return msgspec.structs.replace(event, function=functions[0], instance=None), True
            if functions or driver in PCI_DRIVERS_WITHOUT_ADDRESS:
                # NVRM follows each Xid with assertions that name no GPU.
                is_aftermath = driver == NVIDIA_DRIVER and any(
                    isinstance(device, Address) for device in self._explained
                )
                return msgspec.structs.replace(event, instance=event.instance or driver), not is_aftermath
        return event, False

    def _is_child_driver(self, driver: str, function: Address) -> bool:
        return driver not in {self._tree.drivers[function], *PCI_DRIVERS_WITHOUT_ADDRESS}


def _find_nvme_names(log: KernelLog, regex: re.Pattern[str]) -> set[str]:
    """Return the names of the NVMe controllers that have logged a matching line."""
    lines = select_events(log.events, logged.ClassifiedLine, driver="nvme")
    return {event.instance for event in lines if event.instance and regex.search(log.source_line(event.line))}


def _lacks_reason(event: logged.ClassifiedLine) -> bool:
    """Return whether a line is unrecognised, or shows only a reset by a driver, which may have found a fault."""
    return is_unrecognised(event) or (_RESET_CONTEXTS.issuperset(event.kinds) and event.driver != _VFIO_DRIVER)


def _is_same_burst(first: LogEvent, event: LogEvent) -> bool:
    is_next_line = event.line - first.line <= 1 and follows_closely(first, event, _MAX_NEXT_LINE_DELAY_S)
    return is_next_line or logged.is_within(first, event, _MAX_UNWIND_S)


def _is_explanation(event: LogEvent) -> bool:
    """Return whether a recognised line accounts for the presence of its device in an excerpt."""
    if isinstance(event, logged.ClassifiedLine) and not event.is_pcie_evidence:
        return ContextLineKind.WORKS in event.kinds or (
            ContextLineKind.RESET in event.kinds and event.driver == _VFIO_DRIVER
        )
    return True


class _SetupPhases:
    """Follows the probes, suspends and resumes of one boot."""

    def __init__(self, log: KernelLog, tree: InferredHierarchy) -> None:
        first = log.events[0]
        self._probe_lines_by_source: dict[DeviceRef, list[LogEvent]] = {}  # by device, or else by driver
        for event in select_events(log.events, logged.ClassifiedLine, is_pcie_evidence=False, at=bool):
            if _PROBE_LINE_REGEX.search(log.source_line(event.line)):
                self._probe_lines_by_source.setdefault(tree.device_of(event) or event.driver, []).append(event)
        # The first event of a boot is its banner. Without that, the times may be uptimes.
        self._boot_start = first if log.boots[first.boot].has_boot_banner else LogEvent(at=0.0)
        self._is_untimed_boot = self._boot_start.at is None
        self._enumeration_by_device: dict[DeviceRef, LogEvent] = {}
        self._first_message_by_source: dict[DeviceRef, dict[str, LogEvent]] = {}  # by device, then by driver
        self._bind_by_device: dict[DeviceRef, LogEvent] = {}
        self._sleep: LogEvent | None = None

    def add_event(self, event: LogEvent, device: DeviceRef) -> None:
        kinds = getattr(event, "kinds", ())
        if isinstance(event, logged.FunctionFound):
            self._enumeration_by_device[device] = event
            self._first_message_by_source.pop(device, None)
        elif isinstance(event, logged.DriverInstance) or ContextLineKind.DRIVER_BOUND in kinds:
            self._bind_by_device[device] = event
        elif ContextLineKind.SYSTEM_SLEEP in kinds:
            self._sleep = event
        if isinstance(event, logged.ClassifiedLine):
            self._first_message_by_source.setdefault(device, {}).setdefault(event.driver, event)

    def is_in_setup(self, event: logged.ClassifiedLine, device: DeviceRef) -> bool:
        first = self._first_message_by_source.setdefault(device, {}).setdefault(event.driver, event)
        # A driver may bind silently, and then its first message is not from its probe.
        appeared = self._enumeration_by_device.get(device, self._boot_start)
        is_probe = self._is_untimed_boot or (
            first.at is not None and follows_closely(appeared, first, MAX_BIND_DELAY_S)
        )
        starts = (first if is_probe else None, self._bind_by_device.get(device), self._sleep)
        return any(start is not None and follows_closely(start, event, _MAX_PHASE_S) for start in starts)

    def is_near_probe_line(self, event: LogEvent, source: DeviceRef) -> bool:
        """Return whether a line may be from a late probe. Drivers log some of these lines after a crash too."""
        lines = self._probe_lines_by_source.get(source, [])
        position = bisect_left(lines, event.line, key=lambda line: line.line)
        return any(
            logged.is_within(line, event, _MAX_PHASE_S) or logged.is_within(event, line, _MAX_PROBE_LEAD_S)
            for line in lines[max(position - 1, 0) : position + 1]
        )

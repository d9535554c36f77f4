"""Fold the events of one boot into the history of each function.

Each event becomes a signal for the function that it names. The events of a port (containment, removal, the result of a
recovery) also apply to the functions below it. `_states.NEXT_STATE_BY_STATE_AND_SIGNAL` then gives the next state.
"""

import re
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from holdfast.shared.kernel_log import (
    PCI_CORE_PREFIXES,
    KernelDecision,
    KernelLog,
    KernelOutcome,
    LogEvent,
    logged,
    strip_prefix,
)
from holdfast.shared.kernel_log.logged import deduplication_key
from holdfast.shared.kernel_log.verdicts import MAX_REMOVAL_LEAD_S
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import DriverStep

from ._eeh import EehTracker
from ._enumerations import Enumerated, compare_enumerations
from ._history import Histories, Observation, Outage, Recovery
from ._log_view import AerReport
from ._recovery_results import choose_signals
from ._resources import MISSING_RESOURCE_KIND
from ._states import FunctionState, Signal
from ._traces import TracedService, read_traces
from ._tree import DeviceRef, InferredHierarchy, driver_family
from ._triggers import (
    FIXED_FUNCTION_DRIVER_REGEX,
    RecoveryTracker,
    ResetTracker,
    follows_closely,
    is_correctable,
    is_fpga_load,
    is_uncorrectable,
    may_still_succeed,
)
from ._unrecognised import UNRECOGNISED_ERROR_KIND, is_unrecognised
from .kinds import DRIVER_FAILURE_WORDS_REGEX, FINDING_KINDS, ContextLineKind, Silence, describe_line, rate_silence

_CRASH_WINDOW_S: Final = 10.0  # a later crash is not attributed to the device
_LOCKUP_WINDOW_S: Final = 90.0  # the lockup and RCU stall detectors report after 10 to 60 s
_BUTTON_WINDOW_S: Final = 30.0
_PROBE_WINDOW_S: Final = 90.0  # from enumeration until a slow driver gives up
_RESET_WINDOW_S: Final = 90.0  # a later failure is the result of a reset, and not a symptom during it
_SIGNALS_STRONGEST_FIRST: Final = (Signal.CRASH, Signal.BLOCKED, Signal.FAILURE, Signal.STALL, Signal.NO_LINK)
_HARDWARE_ERRNO_REGEX: Final = re.compile(r"error -(?:5|12|62|110)\b")  # EIO, ENOMEM, ETIME, ETIMEDOUT
_MISSING_FILE_REGEX: Final = re.compile(r"error -2\b")
_GAVE_UP_REGEX: Final = re.compile(
    r"[Rr]eset failed|abort(?:ing|ed)|killing|(?:adapter|controller is) (?:dead|offline)"
)
_DPC_WAIT_REGEX: Final = re.compile(r"not ready \d+ms after DPC")
_BANDWIDTH_REGEX: Final = re.compile(r"limited by (?P<speed>[\d.]+) GT/s .*capable of .* with (?P<best>[\d.]+) GT/s")
_NON_PCI_INSTANCE_REGEX: Final = re.compile(r"\d+-|\w+\.")  # USB, I2C and platform devices
_LOWEST_LINK_SPEED_GT_S: Final = "2.5"


def fold_histories(log: KernelLog, tree: InferredHierarchy, *, is_excerpt: bool, needs_silence: bool) -> Histories:
    """Return the histories of one boot.

    `needs_silence`: an unrecognised line changes a state only if it suggests that the function does not respond.
    """
    fold = _HistoryFolder(log, tree, is_excerpt=is_excerpt, needs_silence=needs_silence)
    for event in log.events:
        fold.add_event(event)
    for outage in fold.histories.latest_outage_by_device.values():
        if outage.pending_reset_event is not None and _is_reset_overdue(outage, outage.pending_reset_event, log):
            outage.pending_reset_event = None
    return fold.histories


def _is_reset_overdue(outage: Outage, reset: LogEvent, log: KernelLog) -> bool:
    """Return whether the boot's log continues for so long that a successful reset would have shown."""
    return not _is_near_end_of_boot(max(reset, outage.steps[-1].event, key=lambda event: event.line), log)


def _is_near_end_of_boot(event: LogEvent, log: KernelLog) -> bool:
    boot = log.boots[event.boot]
    return follows_closely(event, LogEvent(line=boot.last_line, at=boot.last_timestamp), _RESET_WINDOW_S)


def _is_restarting(outage: Outage) -> bool:
    """Return whether the last line about a function is from its driver's return after the reset in a recovery."""
    last = outage.steps[-1].event
    return isinstance(last, logged.CallbackEvent) and last.step is not DriverStep.ERROR_DETECTED


def _has_only_errors(outage: Outage | None) -> bool:
    return outage is not None and all(step.signal in {Signal.ERROR, Signal.CARRIER} for step in outage.steps)


class _HistoryFolder:
    def __init__(self, log: KernelLog, tree: InferredHierarchy, *, is_excerpt: bool, needs_silence: bool) -> None:
        self.histories = Histories()
        self._is_excerpt = is_excerpt
        self._traces = read_traces(log)
        self._eeh = EehTracker()
        self._log = log
        self._tree = tree
        self._needs_silence = needs_silence
        self._has_boot_banner = any(log.boots[event.boot].has_boot_banner for event in log.events[:1])
        self._recoveries = RecoveryTracker(tree)
        self._resets = ResetTracker(tree)
        self._dropped_count_by_key = {deduplication_key(flood.last_event): flood.dropped_count for flood in log.floods}
        self._occupied_ports: set[Address] = set()  # ports whose slot reported a card
        self._enumeration_by_function: dict[Address, logged.FunctionFound] = {}
        self._lost_enumeration_by_outage: dict[Outage, logged.FunctionFound | None] = {}
        self._retrained_ports: set[Address] = set()
        self._button_press_by_port: dict[Address, LogEvent] = {}
        self._last_trouble: tuple[LogEvent, list[DeviceRef]] | None = None
        self._last_removal: list[DeviceRef] = []
        self._removed_instances_by_port: dict[Address, list[DeviceRef]] = {}  # known only by their driver's name
        self._last_complaint_by_device: dict[DeviceRef, LogEvent] = {}  # failure messages that match no kind
        self._correctable_counts: Counter[tuple[DeviceRef, bool]] = Counter()  # of messages (True), and of reports
        self._forwarded_statuses = tuple(logged.select_events(log.events, logged.ForwardedStatus, is_checked=True))
        self._reporters = {event.function for event in log.events if isinstance(event, AerReport)}
        self._ports_with_reports = {port for function in self._reporters for port in tree.path_to_root(function)}

    def add_event(self, event: LogEvent) -> None:
        """Apply one event."""
        device = self._tree.device_of(event)
        self._record_instance_name(device, event)
        match event:
            case KernelDecision():
                self._on_decision(event)
            case logged.ClassifiedLine():
                self._on_classified_line(event, device)
            case _ if is_correctable(event):
                self._count_correctable_error(event, device)
            case logged.ForwardedError():  # it follows the error bits, and without any it may be a false alarm
                self._recoveries.add_error(event, device)
            case logged.FirmwareReport() if self._is_false_alarm(event):
                pass
            case _ if is_uncorrectable(event):
                self._on_error(event, device)
            case _:
                self._on_status_event(event, device)

    def _on_status_event(self, event: LogEvent, device: DeviceRef) -> None:
        match event:
            case logged.FunctionFound():
                self._on_enumeration(event)
            case logged.Retraining():
                self._on_retraining(event)
            case logged.Resetting():
                self._resets.add(ContextLineKind.RESET, event, device)
            case logged.ButtonPressed():
                self._button_press_by_port[event.function] = event
            case logged.PowerFault():
                self._signal_subtree(event.function, Observation(Signal.STALL, event, "slot power fault"))
            case logged.Unreachable():
                text = "stopped responding (reads return all ones)"
                self._signal_devices([device], Observation(Signal.FAILURE, event, text, is_resettable=True))
            case logged.HungTask() if "pciehp" in event.task:
                self._on_blocked_kernel(Observation(Signal.BLOCKED, event, "the pciehp thread is blocked"))

    def _on_enumeration(self, event: logged.FunctionFound) -> None:
        function = event.function
        outage = self.histories.find_open_outage(function)
        found = Enumerated.SAME
        if outage is not None:
            logged_by = (getattr(step.event, "driver", None) for step in outage.troubles if not step.is_from_port_above)
            drivers = (self._tree.driver_of(function, outage.naming_event), *logged_by)
            driver = next((driver_family(name) for name in drivers if name and name not in PCI_CORE_PREFIXES), "")
            lost = self._lost_enumeration_by_outage.setdefault(outage, self._enumeration_by_function.get(function))
            found = compare_enumerations(event, lost, driver, was_removed=outage.find_last(Signal.REMOVAL) is not None)
        if found is not Enumerated.NOTHING_REAL:
            self._enumeration_by_function[function] = event
        if found is Enumerated.SAME:
            self._signal_with_port(function, Observation(Signal.ENUMERATED, event))
        elif found is Enumerated.NOTHING_REAL:
            text = f"enumerated as {event.ids} with class {event.class_code}"
            self._signal_devices([function], Observation(Signal.FAILURE, event, text))
        else:
            self._signal_devices([function], Observation(Signal.OTHER_DEVICE, event))
            if port := self._tree.port_above(function):
                self._signal_devices([port], Observation(Signal.ENUMERATED, event))

    # --- Delivery ---

    def _signal_devices(self, devices: list[DeviceRef], observation: Observation) -> list[Outage]:
        outages = [outage for device in devices if (outage := self.histories.apply(device, observation)) is not None]
        if observation.signal is not Signal.CARRIER and any(
            outage.state is not FunctionState.RECOVERED for outage in outages
        ):
            self._last_trouble = observation.event, devices
        for outage in outages:
            self._update_pending_reset(outage, observation)
        return outages

    def _update_pending_reset(self, outage: Outage, observation: Observation) -> None:
        """Record whether a signal came during a reset or recovery that may still cure a failure."""
        event = observation.event
        recovery = outage.recovery
        pending = outage.pending_reset_event
        if observation.signal is Signal.FAILURE:
            if ContextLineKind.DRIVER_RESET in getattr(event, "kinds", ()):
                outage.pending_reset_event = event
            elif recovery is not None and may_still_succeed(recovery, event):
                outage.pending_reset_event = recovery.events[0]
            elif pending is not None and not follows_closely(pending, event, _RESET_WINDOW_S):
                outage.pending_reset_event = None
        elif observation.signal is Signal.RECOVERY_FAILED or (
            recovery is not None and recovery.end is event and pending is recovery.events[0]
        ):
            outage.pending_reset_event = None

    def _signal_subtree(self, port: Address, observation: Observation) -> list[Outage]:
        return self._signal_devices(
            self._list_port_and_subtree(port, observation.event),
            msgspec.structs.replace(observation, is_from_port_above=True),
        )

    def _list_port_and_subtree(self, port: Address, event: LogEvent) -> list[DeviceRef]:
        """Return a port and the functions below it, except those that a complete boot enumerates only later."""
        first_seen = self._tree.enumeration_line_by_function if self._has_boot_banner else {}
        return [port, *(below for below in self._tree.descendants(port) if first_seen.get(below, 0) < event.line)]

    def _signal_with_port(self, device: DeviceRef, observation: Observation) -> None:
        """Apply an observation to a function and to the port above it."""
        port = self._tree.port_above(device) if isinstance(device, Address) else None
        self._signal_devices([device] if port is None else [device, port], observation)

    def _record_instance_name(self, device: DeviceRef, event: LogEvent) -> None:
        """Record the name by which users know a function. That of an FPGA manager is no such name."""
        instance = getattr(event, "instance", None)
        if isinstance(device, Address) and instance is not None and instance[-1].isdigit() and instance[:4] != "fpga":
            names = self.histories.instance_names_by_device.setdefault(device, [])
            if not names or names[-1][1] != instance:
                names.append((event.line, instance))

    # --- Errors and recoveries ---

    def _count_correctable_error(self, event: LogEvent, device: DeviceRef) -> None:
        """Count a device's messages and reports separately, because one error may log either or both."""
        receiver = event.function if isinstance(event, logged.ErrorMessage) else None
        if receiver in self._ports_with_reports and device not in self._reporters:
            return  # the source ID may be wrong, and the report of another function may describe this error
        counts = self._correctable_counts
        self.histories.last_correctable_by_device[device] = event
        counts[device, receiver is not None] += 1 + self._dropped_count_by_key.pop(deduplication_key(event), 0)
        self.histories.correctable_count_by_device[device] = max(counts[device, True], counts[device, False])

    def _is_false_alarm(self, report: logged.FirmwareReport) -> bool:
        """Return whether the kernel has found no error in a firmware record, and so has left the device alone."""
        statuses = (status for status in self._forwarded_statuses if status.function == report.function)
        own = next((status for status in statuses if status.line > report.line), None)
        return own is not None and own.is_false_alarm and follows_closely(report, own, _CRASH_WINDOW_S)

    def _on_error(self, event: LogEvent, device: DeviceRef) -> None:
        recovery = self._recoveries.add_error(event, device)
        if isinstance(event, logged.CallbackEvent) and event.step is DriverStep.SLOT_RESET:
            self._signal_devices([device], Observation(Signal.RESTARTING, event))
        if isinstance(event, KernelDecision) and self._was_removed_in(device, recovery):
            return  # the recovery has outlasted the removal, and the slot may be in use again
        observation = Observation(Signal.ERROR, event)
        if isinstance(event, logged.ContainmentEvent | logged.LinkLost):
            outages = self._signal_subtree(event.function, observation)
        else:
            outages = self._signal_devices([device], observation)
        for outage in outages:
            removal = outage.find_last(Signal.REMOVAL)
            if removal is None or (
                outage.recovery is None and logged.is_within(removal.event, event, MAX_REMOVAL_LEAD_S)
            ):
                outage.recovery = recovery
            if isinstance(device, Address) and not outage.reset:
                outage.reset = tuple(filter(is_fpga_load, self._resets.find(device, event)))

    def _on_recovery_end(self, event: KernelDecision) -> None:
        recovery = self._recoveries.finish(event)
        notified = [step.function for step in logged.select_events(recovery.events, logged.NoCallback)]
        devices = list(
            dict.fromkeys(
                [*self._list_port_and_subtree(event.function, event), *recovery.instances, *notified, recovery.device]
            )
        )
        # The result says nothing about a function that hotplug has removed, and perhaps added again, meanwhile.
        affected = [device for device in devices if not self._was_removed_in(device, recovery)]
        signals = choose_signals(recovery, event, affected, self._tree)
        outages = []
        for signal in dict.fromkeys(signals.values()):
            own = [device for device in affected if signals[device] is signal]
            if signal is Signal.RECOVERY_HARMLESS:  # it ends no other trouble
                own = [device for device in own if _has_only_errors(self.histories.find_open_outage(device))]
            if signal is Signal.RECOVERY_SUCCEEDED:  # it has also resumed the drivers that an earlier one left stopped
                stopped = filter(None, map(self.histories.find_open_outage, own))
                resumed = [outage.device for outage in stopped if outage.is_only_of_recoveries]
                self._signal_devices(resumed, Observation(Signal.RESTARTING, event))
            is_harmed = signal is Signal.RECOVERY_FAILED and event.what is KernelOutcome.RECOVERED
            outages += self._signal_devices(own, Observation(signal, event, is_from_port_above=not is_harmed))
        for outage in outages:
            if outage.find_last(Signal.REMOVAL) is None:
                outage.recovery = recovery
        if event.what is KernelOutcome.RECOVERED and recovery.events == [event]:
            self._doubt_recovery(affected, event)

    def _doubt_recovery(self, devices: list[DeviceRef], end: LogEvent) -> None:
        """Leave the state unknown if a driver complained just before, and the log does not show in which step."""
        for device in devices:
            complaint = self._last_complaint_by_device.get(device)
            if complaint is not None and follows_closely(complaint, end, _CRASH_WINDOW_S):
                quote = strip_prefix(self._log.source_line(complaint.line))
                text = f'error recovery reported success, but the driver logged "{quote}"'
                self._signal_devices([device], Observation(Signal.STALL, end, text))

    def _was_removed_in(self, device: DeviceRef, recovery: Recovery) -> bool:
        outage = self.histories.latest_outage_by_device.get(device)
        if outage is None or (removal := outage.find_last(Signal.REMOVAL)) is None:
            return False
        if (
            outage.recovery is None
            and all(isinstance(event, KernelDecision) for event in recovery.events)
            and follows_closely(removal.event, recovery.events[0], _CRASH_WINDOW_S)
        ):
            outage.recovery = recovery  # the log starts during the recovery
        return outage.recovery is recovery

    # --- Slots and links ---

    def _on_decision(self, event: KernelDecision) -> None:
        port = event.function
        if event.slot:
            self.histories.slot_name_by_port[port] = event.slot
        match event.what:
            case KernelOutcome.LINK_DOWN | KernelOutcome.CARD_NOT_PRESENT:
                self._on_removal(event)
            case KernelOutcome.CARD_PRESENT | KernelOutcome.LINK_UP:
                self._occupied_ports.add(port)
                signal = Signal.PRESENT if event.what is KernelOutcome.CARD_PRESENT else Signal.LINK_UP
                self._signal_subtree(port, Observation(signal, event))
                self._signal_devices(self._list_instances(port), Observation(signal, event, is_from_port_above=True))
            case KernelOutcome.IGNORED:  # without a recovery, only a reset makes pciehp ignore a link change
                self._resets.add(ContextLineKind.RESET, event, port)
            case KernelOutcome.NO_LINK:
                self._on_no_link(port, event)
            case KernelOutcome.SLOT_RESET | KernelOutcome.RESET_FAILED:
                self._on_error(event, port)
            case KernelOutcome.RECOVERED | KernelOutcome.FAILED:
                self._on_recovery_end(event)
            case KernelOutcome.REMOVED:
                self._signal_with_port(port, Observation(Signal.UNBOUND, event))

    def _list_instances(self, port: Address) -> list[DeviceRef]:
        """Return the driver instances that were removed from a slot, while the log shows nothing else about them.

        After that, the driver may have given the name to another device.
        """
        return [
            instance
            for instance in self._removed_instances_by_port.get(port, ())
            if (outage := self.histories.latest_outage_by_device.get(instance)) is not None
            and (outage.state is not FunctionState.RECOVERED or outage.steps[-1].is_from_port_above)
        ]

    def _on_removal(self, event: KernelDecision) -> None:
        port = event.function
        if (
            self._has_boot_banner
            and port not in self._occupied_ports
            and len(self._list_port_and_subtree(port, event)) == 1
            and port in self._tree.enumeration_line_by_function
        ):
            return  # the boot found nothing in this slot
        self._occupied_ports.discard(port)
        recovery = self._recoveries.find(port, event)
        reset = self._resets.find(port, event)
        button = self._button_press_by_port.get(port)
        named: list[DeviceRef] = [*recovery.instances] if recovery else []
        instances = named or self._list_instances(port)
        self._last_removal = [*self._list_port_and_subtree(port, event), *instances]
        self._removed_instances_by_port[port] = instances
        for outage in self._signal_devices(
            self._last_removal, Observation(Signal.REMOVAL, event, is_from_port_above=True)
        ):
            if outage.steps[-1].event is event:
                outage.recovery = recovery
                outage.reset = reset
                outage.slow_link_observation = None
                outage.is_removal_requested = button is not None and follows_closely(button, event, _BUTTON_WINDOW_S)

    def _on_no_link(self, port: Address, event: LogEvent) -> None:
        devices = self._list_port_and_subtree(port, event)
        reset = self._resets.find(port, event)
        has_card = port in self._occupied_ports or len(devices) > 1 or bool(reset)
        text = "link did not return after a reset" if reset else "link training failed"
        for outage in self._signal_subtree(
            port, Observation(Signal.FAILURE if has_card else Signal.NO_LINK, event, text)
        ):
            outage.slow_link_observation = None
            outage.reset = outage.reset or (reset if outage.device == port and len(devices) == 1 else ())

    def _on_retraining(self, event: logged.Retraining) -> None:
        self._retrained_ports.add(event.function)
        if event.failed:
            self._on_no_link(event.function, event)
        elif event.line == self._log.boots[event.boot].last_line:  # only a failure is logged, up to a second later
            self._signal_subtree(event.function, Observation(Signal.STALL, event, "link retraining at 2.5 GT/s began"))
        else:
            self._record_speed_limit(
                self._list_port_and_subtree(event.function, event), event, "the kernel retrained the link at 2.5 GT/s"
            )

    def _record_speed_limit(self, devices: list[DeviceRef], event: LogEvent, text: str) -> None:
        observation = Observation(Signal.DEGRADATION, event, text)
        for outage in self._signal_devices(devices, observation):
            outage.slow_link_observation = observation

    def _lift_speed_limit(self, port: Address, event: LogEvent) -> None:
        for device in self._list_port_and_subtree(port, event):
            if (
                outage := self.histories.latest_outage_by_device.get(device)
            ) is not None and outage.slow_link_observation is not None:
                outage.slow_link_observation = None
                if outage.state is FunctionState.DEGRADED:
                    outage.state = FunctionState.WORKING

    def _on_bandwidth(self, event: logged.ClassifiedLine, function: Address) -> None:
        """Apply the speed that the kernel measured. Many links idle at 2.5 GT/s, so it counts only after a retrain."""
        speeds = _BANDWIDTH_REGEX.search(self._log.source_line(event.line))
        port = self._tree.port_above(function)
        if speeds is None or port not in self._retrained_ports:
            return
        if speeds["speed"] != _LOWEST_LINK_SPEED_GT_S:
            self._lift_speed_limit(port, event)
        elif speeds["best"] != _LOWEST_LINK_SPEED_GT_S:
            text = f"link runs at 2.5 GT/s instead of {speeds['best']} GT/s since the kernel retrained it"
            self._record_speed_limit([function], event, text)

    # --- Lines that were recognised by their text ---

    def _on_classified_line(self, event: logged.ClassifiedLine, device: DeviceRef) -> None:
        if self._is_wait_for_removed_function(event, device):
            self.histories.outdated_lines.add(event.line)
            return
        for name in event.kinds:
            if name not in FINDING_KINDS:
                self._on_context(ContextLineKind(name), event, device)
        if "link_narrow_or_slow" in event.kinds and event.function is not None:
            self._on_bandwidth(event, event.function)
        if "containment_with_firmware" in event.kinds and self._is_unanswered_notification(event):
            self._on_error(event, device)
        if "speed_restriction_lifted" in event.kinds and event.function is not None:
            self._lift_speed_limit(event.function, event)
        observation = self._find_strongest_signal(event, device)
        if observation and (observation.signal is not Signal.UNRECOGNISED or self._casts_doubt(event, device)):
            self._signal_devices_of_line(observation, event, device)

    def _is_wait_for_removed_function(self, event: LogEvent, device: DeviceRef) -> bool:
        """Return whether DPC is still waiting for a function that hotplug has removed, and has enumerated again.

        The kernel no longer reads config space for the removed one, so it gives up a minute
        later, whatever the card does.
        """
        outage = self.histories.latest_outage_by_device.get(device)
        if outage is None or outage.recovery is None:
            return False
        is_back_after_removal = outage.state is FunctionState.RECOVERED and outage.find_last(Signal.REMOVAL) is not None
        is_dpc_unfinished = outage.recovery.is_contained and outage.recovery.end is None
        if not (is_back_after_removal and is_dpc_unfinished):
            return False
        return _DPC_WAIT_REGEX.search(self._log.source_line(event.line)) is not None

    def _is_unanswered_notification(self, event: logged.ClassifiedLine) -> bool:
        """Return whether the log ends before it shows which port has triggered DPC.

        The firmware may notify a parent.
        """
        return _is_near_end_of_boot(event, self._log) and not any(
            isinstance(later, logged.ContainmentEvent) and later.line > event.line for later in self._log.events
        )

    def _signal_devices_of_line(
        self, observation: Observation, event: logged.ClassifiedLine, device: DeviceRef
    ) -> None:
        if observation.signal is Signal.CRASH:
            self._on_crash(observation, is_lockup="cpu_lockup" in event.kinds)
        elif observation.signal is Signal.BLOCKED and device is None:
            self._on_blocked_kernel(observation)
        elif "slot_without_device" in event.kinds and event.function is not None:
            self._signal_subtree(event.function, observation)
            self._signal_devices(self._list_instances(event.function), observation)
        elif "bus_numbers_lost" in event.kinds and event.function is not None:
            self._signal_subtree(self._find_unrestored_port(event.function), observation)
        elif "link_does_not_train" in event.kinds and event.function is not None:
            self._on_no_link(event.function, event)
        else:
            self._signal_devices(self._devices_of_line(event, device), observation)

    def _find_unrestored_port(self, bridge: Address) -> Address:
        """Return a bridge that has lost its bus numbers, or the port above it if the recovery of that has lost them."""
        above = self._tree.port_above(bridge)
        outage = self.histories.latest_outage_by_device.get(above)
        end = outage.recovery.end if outage and outage.recovery else None
        return end.function if isinstance(end, KernelDecision) and end.function == above else bridge

    def _find_strongest_signal(self, event: logged.ClassifiedLine, device: DeviceRef) -> Observation | None:
        """Return the strongest signal of a line."""
        text = self._log.source_line(event.line)
        signals = {
            kind.signal: name
            for name in reversed(event.kinds)
            if (kind := FINDING_KINDS.get(name)) and kind.signal and (event.function or not kind.may_be_platform_device)
        }
        may_be_host_controller = Signal.NO_LINK in signals or Signal.UNRECOGNISED in signals
        if isinstance(device, str) and _NON_PCI_INSTANCE_REGEX.match(device) and not may_be_host_controller:
            return None
        if is_unrecognised(event) and (failure := self._on_unrecognised_line(event, device, text)):
            return failure
        if not signals:
            return None
        signal = next((signal for signal in _SIGNALS_STRONGEST_FIRST if signal in signals), next(iter(signals)))
        name = signals[signal]
        if name == "removals_hang_the_host" and device is not None:  # a warning that merely names the function
            return None
        if signal is Signal.PROBE_DECLINED and self._is_probe_failure_fatal(event, device):
            signal = Signal.FAILURE
        is_resettable = FINDING_KINDS[name].is_resettable and not _GAVE_UP_REGEX.search(text)
        return Observation(signal, event, describe_line(name, text), is_resettable=is_resettable)

    def _casts_doubt(self, event: logged.ClassifiedLine, device: DeviceRef) -> bool:
        """Return whether an unrecognised line leaves the state of its function unknown."""
        message = strip_prefix(self._log.source_line(event.line))
        # A hung task is not about a PCI device, nor is a line whose driver has none of the
        # functions that the log names.
        is_doubtful = device is None and self._needs_silence and (self._log.mentions or event.driver == "INFO")
        if rate_silence(message) > (Silence.TIMEOUT if is_doubtful else Silence.NONE):
            return True
        outage = self.histories.latest_outage_by_device.get(device)
        last = outage.steps[-1] if outage is not None and outage.state is FunctionState.RECOVERED else None
        if last is not None and last.signal is Signal.WORKS:
            # The jobs that a reset has interrupted fail after the driver has reported its success.
            return not (self._needs_silence or follows_closely(last.event, event, _RESET_WINDOW_S))
        # After the kernel's recovery or a new enumeration, only the driver knows whether the function is back.
        is_restarting = last is not None and follows_closely(last.event, event, _RESET_WINDOW_S)
        return not self._needs_silence or (is_restarting and UNRECOGNISED_ERROR_KIND in event.kinds)

    def _on_unrecognised_line(self, event: logged.ClassifiedLine, device: DeviceRef, text: str) -> Observation | None:
        """Record a driver's complaint. It is a failure after the reset in a recovery, and if the device lacks a BAR."""
        if not event.is_pcie_evidence or event.driver in PCI_CORE_PREFIXES or self._tree.is_bridge(device):
            return None
        if not DRIVER_FAILURE_WORDS_REGEX.search(text):
            return None
        self._last_complaint_by_device[device] = event
        outage = self.histories.find_open_outage(device)
        if outage is not None and MISSING_RESOURCE_KIND in getattr(outage.steps[-1].event, "kinds", ()):
            return Observation(Signal.FAILURE, event, f'its driver failed ("{strip_prefix(text)}")')
        if self._recoveries.is_resuming_after_reset(device, event):
            return Observation(Signal.FAILURE, event, f'driver failed after the reset ("{strip_prefix(text)}")')
        return None

    def _is_probe_failure_fatal(self, event: LogEvent, device: DeviceRef) -> bool:
        """Return whether more than the failure itself shows a fault. In a healthy boot, drivers decline devices too."""
        text = self._log.source_line(event.line)
        complaint = self._last_complaint_by_device.get(device)
        if self._is_excerpt or _HARDWARE_ERRNO_REGEX.search(text):
            return True
        if complaint is not None and follows_closely(complaint, event, _PROBE_WINDOW_S):
            return not _MISSING_FILE_REGEX.search(text)
        outage = self.histories.latest_outage_by_device.get(device)
        return (
            outage is not None
            and outage.steps[-1].signal in {Signal.LINK_UP, Signal.ENUMERATED}
            and follows_closely(outage.steps[-1].event, event, _PROBE_WINDOW_S)
        )

    def _on_context(self, context: ContextLineKind, event: LogEvent, device: DeviceRef) -> None:
        outage = self.histories.find_open_outage(device)
        if context is ContextLineKind.SHUTDOWN:
            self.histories.shutdown_event = event
        elif context is ContextLineKind.CONTAINED:
            self._on_error(event, device)
        elif context is ContextLineKind.CARRIER:
            self._signal_devices([] if device is None else [device], Observation(Signal.CARRIER, event))
        elif context in {ContextLineKind.WORKS, ContextLineKind.HOST_LINK_UP}:
            if device is not None:
                self._signal_with_port(device, Observation(Signal.WORKS, event))
            elif "EEH: " in self._log.source_line(event.line):
                self._on_eeh_success(event)
        elif context is ContextLineKind.DRIVER_BOUND:
            if outage is not None and outage.steps[-1].signal is Signal.BLOCKED:
                self._signal_with_port(device, Observation(Signal.REBOUND, event))
        elif context is ContextLineKind.READY and outage is not None and outage.steps[-1].signal is Signal.STALL:
            self._signal_devices([device], Observation(Signal.WORKS, event))
        else:
            self._on_reset_context(context, event, device)

    def _on_reset_context(self, context: ContextLineKind, event: LogEvent, device: DeviceRef) -> None:
        outage = self.histories.find_open_outage(device)
        if (
            context in {ContextLineKind.RESET, ContextLineKind.DRIVER_RESET}
            and outage
            and outage.state is FunctionState.FAILED
        ):
            has_failed = DRIVER_FAILURE_WORDS_REGEX.search(self._log.source_line(event.line))
            outage.pending_reset_event = None if has_failed else event
        if reset := self._resets.add(context, event, device):
            self._explain_last_removal(reset)

    def _explain_last_removal(self, reset: tuple[LogEvent, ...]) -> None:
        """Attribute a removal to a reset that shows only afterwards, when the kernel waits or restores the device."""
        for removed in filter(None, map(self.histories.latest_outage_by_device.get, self._last_removal)):
            removal = removed.find_last(Signal.REMOVAL)
            if removal is not None and not removed.reset and self._resets.explains(reset, removal.event):
                removed.reset = reset

    def _devices_of_line(self, event: logged.ClassifiedLine, device: DeviceRef) -> list[DeviceRef]:
        if {"eeh", "eeh_failed"}.isdisjoint(event.kinds):
            return [device]
        self.histories.name_device(device)
        return self._eeh.devices_of(self._log.source_line(event.line), device)

    def _on_eeh_success(self, event: LogEvent) -> None:
        """End the outages of the recovered PE, except where a driver has given up."""
        for outage in filter(None, map(self.histories.find_open_outage, self._eeh.devices_of("", None))):
            if all(step.is_resettable for step in outage.steps if step.signal is Signal.FAILURE):
                self._signal_devices([outage.device], Observation(Signal.WORKS, event))

    def _on_blocked_kernel(self, observation: Observation) -> None:
        """Attribute a blocked kernel thread to the functions of the last removal or failure that is not over."""
        for devices in (self._last_removal, self._last_trouble[1] if self._last_trouble else []):
            if affected := [device for device in devices if self.histories.find_open_outage(device)]:
                self._signal_devices(affected, observation)
                return
        self._signal_devices([None], observation)

    def _on_crash(self, observation: Observation, *, is_lockup: bool) -> None:
        """Attribute a crash to the last trouble, unless its call trace points elsewhere, or to the devices in that."""
        trace = self._traces[observation.event.line]
        is_in_pciehp = trace.service is TracedService.PCIEHP
        if trace.service is not None:
            observation = msgspec.structs.replace(observation, text=f"{observation.text} in {trace.service}")
        recent = self._list_recent_trouble(observation.event, _LOCKUP_WINDOW_S if is_lockup else _CRASH_WINDOW_S)
        candidates: tuple[Sequence[DeviceRef], ...] = (
            recent if is_in_pciehp else self._select_by_modules(recent, trace.modules),
            self._last_removal if is_in_pciehp else [],
            *map(self._tree.functions_of_driver, trace.modules),
        )
        for devices in candidates:
            if affected := [device for device in devices if self.histories.find_open_outage(device)]:
                self._signal_devices(affected, observation)
                return
        if trace.service is not None:
            self._signal_devices([None], observation)
        else:
            self.histories.unattributed_crash_lines.add(observation.event.line)

    def _select_by_modules(self, devices: list[DeviceRef], modules: Collection[str]) -> list[DeviceRef]:
        """Return those of the devices in trouble that a crash in these modules may be about."""
        tree = self._tree
        drivers = {device: driver for device in devices if (driver := tree.name_driver_family(device))}
        if not modules or not drivers:
            return devices
        if own := [device for device, driver in drivers.items() if driver in map(driver_family, modules)]:
            return own
        if any(tree.functions_of_driver(module) or FIXED_FUNCTION_DRIVER_REGEX.match(module) for module in modules):
            return []
        # A file system or another layer above a driver may crash over a device that has failed or is gone.
        outages = filter(None, map(self.histories.find_open_outage, devices))
        return devices if any(not _is_restarting(outage) for outage in outages) else []

    def _list_recent_trouble(self, event: LogEvent, window_s: float) -> list[DeviceRef]:
        """Return the devices of the last trouble before an event, or of the whole removal of which that was a part."""
        if self._last_trouble is None or not follows_closely(self._last_trouble[0], event, window_s):
            return []
        devices = self._last_trouble[1]
        outage = self.histories.latest_outage_by_device.get(devices[0])
        is_removal = outage is not None and outage.state is FunctionState.REMOVED and devices[0] in self._last_removal
        return self._last_removal if is_removal else devices

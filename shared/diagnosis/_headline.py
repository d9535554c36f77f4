"""Describe an outage in one sentence: the device, what happened to it, and its state at the end of the log."""

from typing import Final, NamedTuple

from holdfast.shared.kernel_log import PCI_CORE_PREFIXES, KernelDecision, KernelOutcome, LogEvent, logged
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity

from ._history import Histories, Observation, Outage, Recovery
from ._log_view import format_time_span
from ._probes import PASSTHROUGH_DRIVERS
from ._states import FunctionState, Signal
from ._tree import DeviceRef, InferredHierarchy
from ._triggers import is_fpga_load
from .kinds import FINDING_KINDS

ADJECTIVE_BY_SEVERITY: Final = {Severity.FATAL: "fatal", Severity.NONFATAL: "non-fatal", None: "uncorrectable"}
_NON_DRIVER_PREFIXES: Final = frozenset({*PCI_CORE_PREFIXES, "zpci"})
_SIGNALS_SHORT_OF_FAILURE: Final = frozenset(
    {Signal.ERROR, Signal.STALL, Signal.NO_LINK, Signal.DEGRADATION, Signal.BLOCKED, Signal.UNRECOGNISED}
)
_OPEN_END_TEXT_BY_SIGNAL: Final = {
    Signal.PRESENT: "a card is present again, state unknown",
    Signal.LINK_UP: "card and link are back, but no line shows that it works",
    Signal.CARRIER: "its network link came up, but no line shows that it works",
    Signal.UNRECOGNISED: "state unknown",
    Signal.OTHER_DEVICE: "not back: another device has its address",
}
_RETURN_TEXT_BY_SIGNAL: Final = {
    Signal.ENUMERATED: "re-enumerated",
    Signal.REBOUND: "bound to a driver again",
    Signal.WORKS: "working again",
    Signal.RECOVERY_HARMLESS: "the kernel has reset nothing, and no failure was logged since",
}


class Headline(NamedTuple):
    """The parts of the sentence about a device. The first two may be empty."""

    label: str
    events: str
    state: str

    @property
    def sentence(self) -> str:
        """The whole sentence."""
        text = "; ".join(filter(None, (self.events, self.state)))
        return f"{self.label}: {text}" if self.label else text


def label_device(device: DeviceRef, line: int, event: LogEvent, histories: Histories, tree: InferredHierarchy) -> str:
    """Return a device's address with its name at a line, else its driver at an event, or its slot."""
    if not isinstance(device, Address):
        return device or ""
    names = [name for first_line, name in histories.instance_names_by_device.get(device, ()) if first_line <= line]
    driver = tree.prefix_at(device, event)
    if driver in PASSTHROUGH_DRIVERS or driver not in {*_NON_DRIVER_PREFIXES, tree.drivers.get(device)}:
        # The names may be from an earlier driver.
        names = [name for name in names if name.startswith(driver)]
    slot = histories.slot_name_by_port.get(device) or histories.slot_name_by_port.get(tree.port_above(device))
    if names or (driver and driver not in _NON_DRIVER_PREFIXES):
        return f"{device} ({names[-1] if names else driver})"
    if tree.is_bridge(device):
        return f"{device} (port of slot {slot})" if device in histories.slot_name_by_port else f"{device} (port)"
    return f"{device} (slot {slot})" if slot else str(device)


def describe_outage(outage: Outage, histories: Histories, tree: InferredHierarchy, *, is_last_boot: bool) -> Headline:
    """Return the sentence for an outage. `is_last_boot`: the log has no later boot of its host."""
    removal = outage.find_last(Signal.REMOVAL)
    label = label_device(outage.device, (removal or outage.steps[-1]).event.line, outage.naming_event, histories, tree)
    if outage.final_state is FunctionState.DEGRADED and outage.slow_link_observation is not None:
        events = outage.slow_link_observation.text
    else:
        # A recovery is described as a whole, and a failure may have come in the middle of it.
        separator = (
            ", " if outage.recovery is not None and outage.recovery.end is not None and not removal else ", then "
        )
        events = separator.join(dict.fromkeys(_list_event_clauses(outage, is_port=tree.is_bridge(outage.device))))
    state = _describe_state(outage, histories, is_last_boot=is_last_boot)
    if _lacks_only_callbacks(outage):
        subject = "the devices below it" if tree.is_bridge(outage.device) else "it"
        state = f"the kernel did not restart {subject}, and no line shows whether the hardware responds"
    elif (
        outage.final_state is FunctionState.FAILED and tree.is_bridge(outage.device) and not _list_failure_steps(outage)
    ):
        state = f"the devices below it are {state}"  # a failed recovery is no evidence against the port itself
    return Headline(label, events, state)


def _lacks_only_callbacks(outage: Outage) -> bool:
    """Return whether a function counts as failed only because a driver could not take part in its recovery."""
    recovery = outage.recovery
    if outage.final_state is not FunctionState.FAILED or recovery is None or not recovery.lacks_error_callbacks:
        return False
    has_reset_failed = any(getattr(event, "what", None) is KernelOutcome.RESET_FAILED for event in recovery.events)
    return not has_reset_failed and not _list_failure_steps(outage)


def _list_event_clauses(outage: Outage, *, is_port: bool) -> list[str]:
    """Return the first failure, the removal or the recovery, and a failure that followed it, in the log's order."""
    removal = outage.find_last(Signal.REMOVAL)
    events: list[tuple[int, str]] = []
    if removal is not None:
        events.append((removal.event.line, _describe_removal(outage, removal, is_port=is_port)))
    elif outage.recovery is not None:
        events.append((outage.recovery.events[0].line, _describe_recovery(outage, outage.recovery)))
    # One line may give both a generic and a specific description; the specific one comes last.
    steps = _list_failure_steps(outage) or ([] if events else _list_lesser_steps(outage)[:1])
    by_line = {step.event.line: step.text for step in steps}
    chosen = list(by_line.items())[:1]
    if removal is not None and outage.state is FunctionState.FAILED:
        chosen += [(line, text) for line, text in by_line.items() if line > removal.event.line][:1]
    clauses = sorted(events + chosen)
    causes = [step for step in outage.steps if _states_cause(step) and clauses and step.event.line < clauses[0][0]]
    if events:  # a driver's unrecognised errors around a recovery or a removal are mostly symptoms
        causes = [step for step in causes if step.signal is not Signal.UNRECOGNISED]
    return [*(step.text for step in causes[:1]), *(text for _, text in clauses)]


def _states_cause(step: Observation) -> bool:
    return any(name in FINDING_KINDS and FINDING_KINDS[name].is_cause for name in getattr(step.event, "kinds", ()))


def _list_failure_steps(outage: Outage) -> list[Observation]:
    """Return the steps that show a failure, except for mere symptoms of a link reset."""
    failures = [step for step in outage.steps if step.signal in {Signal.FAILURE, Signal.PROBE_DECLINED}]
    removal = outage.find_last(Signal.REMOVAL)
    recovery = outage.recovery
    is_needless = removal is not None and (outage.reset or (recovery is not None and not recovery.is_surprise_down))
    if (is_needless and outage.state is not FunctionState.FAILED) or (
        recovery and outage.state is FunctionState.RECOVERED
    ):
        # The driver's errors are symptoms of the link reset, unless they show that the reset itself went wrong.
        cutoff = removal.event.line if removal is not None and recovery is None else 0
        return [step for step in failures if step.is_from_port_above or step.event.line < cutoff]
    return failures


def _list_lesser_steps(outage: Outage) -> list[Observation]:
    """Return the steps that show trouble short of a failure. A missing link takes precedence over the others."""
    lesser = [step for step in outage.steps if step.text and step.signal in _SIGNALS_SHORT_OF_FAILURE]
    if outage.state is FunctionState.HUNG:  # the state's own clause describes that
        lesser = [step for step in lesser if step.signal is not Signal.BLOCKED]
    recognised = [step for step in lesser if step.signal is not Signal.UNRECOGNISED]
    return [step for step in lesser if step.signal is Signal.NO_LINK] or recognised or lesser


def _describe_error(recovery: Recovery) -> str:
    if isinstance(recovery.events[0], logged.LinkLost):
        return "link loss"
    names = f" ({', '.join(recovery.error_names)})" if recovery.error_names else ""
    source = " reported by the firmware" if isinstance(recovery.events[0], logged.FirmwareReport) else ""
    return f"{ADJECTIVE_BY_SEVERITY[recovery.severity]} error{names}{source}"


def _name_recovery_mechanism(recovery: Recovery) -> str:
    """Name the mechanism only if a line shows it: DPC logs the same error report as AER."""
    if recovery.is_contained:
        return "DPC recovery"
    return "AER recovery" if recovery.has_aer_line and recovery.severity else "error recovery"


def _describe_recovery(outage: Outage, recovery: Recovery) -> str:
    origin = recovery.device
    error = _describe_error(recovery)
    if origin != outage.device and isinstance(origin, Address) and (recovery.error_names or not recovery.is_contained):
        error += f" at {origin}" if recovery.severity or recovery.error_names else ""
    mechanism = _name_recovery_mechanism(recovery)
    if not isinstance(recovery.end, KernelDecision):
        if recovery.is_contained:
            return f"{error}, contained by DPC"
        return (
            "error recovery in progress"
            if recovery.is_started
            and not recovery.severity
            and not recovery.error_names
            and not isinstance(recovery.events[0], logged.LinkLost)
            else error
        )
    if recovery.end.what is KernelOutcome.RECOVERED:
        result = "succeeded" if outage.state is FunctionState.RECOVERED else "reported success"
    else:
        result = "failed (a driver has no error callbacks)" if recovery.lacks_error_callbacks else "failed"
    return f"{error}, {mechanism} {result}" if recovery.severity or recovery.error_names else f"{mechanism} {result}"


def _describe_removal(outage: Outage, removal: Observation, *, is_port: bool) -> str:
    assert isinstance(removal.event, KernelDecision)
    removed = "hotplug removed the devices below it" if is_port else "removed by hotplug"
    recovery = outage.recovery
    if recovery is not None and recovery.is_surprise_down:
        return f"{removed} after the link went down (Surprise Down)"
    if recovery is not None and recovery.is_started:
        is_over = recovery.end is not None and recovery.end.line < removal.event.line
        return f"{removed} {'right after' if is_over else 'during'} {_name_recovery_mechanism(recovery)}"
    if recovery is not None:
        return f"{removed} after {'a' if recovery.severity else 'an'} {_describe_error(recovery)}"
    if outage.reset and not any(step.signal is Signal.FAILURE and step.is_from_port_above for step in outage.steps):
        return f"{removed} during {'an FPGA load' if is_fpga_load(outage.reset[0]) else 'a reset'}"
    return (
        f"{removed} on request (attention button)"
        if outage.is_removal_requested
        else f"{removed} ({removal.event.what})"
    )


def _describe_state(outage: Outage, histories: Histories, *, is_last_boot: bool) -> str:
    last = outage.steps[-1]
    end = "the end of the log" if is_last_boot else "the end of that boot"
    match outage.final_state:
        case FunctionState.HUNG:
            during = " during shutdown or reboot" if last.signal is Signal.CRASH and histories.shutdown_event else ""
            return last.text + during
        case FunctionState.FAILED:
            return _OPEN_END_TEXT_BY_SIGNAL.get(last.signal, f"not working at {end}")
        case FunctionState.REMOVED:
            return _OPEN_END_TEXT_BY_SIGNAL.get(last.signal, f"not back by {end}")
        case FunctionState.DEGRADED:
            return "works, but degraded" if outage.find_last(Signal.WORKS) else "degraded, no failure logged"
        case FunctionState.UNKNOWN if outage.awaits_reset:
            return f"state unknown, {'the log' if is_last_boot else 'that boot'} ends before the result of the reset"
        case FunctionState.UNKNOWN if last.signal is Signal.NO_LINK and not outage.find_last(Signal.REMOVAL):
            return "expected if the slot is empty, which the log does not show"
        case FunctionState.UNKNOWN:
            return _OPEN_END_TEXT_BY_SIGNAL.get(last.signal, "the log does not show whether it works now")
        case _:
            return _describe_return(outage, histories)


def _describe_return(outage: Outage, histories: Histories) -> str:
    removal = outage.find_last(Signal.REMOVAL)
    last = outage.steps[-1]
    if removal is None:
        return _RETURN_TEXT_BY_SIGNAL.get(last.signal, "no failure logged since")
    elapsed_s = logged.seconds_between(removal.event, last.event)
    after = f" after {format_time_span(float(f'{elapsed_s:.2g}'))}" if elapsed_s else ""
    names = [
        name for line, name in histories.instance_names_by_device.get(outage.device, ()) if line > removal.event.line
    ]
    if names:
        return f"back as {names[0]}{after}"
    return f"re-enumerated{after}"

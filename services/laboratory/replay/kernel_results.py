"""Classify the result for each device under the kernel that wrote the log, from its own messages. No I/O."""

from collections.abc import Iterator
from typing import Final

import msgspec

from holdfast.services.laboratory.stack.device_results import DeviceResult
from holdfast.shared.diagnosis import (
    DOWN_STATES,
    FINDING_KINDS,
    Diagnosis,
    FunctionState,
    FunctionStatus,
    LogFinding,
    QuotedLine,
    diagnose,
)
from holdfast.shared.health_rules.failures import Sign
from holdfast.shared.kernel_log import (
    KernelDecision,
    KernelLog,
    KernelOutcome,
    LogEvent,
    find_event,
    logged,
    select_events,
    strip_prefix,
)
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.protocol.requests import Injection

from .hardware_events import HardwareEvent, LinkReset, SlotChange
from .plan import ReplayPlan
from .real_host import LoggedOutcome

_AFTER_RESET_OUTCOMES: Final = logged.RECOVERY_END_OUTCOMES | {KernelOutcome.SLOT_RESET}
_RESET_OUTCOMES: Final = frozenset({KernelOutcome.SLOT_RESET, KernelOutcome.RESET_FAILED})
_DEAD_STATES: Final = frozenset({FunctionState.FAILED, FunctionState.REMOVED})
_MARKER_LABELS: Final = {
    KernelOutcome.REMOVED: "device removed",
    KernelOutcome.FAILED: "recovery failed",
    KernelOutcome.RECOVERED: "recovery successful",
}


_RESULT_BY_STATE: Final = {
    **dict.fromkeys((FunctionState.HUNG, *_DEAD_STATES), DeviceResult.FAILED),
    **dict.fromkeys((FunctionState.RECOVERED, FunctionState.DEGRADED), DeviceResult.KEPT),
}


def _diagnose_until_rescan(plan: ReplayPlan, function: Address) -> Diagnosis:
    """Diagnose the log up to a rescan that follows the last recovery, because that repair is not the kernel's."""
    events = plan.log.events
    ports = plan.ports_by_endpoint[function]
    end = find_event(events[::-1], KernelDecision, what=logged.RECOVERY_END_OUTCOMES, function=ports)
    rescan = end and find_event(events, logged.FunctionFound, after=end.line, function=function)
    if rescan and not find_event(events, KernelDecision, what=logged.CARD_LOST_OUTCOMES, function=ports):
        events = tuple(event for event in events if event.line < rescan.line)
    return diagnose(msgspec.structs.replace(plan.log, events=events))


def _list_possible_names(plan: ReplayPlan, function: Address, diagnosis: Diagnosis) -> set[str]:
    """Return the names, such as nvme2, in the incidents of a function's ports, if the log gives it no name."""
    events = plan.log.events
    ports = {*map(str, plan.ports_by_endpoint[function])}
    if find_event(events, logged.DriverInstance, function=function):
        return set()
    names = {
        name for item in diagnosis.incidents if ports & {*item.devices} for name in item.devices if ":" not in name
    }
    notified = {event.instance for event in select_events(events, logged.CallbackEvent) if event.instance}
    return names & notified if notified else names


def _find_status(plan: ReplayPlan, function: Address, diagnosis: Diagnosis) -> FunctionStatus | None:
    """Return the final state that `explain` gives a function, or else its nearest port."""
    ports = map(str, plan.ports_by_endpoint[function])
    own = {str(function), *_list_possible_names(plan, function, diagnosis)}
    choices = (own, *({port} for port in ports))
    statuses = (status for names in choices for status in diagnosis.functions if status.name in names)
    # `explain` may not know the port whose recovery the function has taken part in.
    return next((item for item in statuses if (item.state, item.sign) != (FunctionState.UNKNOWN, Sign.RECOVERY)), None)


def _may_be_of_a_neighbour(plan: ReplayPlan, function: Address, status: FunctionStatus) -> bool:
    """Return whether a failure has only a driver's name, which another card of the same tree may have."""
    root = plan.ports_by_endpoint[function][-1:]
    buses = {other.bus for other, ports in plan.ports_by_endpoint.items() if ports[-1:] == root}
    return ":" not in status.name and status.state in _DEAD_STATES and len(buses) > 1


def classify_kernel_result(plan: ReplayPlan, function: Address) -> tuple[DeviceResult, str]:
    """Return a function's result under the logged kernel, and the evidence from the log."""
    log = plan.log
    ports = plan.ports_by_endpoint[function]
    # An error on one function of a card affects all of them, because the recovery is that of the port above.
    trigger = None
    for hardware_event in plan.hardware_events:
        origin = {*plan.ports_by_endpoint.get(hardware_event.function, ())[:1], hardware_event.function}
        if origin & {function, *ports}:
            trigger = hardware_event
            break
    if trigger is None:
        return DeviceResult.UNKNOWN, "the log does not show the outcome"

    def find_first(decisions: KernelOutcome | frozenset[KernelOutcome]) -> KernelDecision | None:
        return find_event(log.events, KernelDecision, after=trigger.line, what=decisions, function=ports)

    # The removal may be the trigger itself, or be logged just before its error.
    gave_up = find_event(log.events, KernelDecision, what=logged.CARD_LOST_OUTCOMES, function=ports)
    no_link = find_first(KernelOutcome.NO_LINK)
    recovered = find_first(KernelOutcome.RECOVERED)
    failed = find_first(KernelOutcome.FAILED)
    removals = select_events(log.events, KernelDecision, after=trigger.line, what=KernelOutcome.REMOVED)
    removed = next((removal for removal in removals if _concerns_function(removal, function)), None)
    removal_start = removed or gave_up or _find_silent_removal(log, function, trigger)
    status = _find_status(plan, function, _diagnose_until_rescan(plan, function))
    state_text = None
    if removal_start is not None:
        result = DeviceResult.REMOVED if no_link else DeviceResult.LOST
    elif status is None or status.state not in _RESULT_BY_STATE or _may_be_of_a_neighbour(plan, function, status):
        result = DeviceResult.FAILED if failed else DeviceResult.UNKNOWN
        state_text = None if failed else "the log does not show the outcome"
    else:
        result = _RESULT_BY_STATE[status.state]
        if (failed if result is DeviceResult.FAILED else recovered) is None:  # the port's message does not show it
            state_text = find_lasting_failure(plan, function) or status.summary
    evidence = (
        (gave_up, f"pciehp began removal ({gave_up.what}){_format_delay(trigger, gave_up)}" if gave_up else ""),
        (removed, "removed"),
        (no_link, "the link did not come back"),
        (recovered, "device recovery successful"),
        (failed, "device recovery failed"),
    )
    quotes = (f"{text} (line {event.line})" for event, text in evidence if event is not None)
    return result, "; ".join(filter(None, (*quotes, state_text, _describe_readdition(log, function, removal_start))))


def _find_silent_removal(log: KernelLog, function: Address, trigger: HardwareEvent) -> LogEvent | None:
    """Return a button press or a power fault if the function was enumerated after it, and so must have been removed."""
    if not isinstance(trigger, SlotChange) or trigger.injection is Injection.INSERT:
        return None
    return trigger if find_event(log.events, logged.FunctionFound, after=trigger.line, function=function) else None


def read_logged_outcome(plan: ReplayPlan, function: Address, result: DeviceResult) -> LoggedOutcome:
    """Return the evidence in the log that decides which modes would help a function. `result` is the kernel's."""
    events = plan.log.events
    ports = plan.ports_by_endpoint[function]
    removal = find_event(events, KernelDecision, what=logged.CARD_LOST_OUTCOMES, function=ports)
    no_callback = find_event(events, logged.NoCallback, function=function)
    failed_reset = find_event(events, KernelDecision, what=KernelOutcome.RESET_FAILED, function=ports)

    def precedes_removal(event: LogEvent | None) -> bool:
        """Once pciehp removes a card, its drivers are gone and its reset fails for that reason."""
        return event is not None and (removal is None or event.line < removal.line)

    has_named_driver = no_callback is not None and bool(no_callback.driver)
    was_reset = find_event(plan.hardware_events, LinkReset, function=ports) is not None
    lacks_callbacks = has_named_driver or precedes_removal(no_callback)
    return LoggedOutcome(result, lacks_callbacks, precedes_removal(failed_reset), was_reset)


def find_failure_after_insertion(plan: ReplayPlan, function: Address) -> str | None:
    """Return the diagnosis of a function, or of its slot, if that has failed at the end of the log."""
    names = {str(address) for address in (function, *plan.ports_by_endpoint[function][:1])}
    statuses = (status for status in diagnose(plan.log).functions if status.name in names)
    return next((status.summary for status in statuses if status.state is FunctionState.FAILED), None)


def find_lasting_failure(plan: ReplayPlan, function: Address) -> str | None:
    """Return the line that shows a failure of a function which no reset has cured, if it then stayed down.

    The simulator's devices always work, so it cannot show what Holdfast would have achieved with this one.
    """
    log = plan.log
    ports = plan.ports_by_endpoint[function]
    last_curable_line = _find_last_curable_line(plan, function)
    diagnosis = _diagnose_until_rescan(plan, function)
    status = _find_status(plan, function, diagnosis)
    if status is None or status.name in map(str, ports) or status.state not in DOWN_STATES:
        return None
    if no_link := find_event(log.events, KernelDecision, what=KernelOutcome.NO_LINK, function=ports):
        return f"{no_link.what} (line {no_link.line})"
    # After a removal, a driver's errors are consequences of that.
    removed = find_event(log.events, KernelDecision, what=logged.CARD_LOST_OUTCOMES, function=ports)
    findings = [
        finding
        for finding in diagnosis.findings
        if status.name in finding.devices and FINDING_KINDS[finding.kind].reports_device_trouble
    ]
    findings.sort(key=lambda finding: not FINDING_KINDS[finding.kind].reports_dead_device)

    def outlasts_reset(finding: LogFinding, quote: QuotedLine) -> bool:
        kind = FINDING_KINDS[finding.kind]
        line = log.file_line_number(quote.line)
        # A driver also gives up a healthy card whose link an error has taken down.
        precedes_error = all(line < event.line for event in plan.hardware_events)
        was_dead_before = precedes_error and kind.reports_dead_device and not kind.is_resettable
        return was_dead_before or line > last_curable_line

    quotes = (
        quote
        for finding in findings
        for quote in finding.evidence
        if finding.kind == "not_ready_after_reset" or (not removed and outlasts_reset(finding, quote))
    )
    return next((f'"{strip_prefix(quote.text)}" (line {quote.line})' for quote in quotes), None)


def _find_last_curable_line(plan: ReplayPlan, function: Address) -> int:
    """Return the line up to which a reset may cure the failures of a function; 0 if the log shows no reset."""
    events = plan.log.events
    ports = plan.ports_by_endpoint[function]
    card = [other for other, above in plan.ports_by_endpoint.items() if above == ports]
    has_reset = (
        find_event(plan.hardware_events, LinkReset, function=ports)
        or find_event(events, logged.ContainmentEvent, function=ports)
        or find_event(events, KernelDecision, what=_RESET_OUTCOMES, function=ports)
        or any(map(_is_fatal, select_events(events, logged.FunctionEvent, function=(*card, *ports))))
    )
    if not has_reset:
        return 0
    reset = find_event(events, KernelDecision, what=_AFTER_RESET_OUTCOMES, function=ports)
    return plan.log.line_count if reset is None else reset.line


def _is_fatal(event: LogEvent) -> bool:
    return getattr(event, "severity", None) == Severity.FATAL


def kernel_timeline_markers(plan: ReplayPlan) -> Iterator[tuple[float, str]]:
    """Yield when the kernel gave up, removed the device and ended its recovery, in seconds after the last trigger."""
    log = plan.log
    trigger = plan.hardware_events[-1]
    for ends in (
        logged.CARD_LOST_OUTCOMES,
        frozenset({KernelOutcome.REMOVED}),
        frozenset({KernelOutcome.FAILED, KernelOutcome.RECOVERED}),
    ):
        first = find_event(log.events, KernelDecision, after=trigger.line, what=ends)
        if first is not None and (elapsed_s := logged.seconds_between(trigger, first)) is not None:
            yield round(elapsed_s, 3), _MARKER_LABELS.get(first.what, str(first.what))


def _concerns_function(decision: KernelDecision, function: Address) -> bool:
    named = decision.function
    return named == function or (decision.card and (named.domain, named.bus) == (function.domain, function.bus))


def _format_delay(start: LogEvent, event: LogEvent) -> str:
    elapsed_s = logged.seconds_between(start, event)
    if elapsed_s is None or event.line < start.line or isinstance(start, SlotChange | LinkReset):
        return ""
    return f" {elapsed_s:.1f} s after the error"


def _describe_readdition(log: KernelLog, function: Address, removal_start: LogEvent | None) -> str:
    rediscovery = removal_start and find_event(
        log.events, logged.FunctionFound, after=removal_start.line, function=function
    )
    if not isinstance(rediscovery, logged.FunctionFound):
        return ""
    name = find_event(log.events, logged.DriverInstance, after=rediscovery.line, function=function)
    return f"added again{'' if name is None else f' as {name.instance}'} (line {rediscovery.line})"

"""What a kernel log shows of each known failure: one function per failure, from typed events to the lines that show it.

Events decide, not words: the same failure is found in old wording and new. Lines without timestamps show less. Each
yields the evidence of every time that the failure has struck; the first is what is told.
"""

from collections.abc import Iterator
from typing import Final

from shared.diagnosis._failures import Evidence, F, Fit, LogView, PortFailure, at_boot, by_port, evidence, is_strike
from shared.diagnosis._tree import may_hang
from shared.kernel_log import Decided, Decision, LogEvent, find, logged, select
from shared.pcie.errors import Severity
from shared.pcie.registers import LinkStatus, SlotStatus
from shared.protocol.requests import DriverStep

_DPC_CAP_S: Final = 3.9  # Linux waits 4 s for DPC; the log's first line is printed a little after the interrupt
_DPC_CAP_MAX_S: Final = 6.0
_SAME_S: Final = 0.01  # two interrupts of one event
_RESET_MAX_S: Final = 5.0  # a reset on request, with the wait until the device is ready
_FLAP_MAX_S: Final = 1.0
_STORM_S: Final = 60.0
_MANY: Final = 3  # so many times in a short while are a loop
_OF_RECOVERY: Final = logged.ENDS | {Decided.SLOT_RESET, Decided.RESET_FAILED}
_SURPRISE_DOWN: Final = "SDES"
_WAITS_FOR_PROGRAM: Final = "removal_waits_for_program"
_LINK_LAYERS: Final = frozenset({"Data Link Layer", "Physical Layer"})


# --- Removed although it was recovered ---


def presence_with_link(view: LogView) -> Iterator[Evidence]:
    """Find where presence changed together with the link, the link change was ignored, and presence removed the card."""
    for failure, events in _removed_after_ignoring(view):
        if (latched := _both_latched(view, failure)) is not None:
            yield evidence(Fit.CERTAIN, latched, *events)


def presence_later(view: LogView) -> Iterator[Evidence]:
    """Find where the link change was ignored, and a presence change of its own removed the card."""
    for failure, events in _removed_after_ignoring(view):
        yield evidence(Fit.LIKELY if _both_latched(view, failure) is None else Fit.POSSIBLE, *events)


def _removed_after_ignoring(view: LogView) -> Iterator[tuple[PortFailure, list[LogEvent | None]]]:
    for failure in view.failures:
        ignored = find(failure.events, Decision, what=Decided.IGNORED, function=failure.port)
        if ignored is None:
            continue
        after = [event for event in view.events if event.line > ignored.line]
        gone = find(after, Decision, what=Decided.CARD_NOT_PRESENT, function=failure.port)
        if gone is None:
            continue
        active = find(after, logged.LinkStatusValue, value=lambda value: value & LinkStatus.LINK_ACTIVE)
        before = active if active is not None and active.line < gone.line else None
        removed = find(after, Decision, what=Decided.REMOVED)
        again = find(after, logged.FunctionFound, after=gone.line)
        yield failure, [failure.struck, ignored, before, gone, removed, failure.end, again]


def _both_latched(view: LogView, failure: PortFailure) -> logged.LatchedEvents | None:
    both = SlotStatus.PRESENCE_CHANGED | SlotStatus.LINK_STATE_CHANGED
    end = view.log.count if failure.end is None else failure.end.line
    before = (event for event in view.events if event.line < end)
    return find(before, logged.LatchedEvents, function=failure.port, status=lambda status: status & both == both)


def waited_too_short(view: LogView) -> Iterator[Evidence]:
    """Find where hotplug gave up 4 s after the containment, while the recovery was at work."""
    for failure, gone in _gave_up_at_the_port(view):
        waited = logged.seconds_between(failure.struck, gone)
        if waited is not None and _DPC_CAP_S <= waited <= _DPC_CAP_MAX_S:
            callbacks = failure.all(logged.CallbackEvent)
            yield evidence(Fit.CERTAIN if callbacks else Fit.LIKELY, failure.struck, *callbacks, gone, failure.end)


def did_not_wait(view: LogView) -> Iterator[Evidence]:
    """Find where hotplug removed what DPC was recovering, without waiting for it."""
    for failure, gone in _gave_up_at_the_port(view):
        waited = logged.seconds_between(failure.struck, gone)
        ignored = failure.all(Decision, what=Decided.IGNORED, function=failure.port)
        if not ignored and (waited is None or waited < _DPC_CAP_S):
            worked = failure.end is not None and failure.end.what is Decided.RECOVERED
            yield evidence(Fit.CERTAIN if worked else Fit.LIKELY, failure.struck, gone, failure.end)


def _gave_up_at_the_port(view: LogView) -> Iterator[tuple[PortFailure, Decision]]:
    """Yield the containments during which hotplug gave up on the very port. Its line may be printed a little before."""
    for failure in view.failures:
        if isinstance(failure.struck, logged.ContainmentEvent):
            said = list(select(view.events, Decision, what=logged.GIVES_UP, function=failure.port))
            before = [
                gone
                for gone in said
                if gone.line < failure.struck.line and logged.within(gone, failure.struck, _SAME_S)
            ]
            meanwhile = list(select(failure.events, Decision, what=logged.GIVES_UP, function=failure.port))
            if gone := (before or meanwhile)[:1]:
                yield failure, gone[0]


def nested_slots(view: LogView) -> Iterator[Evidence]:
    """Find where slots below a port saw the link go down that was reset above them."""
    for failure in view.failures:
        port = failure.port
        below = [d for d in failure.all(Decision, what=logged.GIVES_UP) if may_hang(d.function, port)]
        told = [
            *failure.all(logged.CallbackEvent, step=DriverStep.SLOT_RESET),
            *failure.all(Decision, what=Decided.SLOT_RESET),
        ]
        if below and told:
            yield evidence(Fit.LIKELY, failure.struck, min(told, key=lambda event: event.line), *below, failure.end)


def removed_by_a_reset(view: LogView) -> Iterator[Evidence]:
    """Find where a reset on request, without any error, made hotplug remove the device."""
    if view.failures:
        return
    for gone in select(view.events, Decision, what=logged.GIVES_UP):
        earlier = [event for event in select(view.events, logged.Resetting, done=False) if event.line < gone.line]
        if earlier and may_hang(earlier[-1].function, gone.function) and logged.within(earlier[-1], gone, _RESET_MAX_S):
            yield evidence(Fit.LIKELY, earlier[-1], gone)


def lost_in_a_reset(view: LogView) -> Iterator[Evidence]:
    """Find where the link did not come up again after a reset on request."""
    for reset in select(view.events, logged.Resetting, done=False):
        ends = (event for event in view.events if event.line > reset.line)
        end = next((later for later in ends if isinstance(later, logged.Resetting) or _has_no_link(later)), None)
        if end is not None and _has_no_link(end):
            yield evidence(Fit.LIKELY, reset, end, *select(view.events, Decision, after=end.line, what=logged.GIVES_UP))


def _has_no_link(event: LogEvent) -> bool:
    return isinstance(event, Decision) and event.what is Decided.NO_LINK


def removed_in_recovery(view: LogView) -> Iterator[Evidence]:
    """Find where hotplug gave a card up after an error had struck: surely so, if the kernel speaks of its recovery."""
    struck = next((event for event in view.events if is_strike(event) or _is_serious(event)), None)
    gone = [] if struck is None else list(select(view.events, Decision, after=struck.line, what=logged.GIVES_UP))
    if struck is not None and gone:
        ends = list(select(view.events, Decision, after=gone[0].line, what=_OF_RECOVERY))
        yield evidence(Fit.LIKELY if ends else Fit.POSSIBLE, struck, *gone, *ends)


def _is_serious(event: LogEvent) -> bool:
    return isinstance(event, logged.ErrorMessage) and event.severity is not Severity.CORRECTABLE


# --- Links that were lost ---


def surprise_down_contained(view: LogView) -> Iterator[Evidence]:
    """Find where DPC took a surprise removal for an error, and tried to recover what was gone."""
    for failure in view.failures:
        lost = find(failure.events, logged.LoggedReport, function=failure.port, names=_tells_surprise_down)
        if not isinstance(failure.struck, logged.ContainmentEvent) or lost is None:
            continue
        if failure.end is None or failure.end.what is Decided.RECOVERED:
            continue
        after, port = failure.struck.line, failure.port
        no_link = find(view.events, Decision, after=after, what=Decided.NO_LINK, function=port)
        slot = find(view.events, Decision, after=after, what=logged.GIVES_UP, function=port)
        fit = Fit.CERTAIN if no_link is not None and slot is not None else Fit.LIKELY
        yield evidence(fit, failure.struck, lost, no_link, failure.end, slot)


def _tells_surprise_down(names: tuple[str, ...]) -> bool:
    return _SURPRISE_DOWN in names


def _lost_links(view: LogView) -> Iterator[tuple[PortFailure, logged.LoggedReport]]:
    """Yield the failures that began with Surprise Down, reported by AER."""
    for failure in view.failures:
        if isinstance(failure.struck, logged.LoggedReport) and _tells_surprise_down(failure.struck.names):
            yield failure, failure.struck


def fell_off_without_callbacks(view: LogView) -> Iterator[Evidence]:
    """Find where a link was lost, and the driver above it can take part in no recovery."""
    for failure, lost in _lost_links(view):
        if deaf := failure.all(logged.NoCallback):
            yield evidence(Fit.LIKELY, lost, *deaf, *failure.all(logged.Unreachable)[:1], failure.end)


def errors_before_the_loss(view: LogView) -> Iterator[Evidence]:
    """Find where the link layer had to repeat itself on the port whose link was lost later."""
    for failure, lost in _lost_links(view):
        corrected = select(
            view.events, logged.LoggedReport, severity=Severity.CORRECTABLE, function=failure.port, layer=_LINK_LAYERS
        )
        if earlier := [event for event in corrected if event.line < lost.line]:
            yield evidence(Fit.POSSIBLE, *earlier, lost)


def unstable_at_insertion(view: LogView) -> Iterator[Evidence]:
    """Find where a card that was put in came and went within a second, without any error."""
    if view.failures:
        return
    for said in view.slots():
        for come, gone, back in zip(said, said[1:], said[2:], strict=False):
            bounced = come.what in logged.COMES and gone.what in logged.GIVES_UP and back.what in logged.COMES
            if bounced and logged.within(come, back, _FLAP_MAX_S):
                yield evidence(Fit.LIKELY, come, gone, back)


def stuck_at_the_lowest_speed(view: LogView) -> Iterator[Evidence]:
    """Find where the kernel retrained a link at 2.5 GT/s, in vain. At boot it does so on empty slots, too."""
    tried = list(select(view.events, logged.Retraining))
    failed = any(event.failed and not at_boot(event) for event in tried)
    yield evidence(Fit.LIKELY if failed else Fit.POSSIBLE, *tried)


# --- Loops and hangs ---


def reset_loop(view: LogView) -> Iterator[Evidence]:
    """Find where the same port failed again and again within a minute."""
    for own in by_port(failure.struck for failure in view.failures):
        if _often(own, _STORM_S):
            ends = [failure.end for failure in view.failures if failure.port == own[0].function]
            yield evidence(Fit.CERTAIN, *own, *ends, *(down for _, down in logged.unstable_links(view.events)))


def driver_without_callback(view: LogView) -> Iterator[Evidence]:
    """Find where a recovery failed because a driver has no error callbacks, or none is bound."""
    for number, failure in enumerate(view.failures):
        deaf = failure.all(logged.NoCallback)
        if deaf and failure.end is not None and failure.end.what is Decided.FAILED:
            # In a later one, the kernel itself may have taken the driver away.
            yield evidence(Fit.LIKELY if number == 0 else Fit.POSSIBLE, failure.struck, *deaf, failure.end)
    if not view.failures:  # a log that begins after the error
        told = list(select(view.events, logged.NoCallback))
        if told and (end := find(view.events, Decision, after=told[0].line, what=Decided.FAILED)) is not None:
            yield evidence(Fit.LIKELY, *told, end)


def power_fault_loop(view: LogView) -> Iterator[Evidence]:
    """Find where one slot reported power faults many times within a second."""
    often = (own for own in by_port(select(view.events, logged.PowerFault)) if _often(own, _FLAP_MAX_S))
    return (evidence(Fit.LIKELY, *own) for own in often)


def hotplug_hangs(view: LogView) -> Iterator[Evidence]:
    """Find where the interrupt thread of hotplug is blocked for minutes."""
    hung = list(select(view.events, logged.HungTask))
    if any("pciehp" in event.task for event in hung):
        yield evidence(Fit.LIKELY if len(hung) > 1 else Fit.POSSIBLE, *hung)


def removals_hang_the_host(view: LogView) -> Iterator[Evidence]:
    """Find where a task is blocked in the reset of a slot, which hotplug keeps waiting."""
    # The same words stand in a warning about a reset, which names the port.
    if calls := [call for call in view.remarks("removals_hang_the_host") if call.function is None]:
        yield evidence(Fit.CERTAIN, *view.remarks(_WAITS_FOR_PROGRAM), *calls)


def removals_about_to_hang(view: LogView) -> Iterator[Evidence]:
    """Find where hotplug is blocked, and another removal waits for a program: what waits for a program does not count as blocked."""
    hung = [event for event in select(view.events, logged.HungTask) if "pciehp" in event.task]
    if (asked := view.remarks(_WAITS_FOR_PROGRAM)) and hung:
        yield evidence(Fit.LIKELY, *asked, *hung)


def command_timeout(view: LogView) -> Iterator[Evidence]:
    """Find where a slot command was not completed in time."""
    yield evidence(Fit.POSSIBLE, *select(view.events, logged.SlowCommand))


def _often(events: list[F], within_s: float) -> bool:
    """Tell whether several of them came within so many seconds."""
    return any(logged.within(first, last, within_s) for first, last in zip(events, events[_MANY - 1 :], strict=False))

"""Detectors for kinds of `findings.toml` that are found in slot messages: insertions and removals."""

from collections.abc import Iterator
from typing import Final

from holdfast.shared.diagnosis._log_view import Certainty, Evidence, LogView, is_during_boot, make_evidence
from holdfast.shared.diagnosis._tree import may_be_below
from holdfast.shared.kernel_log import KernelDecision, KernelOutcome, logged, select_events

_STORM_MIN_COUNT: Final = 3
_CRASH_WINDOW_S: Final = 10.0  # a crash this soon after a removal is its consequence
_MIN_SWAP_S: Final = 2.0
_DEVICE_LOSS_KINDS: Final = ("amd_gpu_lost", "gpu_fell_off_the_bus", "network_card_lost", "nvme_gone")


def detect_presence_storm(view: LogView) -> Iterator[Evidence]:
    """Detect that a card repeatedly comes and goes."""
    for messages in view.iter_messages_per_slot():
        gone = [decision for decision in messages if decision.what is KernelOutcome.CARD_NOT_PRESENT]
        come = [decision for decision in messages if decision.what is KernelOutcome.CARD_PRESENT]
        if min(len(gone), len(come)) >= _STORM_MIN_COUNT - 1:
            yield make_evidence(Certainty.CERTAIN if len(gone) >= _STORM_MIN_COUNT else Certainty.LIKELY, *messages)


def detect_dock_removal(view: LogView) -> Iterator[Evidence]:
    """Detect that a slot lost a card with bridges on it, as when a dock or a cable is unplugged."""
    for gone in _find_removals_without_error(view):
        unresponsive: tuple[logged.Unreachable | logged.ClassifiedLine, ...]
        unresponsive = (*select_events(view.events, logged.Unreachable), *view.lines_of_kind("stuck_in_low_power"))
        below = [
            event
            for event in unresponsive
            if event.function in view.tree.ports
            and gone[0].function in tuple(view.tree.path_to_root(event.function))[1:]
        ]
        if below:
            yield make_evidence(Certainty.LIKELY, *gone, *below)


def detect_card_removal(view: LogView) -> Iterator[Evidence]:
    """Detect that a card was removed without a preceding error."""
    for gone in _find_removals_without_error(view):
        absent = any(decision.what is KernelOutcome.CARD_NOT_PRESENT for decision in gone)
        yield make_evidence(Certainty.LIKELY if absent else Certainty.POSSIBLE, *gone)


def _find_removals_without_error(view: LogView) -> Iterator[list[KernelDecision]]:
    """Yield the removal messages of each slot, unless its port had failed before."""
    for messages in view.iter_messages_per_slot():
        gone = [decision for decision in messages if decision.what in logged.CARD_LOST_OUTCOMES]
        failed = any(
            view.tree.are_related(failure.port, messages[0].function) and failure.trigger.line < gone[0].line
            for failure in view.failures
            if gone
        )
        if gone and not failed:
            yield gone


def detect_driver_crash_on_removal(view: LogView) -> Iterator[Evidence]:
    """Detect a kernel oops right after a card was removed."""
    lost = (remark for kind in _DEVICE_LOSS_KINDS for remark in view.lines_of_kind(kind))
    for gone in (*select_events(view.events, KernelDecision, what=logged.CARD_LOST_OUTCOMES), *lost):
        crashes = [remark for remark in view.lines_of_kind("kernel_oops") if remark.line > gone.line]
        if crashes and (
            gone.at is None or crashes[0].at is None or logged.is_within(gone, crashes[0], _CRASH_WINDOW_S)
        ):
            yield make_evidence(Certainty.LIKELY, gone, crashes[0])


def detect_card_insertion(view: LogView) -> Iterator[Evidence]:
    """Detect that a card was inserted, and its functions were enumerated."""
    for messages in view.iter_messages_per_slot():
        enumerated = _find_enumerated_below(view, messages[0])
        if (
            enumerated
            and not is_during_boot(messages[0])
            and all(decision.what in logged.CARD_PRESENT_OUTCOMES for decision in messages)
        ):
            yield make_evidence(Certainty.CERTAIN, *messages, *enumerated)


def detect_card_swap(view: LogView) -> Iterator[Evidence]:
    """Detect that a card was removed, and another was inserted."""
    for messages in view.iter_messages_per_slot():
        removals = [event for event in messages if event.what in logged.CARD_LOST_OUTCOMES]
        arrivals = [
            event
            for event in messages
            if removals and event.what in logged.CARD_PRESENT_OUTCOMES and event.line > removals[0].line
        ]
        if arrivals and (enumerated := _find_enumerated_below(view, arrivals[0])):
            yield make_evidence(Certainty.LIKELY, removals[0], *arrivals, *enumerated)


def detect_link_bounce(view: LogView) -> Iterator[Evidence]:
    """Detect that a card was back sooner than a person can swap it. A failed attempt to start it does not count."""
    for swap in detect_card_swap(view):
        found = next(select_events(swap.events, logged.FunctionFound))
        arrival = [event for event in swap.events if event.line < found.line][-1]
        if logged.is_within(swap.events[0], arrival, _MIN_SWAP_S):
            yield swap


def _find_enumerated_below(view: LogView, slot: KernelDecision) -> list[logged.FunctionFound]:
    return [
        found
        for found in select_events(view.events, logged.FunctionFound, after=slot.line)
        if may_be_below(found.function, slot.function)
    ]


def detect_hot_add_without_resources(view: LogView) -> Iterator[Evidence]:
    """Detect a function for which no memory or bus numbers were left, and the insertion that added it."""
    missing = view.lines_of_kind("hot_added_without_room")
    for messages in view.iter_messages_per_slot():
        come = next((decision for decision in messages if decision.what in logged.CARD_PRESENT_OUTCOMES), None)
        if come is not None and (late := [remark for remark in missing if remark.line > come.line]):
            yield make_evidence(Certainty.LIKELY, come, *late)
            return
    yield make_evidence(Certainty.POSSIBLE, *missing)


def detect_power_fault(view: LogView) -> Iterator[Evidence]:
    """Detect that a slot reported a power fault."""
    yield make_evidence(Certainty.CERTAIN, *select_events(view.events, logged.PowerFault))


def detect_button_press(view: LogView) -> Iterator[Evidence]:
    """Detect that a person or a hypervisor pressed the attention button of a slot."""
    yield make_evidence(Certainty.CERTAIN, *select_events(view.events, logged.ButtonPressed))


def detect_spurious_pme(view: LogView) -> Iterator[Evidence]:
    """Detect PME wake-ups without a source. A few are harmless."""
    messages = view.lines_of_kind("pme_spurious")
    yield make_evidence(Certainty.CERTAIN if len(messages) >= _STORM_MIN_COUNT else Certainty.POSSIBLE, *messages)


# By the name of the kind in `findings.toml`.
DETECTOR_BY_KIND: Final = {
    "presence_storm": detect_presence_storm,
    "dock_gone": detect_dock_removal,
    "card_removed": detect_card_removal,
    "driver_crashed_on_removal": detect_driver_crash_on_removal,
    "card_inserted": detect_card_insertion,
    "card_swapped": detect_card_swap,
    "link_bounced": detect_link_bounce,
    "hot_added_without_room": detect_hot_add_without_resources,
    "power_fault": detect_power_fault,
    "button_pressed": detect_button_press,
    "pme_spurious": detect_spurious_pme,
}

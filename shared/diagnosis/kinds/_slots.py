"""Evidence in what slots say: cards that come and go. Each function is a kind of `findings.toml`."""

from collections.abc import Iterator
from typing import Final

from shared.diagnosis._failures import Evidence, Fit, LogView, at_boot, evidence
from shared.diagnosis._tree import may_hang
from shared.kernel_log import Decided, Decision, logged, select

_MANY: Final = 3
_SOON_S: Final = 10.0  # what a driver says so soon after its device went is a consequence
_LOST: Final = ("amd_gpu_lost", "gpu_fell_off_the_bus", "network_card_lost", "nvme_gone")  # kinds: the device went


def presence_storm(view: LogView) -> Iterator[Evidence]:
    """Find where a card comes and goes again and again."""
    for said in view.slots():
        gone = [decision for decision in said if decision.what is Decided.CARD_NOT_PRESENT]
        come = [decision for decision in said if decision.what is Decided.CARD_PRESENT]
        if min(len(gone), len(come)) >= _MANY - 1:
            yield evidence(Fit.CERTAIN if len(gone) >= _MANY else Fit.LIKELY, *said)


def dock_gone(view: LogView) -> Iterator[Evidence]:
    """Find where a slot lost its card, and bridges below it: what was behind a dock or a cable."""
    for gone in _gone(view):
        mute: tuple[logged.Unreachable | logged.Remark, ...]
        mute = (*select(view.events, logged.Unreachable), *view.remarks("stuck_in_low_power"))
        below = [
            event
            for event in mute
            if event.function in view.tree.ports and gone[0].function in tuple(view.tree.line_up(event.function))[1:]
        ]
        if below:
            yield evidence(Fit.LIKELY, *gone, *below)


def card_removed(view: LogView) -> Iterator[Evidence]:
    """Find where a card went and no error had struck before."""
    for gone in _gone(view):
        absent = any(decision.what is Decided.CARD_NOT_PRESENT for decision in gone)
        yield evidence(Fit.LIKELY if absent else Fit.POSSIBLE, *gone)


def _gone(view: LogView) -> Iterator[list[Decision]]:
    """Yield what was said of each card that went, unless its port had failed before."""
    for said in view.slots():
        gone = [decision for decision in said if decision.what in logged.GIVES_UP]
        failed = any(
            view.tree.related(failure.port, said[0].function) and failure.struck.line < gone[0].line
            for failure in view.failures
            if gone
        )
        if gone and not failed:
            yield gone


def driver_crashed_on_removal(view: LogView) -> Iterator[Evidence]:
    """Find where the kernel oopsed right after a card had gone."""
    lost = (remark for kind in _LOST for remark in view.remarks(kind))
    for gone in (*select(view.events, Decision, what=logged.GIVES_UP), *lost):
        crashes = [remark for remark in view.remarks("driver_crashed_on_removal") if remark.line > gone.line]
        if crashes and (gone.at is None or crashes[0].at is None or logged.within(gone, crashes[0], _SOON_S)):
            yield evidence(Fit.LIKELY, gone, crashes[0])


def card_inserted(view: LogView) -> Iterator[Evidence]:
    """Find where a card came, and its functions were found."""
    for said in view.slots():
        found = _found_below(view, said[0])
        if found and not at_boot(said[0]) and all(decision.what in logged.COMES for decision in said):
            yield evidence(Fit.CERTAIN, *said, *found)


def card_swapped(view: LogView) -> Iterator[Evidence]:
    """Find where a card went, and one came."""
    for said in view.slots():
        gone = [event for event in said if event.what in logged.GIVES_UP]
        come = [event for event in said if gone and event.what in logged.COMES and event.line > gone[0].line]
        if come and (found := _found_below(view, come[0])):
            yield evidence(Fit.LIKELY, gone[0], *come, *found)


def _found_below(view: LogView, slot: Decision) -> list[logged.FunctionFound]:
    return [
        found
        for found in select(view.events, logged.FunctionFound, after=slot.line)
        if may_hang(found.function, slot.function)
    ]


def hot_added_without_room(view: LogView) -> Iterator[Evidence]:
    """Find where a card came, and there was no memory or bus number left for it. I/O ports hardly any card needs."""
    missing = view.remarks("hot_added_without_room")
    needed = [remark for remark in missing if "[io " not in view.log.quote(remark.line)]
    for said in view.slots():
        come = next((decision for decision in said if decision.what in logged.COMES), None)
        if come is not None and (late := [remark for remark in needed if remark.line > come.line]):
            yield evidence(Fit.LIKELY, come, *late)
            return
    yield evidence(Fit.POSSIBLE, *missing)


def power_fault(view: LogView) -> Iterator[Evidence]:
    """Find where a slot reported a power fault."""
    yield evidence(Fit.CERTAIN, *select(view.events, logged.PowerFault))


def button_pressed(view: LogView) -> Iterator[Evidence]:
    """Find where somebody, or a hypervisor, pressed the attention button of a slot."""
    yield evidence(Fit.CERTAIN, *select(view.events, logged.ButtonPressed))


def pme_spurious(view: LogView) -> Iterator[Evidence]:
    """Find wake-ups without a sender; a few are nothing."""
    said = view.remarks("pme_spurious")
    yield evidence(Fit.CERTAIN if len(said) >= _MANY else Fit.POSSIBLE, *said)

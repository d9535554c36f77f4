"""Explain what a valid injection does not do in the present state of its target, and what it undoes."""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.requests import Inject, Injection

from .board.interrupts import InterruptController
from .functions.function import SimulatedFunction
from .functions.link import LinkState
from .functions.port import SimulatedPort

_LINK_DROPS: Final = (Injection.LINK_DOWN, Injection.LINK_FLAP)
_TRAINING_FAULTS: Final = (
    Injection.STUCK_TRAINING, Injection.DEGRADED_LINK, Injection.UNSTABLE_LINK, Injection.SLOW_READY,
)  # fmt: skip
_SLOT_EVENTS: Final = (Injection.BUTTON, Injection.POWER_FAULT, Injection.MRL)
_CARD_EVENTS: Final = (Injection.REMOVE, Injection.INSERT, Injection.SWAP, *_LINK_DROPS, *_SLOT_EVENTS)
_INTERRUPT_FAULTS: Final = (Injection.INTERRUPT_DELAY, Injection.INTERRUPT_LOST)


class _Rule(NamedTuple):
    events: Collection[Injection]
    applies: Callable[[SimulatedPort, Inject], object]
    text: str  # follows the port's address


def _is_contained(port: SimulatedPort) -> bool:
    return bool(port.function.get_register(reg.DPC_STATUS) & reg.DpcStatus.TRIGGER)


def _is_latch_open(port: SimulatedPort) -> bool:
    return bool(port.function.get_register(reg.SLOT_STATUS) & reg.SlotStatus.MRL_OPEN)


def _has_native_hotplug(function: SimulatedFunction) -> bool:
    return function.spec.slot is not None and function.spec.slot.hotplug and not function.spec.slot.acpiphp


def _is_unreachable(port: SimulatedPort) -> bool:
    above = port.function.port_above()
    return above is not None and above.link.state is not LinkState.ACTIVE


def _is_temporary_drop(request: Inject) -> bool:
    return request.what is Injection.LINK_FLAP or request.for_s is not None


_RULES: Final = (
    _Rule((*_CARD_EVENTS, Injection.DPC, Injection.LINK_UP), lambda port, _: _is_unreachable(port),
        "cannot be reached, because a link above it is down"),
    _Rule((Injection.REMOVE, Injection.LINK_UP, *_LINK_DROPS), lambda port, _: not port.has_card, "has no card"),
    _Rule(_LINK_DROPS, lambda port, request: port.is_link_cut and _is_temporary_drop(request),
        "has its link down already; the first of these injections to end cancels the others"),
    _Rule(_LINK_DROPS, lambda port, _: port.link.state is not LinkState.ACTIVE, "has its link down already"),
    _Rule((Injection.LINK_UP,), lambda port, _: port.link.state is LinkState.ACTIVE, "has its link up already"),
    _Rule((Injection.LINK_UP,), lambda port, _: port.is_link_held_down(),
        "keeps its link down: it is powered off, disabled, contained or in reset"),
    _Rule(_TRAINING_FAULTS, lambda *_: True, "shows this when its link next trains, as after link_flap"),
    _Rule((Injection.DPC,), lambda port, _: _is_contained(port), "is contained already"),
    _Rule((Injection.EDR,), lambda port, _: not _is_contained(port), "is not contained, so it needs no recovery"),
    _Rule(_CARD_EVENTS, lambda port, _: not _has_native_hotplug(port.function),
        "has no native hotplug, so hotplug is not notified"),
    _Rule((Injection.POWER_FAULT,), lambda port, _: port.slot and not port.slot.spec.power_controller,
        "has no power controller, so the fault raises no interrupt"),
    _Rule((Injection.MRL,), lambda port, _: port.slot and not port.slot.spec.mrl,
        "has no latch sensor, so the change raises no interrupt"),
    _Rule((Injection.MRL,), lambda port, request: _is_latch_open(port) == request.state,
        "has its latch in that position already"),
)  # fmt: skip


def explain_missing_effect(request: Inject, target: SimulatedFunction) -> str:
    """Return the reason, or an empty string. Call this before the injection is applied."""
    if request.what is Injection.INTERRUPT:
        return "a spurious interrupt latches no status, so the services have nothing to report"
    if request.what in _INTERRUPT_FAULTS:
        return _explain_interrupt_fault(str(request.service), target)
    if not isinstance(port := target.port, SimulatedPort):
        return ""
    texts = (rule.text for rule in _RULES if request.what in rule.events and rule.applies(port, request))
    return next((f"{target.address} {text}" for text in texts), "")


def _explain_interrupt_fault(service: str, target: SimulatedFunction) -> str:
    spec = target.spec
    sources = {"hotplug": _has_native_hotplug(target), "aer": spec.receives_errors, "dpc": spec.dpc}
    if not sources[service]:
        return f"{target.address} raises no {service} interrupt"
    vectors = {name: getattr(spec.vectors, name) for name, exists in sources.items() if exists}
    if others := [name for name, vector in vectors.items() if vector == vectors[service] and name != service]:
        return f"an interrupt for {' or '.join(others)} also wakes {service}, because they share a vector"
    return ""


class _LastingFault(NamedTuple):
    event: Injection
    is_in_effect: Callable[[SimulatedPort], object]
    cancelled_by: Collection[Injection]


_NEW_CARDS: Final = (Injection.INSERT, Injection.SWAP)
_LASTING_FAULTS: Final = (
    _LastingFault(Injection.STUCK_TRAINING, lambda port: port.link.is_training_stuck, (*_NEW_CARDS, Injection.LINK_UP)),
    _LastingFault(Injection.STUCK_TRAINING, lambda port: port.link.has_training_fault, (Injection.STUCK_TRAINING,)),
    _LastingFault(Injection.UNSTABLE_LINK, lambda port: port.is_link_unstable,
        (*_NEW_CARDS, Injection.LINK_UP, Injection.UNSTABLE_LINK)),
    _LastingFault(Injection.HANG, lambda port: port.hang is not None, (*_NEW_CARDS, Injection.HANG)),
    _LastingFault(Injection.DEGRADED_LINK, lambda port: port.link.is_degraded, (Injection.DEGRADED_LINK,)),
    _LastingFault(Injection.SLOW_READY, lambda port: port.is_slow_to_respond, (Injection.SLOW_READY,)),
    _LastingFault(Injection.LINK_DOWN, lambda port: port.is_link_cut, (Injection.LINK_UP,)),
)  # fmt: skip


def describe_cancellation(request: Inject, target: SimulatedFunction, interrupts: InterruptController) -> str:
    """Name the earlier injections that this one ends or replaces; empty if none. Call this before it is applied."""
    source = target.address, str(request.service)
    cancelled: list[Injection] = []
    if request.what is Injection.INTERRUPT_DELAY and interrupts.injected_delay_s_by_source.get(source):
        cancelled.append(request.what)
    if request.what is Injection.INTERRUPT_LOST and interrupts.drop_count_by_source[source]:
        cancelled.append(request.what)
    if isinstance(port := target.port, SimulatedPort):
        cancelled += [
            fault.event for fault in _LASTING_FAULTS if request.what in fault.cancelled_by and fault.is_in_effect(port)
        ]
    return f"it cancels the earlier {' and '.join(cancelled)}" if cancelled else ""

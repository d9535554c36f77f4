"""Turn a kernel log into a topology and a list of injections.

The inputs are the actions of the hardware and the drivers. The kernel's conclusions are only compared with the result
(`kernel_results`), and never injected. If the log does not show how a failure continued, there is one plan for each
possibility.
"""

from typing import Final

import msgspec

from holdfast.services.machine.topology.loader import parse_topology
from holdfast.services.machine.topology.specs import InvalidHardwareError
from holdfast.shared.diagnosis import LogView
from holdfast.shared.kernel_log import KernelLog
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import Injection

from .hardware_events import HardwareEvent, SlotChange, extract_hardware_events
from .premises import PremiseSource, ReplayPremise
from .steps import InjectionPlanner, LinkOutcome, TimedInjection, possible_link_outcomes
from .topology import LINK_TRAINING_S, InferredTopology, TopologyConflictError

_BASIS_DISPLAY_ORDER: Final = tuple(PremiseSource)
_COMMON_PREMISES: Final = (
    ReplayPremise(f"a link trains within {LINK_TRAINING_S:g} s once it is released", PremiseSource.ASSUMED),
    ReplayPremise("a device responds as soon as its link is up", PremiseSource.ASSUMED),
    ReplayPremise("every card has a serial number and is never swapped", PremiseSource.ASSUMED),
)


class ReplayPlan(msgspec.Struct, frozen=True):
    """One replay: the text of its topology file, its injections, and its premises."""

    log: KernelLog
    hardware_events: tuple[HardwareEvent, ...]
    topology: str
    steps: tuple[TimedInjection, ...]
    premises: tuple[ReplayPremise, ...]
    ports_by_endpoint: dict[Address, tuple[Address, ...]]  # the ports above each endpoint, nearest first
    variant: LinkOutcome | None = None  # the assumed outcome, if the log leaves it open
    # The simulator needs a card where the log names none. Its result is reported for the bridge above, which is named.
    bridge_by_placeholder: dict[Address, Address] = {}


def make_replay_plans(log: KernelLog) -> tuple[ReplayPlan, ...]:
    """Return one plan for each outcome that the log leaves open; none if there is nothing to replay.

    Raises TopologyConflictError.
    """
    view = LogView(log)
    hardware_events = tuple(
        hardware_event for hardware_event in extract_hardware_events(view) if not hardware_event.function.is_behind_vmd
    )
    return (
        tuple(_make_plan(view, hardware_events, ending) for ending in possible_link_outcomes(view, hardware_events))
        if hardware_events
        else ()
    )


def _make_plan(view: LogView, hardware_events: tuple[HardwareEvent, ...], ending: LinkOutcome | None) -> ReplayPlan:
    inferred = InferredTopology(
        view, tuple(dict.fromkeys(hardware_event.function for hardware_event in hardware_events))
    )
    steps = InjectionPlanner(view, inferred, ending)
    timed = tuple(steps.plan_injections(hardware_events))
    # A slot starts empty if its first event is an insertion.
    first = {hardware_event.function: hardware_event for hardware_event in reversed(hardware_events)}
    empty = {
        port
        for port, hardware_event in first.items()
        if isinstance(hardware_event, SlotChange) and hardware_event.injection is Injection.INSERT
    }
    topology = inferred.render_topology(empty, steps.surprise_down_ports)
    try:
        parse_topology(topology)
    except InvalidHardwareError as error:
        raise TopologyConflictError(str(error)) from error
    premises = (*steps.premises, *inferred.premises, *_COMMON_PREMISES)
    return ReplayPlan(
        log=view.log,
        hardware_events=hardware_events,
        topology=topology,
        steps=timed,
        premises=tuple(
            sorted(premises, key=lambda premise: (_BASIS_DISPLAY_ORDER.index(premise.basis), premise.line or 0))
        ),
        ports_by_endpoint={card: inferred.ports_above(card) for card in inferred.endpoints},
        variant=ending,
        bridge_by_placeholder=inferred.bridge_by_placeholder,
    )

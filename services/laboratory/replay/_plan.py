"""From a kernel log to a machine and what happens to it.

Inputs are what hardware and drivers did by themselves; what the kernel concluded is laid beside the outcome (`_kernel_fate`), never
injected. Where the log leaves open how a failure went on, there is a plan for each way.
"""

from typing import Final

import msgspec

from shared.diagnosis import LogView
from shared.kernel_log import KernelLog
from shared.pcie import Address
from shared.protocol.requests import Injection

from ._acts import Act, SlotChange, acts_of
from ._machine import TRAINING_S, ReplayMachine
from ._premises import Basis, Premise
from ._steps import Ending, ReplaySteps, TimedInjection, endings

_BASES: Final = tuple(Basis)
_DOMAIN_MAX: Final = 0xFFFF  # no machine has those that Linux invents for what is behind Intel VMD
_ALWAYS: Final = (
    Premise(f"a link trains within {TRAINING_S:g} s once it is released", Basis.ASSUMED),
    Premise("every card has a serial number and is never swapped", Basis.ASSUMED),
)


class ReplayPlan(msgspec.Struct, frozen=True):
    """A replay: the machine as a topology file, what is done to it, and what it takes for true."""

    log: KernelLog
    acts: tuple[Act, ...]
    topology: str
    steps: tuple[TimedInjection, ...]
    premises: tuple[Premise, ...]
    above: dict[Address, tuple[Address, ...]]  # the endpoints, which are judged, with the ports above, nearest first
    variant: Ending | None = None  # which of the ways that the log leaves open


def plans(log: KernelLog) -> tuple[ReplayPlan, ...]:
    """Plan the replay of a log: one plan, or one for each way that it leaves open; none if there is nothing to run."""
    view = LogView(log)
    acts = tuple(act for act in acts_of(view) if act.function.domain <= _DOMAIN_MAX)
    return tuple(_plan(view, acts, ending) for ending in endings(view, acts)) if acts else ()


def _plan(view: LogView, acts: tuple[Act, ...], ending: Ending | None) -> ReplayPlan:
    machine = ReplayMachine(view, tuple(dict.fromkeys(act.function for act in acts)))
    steps = ReplaySteps(view, machine, ending)
    timed = tuple(steps.of(acts))
    # No card is seated where the first thing that happens is that one is put in.
    first = {act.function: act for act in reversed(acts)}
    empty = {port for port, act in first.items() if isinstance(act, SlotChange) and act.what is Injection.INSERT}
    topology = machine.topology(empty)
    premises = (*steps.premises, *machine.premises, *_ALWAYS)
    return ReplayPlan(
        log=view.log,
        acts=acts,
        topology=topology,
        steps=timed,
        premises=tuple(sorted(premises, key=lambda premise: (_BASES.index(premise.basis), premise.line or 0))),
        above={card: machine.ports_above(card) for card in machine.cards},
        variant=ending,
    )

"""Add holds at awkward moments to a plan: below a link that drops, and just after an insertion."""

import random
from collections.abc import Iterator
from typing import Final

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import HoldDriverPolicy, Inject, Injection

from .plan import ACTION_WINDOW_S, HardwareInjection, OperatorRequest, PlannedAction, SimulationPlan
from .topologies import random_chance

_LINK_DROP_PROBABILITY: Final = 0.3  # if the host has a switch
_INSERTION_PROBABILITY: Final = 0.15
_OUTAGES_S: Final = (0.5, 3.0, 30.0)  # the last one outlasts the wait for the link after a hold
_HOLD_DELAYS_S: Final = (0.05, 0.3, 0.3, 1.5)


def add_awkward_holds(plan: SimulationPlan) -> SimulationPlan:
    """Return the plan with further actions. They have their own random stream, so the others are unchanged."""
    rng = random.Random(f"{plan.seed} holds")  # noqa: S311 - reproducibility, not secrecy
    actions = (*plan.actions, *_drop_link_above_lease(rng, plan), *_hold_after_insertion(rng, plan))
    return msgspec.structs.replace(plan, actions=tuple(sorted(actions, key=lambda action: action.at)))


def _make_hold(rng: random.Random, plan: SimulationPlan, port: Address, at: float) -> OperatorRequest:
    drivers = None if plan.mode is Mode.OWN else rng.choice(tuple(HoldDriverPolicy))
    return OperatorRequest(at=at, operation="hold", target=port, for_s=rng.uniform(0.5, 4.0), drivers=drivers)


def _drop_link_above_lease(rng: random.Random, plan: SimulationPlan) -> Iterator[PlannedAction]:
    """In some runs, take the link of a switch down during a hold or a reset at one of its ports or above it."""
    inner_ports = [table for table in plan.topology if table["kind"] == "downstream_port"]
    if not inner_ports or not random_chance(rng, _LINK_DROP_PROBABILITY):
        return
    inner = rng.choice(inner_ports)
    bus = inner["bus"][0]
    roots = (table for table in plan.topology if table["kind"] == "root_port")
    root_table = next(table for table in roots if table["bus"][0] <= bus <= table["bus"][1])
    root = Address.parse(root_table["address"])
    at = rng.uniform(0.0, ACTION_WINDOW_S / 2)
    requests = (
        _make_hold(rng, plan, Address.parse(inner["address"]), at),
        _make_hold(rng, plan, root, at),
        OperatorRequest(at=at, operation="reset", target=Address(root.domain, bus, 0, 0)),
    )
    yield (request := rng.choice(requests))
    outage_s = rng.choice(_OUTAGES_S)
    if "slot" not in root_table:  # nothing reports a link that returns after its recovery has failed
        outage_s = min(_OUTAGES_S)
    drop = Inject(what=Injection.LINK_FLAP, target=root, for_s=outage_s * rng.uniform(0.5, 1.0))
    yield HardwareInjection(at=at + rng.uniform(0.0, request.for_s), inject=drop)


def _hold_after_insertion(rng: random.Random, plan: SimulationPlan) -> Iterator[PlannedAction]:
    """In some runs, pull a card, insert it again, and hold its slot while it is being added."""
    slots = [Address.parse(table["address"]) for table in plan.topology if "slot" in table]
    if not slots or not random_chance(rng, _INSERTION_PROBABILITY):
        return
    slot = rng.choice(slots)
    at = rng.uniform(0.0, ACTION_WINDOW_S / 4)
    yield HardwareInjection(at=at, inject=Inject(what=Injection.REMOVE, target=slot))
    at += rng.uniform(2.0, ACTION_WINDOW_S / 2)
    yield HardwareInjection(at=at, inject=Inject(what=Injection.INSERT, target=slot))
    hold = _make_hold(rng, plan, slot, at + rng.choice(_HOLD_DELAYS_S) * rng.random())
    yield msgspec.structs.replace(hold, is_in_use=plan.mode is not Mode.OWN and random_chance(rng, 0.5))

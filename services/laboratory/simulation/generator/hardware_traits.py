"""Give generated hardware the traits in which real cards and ports are less forgiving than the simulator's defaults."""

import random
from typing import Final

import msgspec

from holdfast.shared.pcie import Address

from .plan import SimulationPlan
from .topologies import FunctionTomlTable, random_chance

_TRAIT_PROBABILITY: Final = 0.25
_SUSPEND_PROBABILITY: Final = 0.75  # of a host; few of its ports can be suspended
_BAR_DEFAULT: Final = 0x0090_0000  # of Marvell's 88SE9125
_RESIZED_BAR_SIZE: Final = 0x20_0000
_RESET_BAR_SIZE: Final = 0x10_0000
_PENDING_S: Final = (0.05, 0.5)
_ACTIVE_LAG_S: Final = 0.015
_MIN_TRAINING_WITH_LAG_S: Final = 0.08


def add_hardware_traits(plan: SimulationPlan) -> SimulationPlan:
    """Return the plan with traits. They have their own random stream, so the rest of the plan is unchanged."""
    rng = random.Random(f"{plan.seed} traits")  # noqa: S311 - reproducibility, not secrecy
    suspends = random_chance(rng, _SUSPEND_PROBABILITY)
    topology = []
    for table in plan.topology:
        if table["kind"] == "endpoint":  # the functions of a card are alike
            card_rng = random.Random(f"{plan.seed} traits {Address.parse(table['address']).bus}")  # noqa: S311
            topology.append(table | draw_card_traits(card_rng, table))
        elif table["kind"] in {"root_port", "upstream_port", "downstream_port"}:
            topology.append(table | draw_port_traits(rng, table, suspends=suspends))
        else:
            topology.append(table)
    return msgspec.structs.replace(plan, topology=tuple(topology))


def draw_card_traits(rng: random.Random, table: FunctionTomlTable) -> FunctionTomlTable:
    """Return the fields to change in the table of an endpoint that has one BAR."""
    traits: FunctionTomlTable = {}
    if random_chance(rng, _TRAIT_PROBABILITY):
        traits |= {"ltr": True, "ltr_enabled": True}
    if random_chance(rng, _TRAIT_PROBABILITY):
        traits["pending_s"] = rng.choice(_PENDING_S)
    if random_chance(rng, _TRAIT_PROBABILITY):
        traits["bar_defaults"] = [_BAR_DEFAULT]
    if random_chance(rng, _TRAIT_PROBABILITY):
        traits["bars"] = [*table["bars"], _RESIZED_BAR_SIZE]
        traits["resizable_bars"] = [0, _RESET_BAR_SIZE]
    if random_chance(rng, _TRAIT_PROBABILITY) and "driver" in table:
        traits["driver"] = table["driver"] | {"moves_bar": True}
    return traits


def draw_port_traits(rng: random.Random, table: FunctionTomlTable, *, suspends: bool) -> FunctionTomlTable:
    """Return the fields to change in the table of a port. Linux suspends no port that has a hotplug slot."""
    traits: FunctionTomlTable = {}
    if suspends and "slot" not in table:
        traits["suspends"] = True
    if table["kind"] == "root_port" and random_chance(rng, _TRAIT_PROBABILITY):
        traits["rrs_visibility"] = False
    if table["kind"] != "upstream_port" and random_chance(rng, _TRAIT_PROBABILITY):
        link = table.get("link", {})
        training_s = max(link.get("training_s", 0.0), _MIN_TRAINING_WITH_LAG_S)
        traits["link"] = link | {"active_lag_s": _ACTIVE_LAG_S, "training_s": training_s}
    return traits

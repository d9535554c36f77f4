"""Generate a healthy host, and what happens to it, from a seed. Plain data."""

import random
from enum import StrEnum
from itertools import count

import msgspec

from holdfast.services.laboratory.simulation.generator.hardware_traits import add_hardware_traits
from holdfast.services.laboratory.simulation.generator.plan import KernelConfig, NatsFault, ServiceFault, SimulationPlan
from holdfast.shared.pcie import Address

from .ports import vary_port

DRIVE, NIC, ACCELERATOR = "nvme", "bnxt_en", "xclmgmt"
_CLASS_BY_DRIVER = {DRIVE: 0x010802, NIC: 0x020000, ACCELERATOR: 0x120000}
_TRAINING_S = (0.02, 0.02, 0.3, 0.6, 0.9, 1.2, 1.9)
_READY_S = (0.01, 0.01, 0.01, 0.65, 1.2, 3.0)  # of Request Retry Status after each reset
_CALLBACK_S = (0.0, 0.0, 0.1, 1.0, 6.0, 12.0)
_COMPLETION_TIMEOUTS_S = (0.0, 0.0, 0.065, 0.21, 0.9)
_LIFE_S = 20.0


class Kind(StrEnum):
    DPC = "dpc"  # at the card's port
    DPC_ABOVE = "DPC at the root port"
    FATAL_ERROR = "fatal error"
    LIVE_FIRMWARE = "live firmware"
    STAGED_FIRMWARE = "staged firmware"  # the next reset activates it
    SYSFS_RESET = "reset through sysfs"
    DRIVER_RESET = "reset by the driver"  # each driver has its own way
    HOLD = "hold"  # its tool does nothing
    RESET = "holdfast reset"
    RESTART = "restart"  # of all services, in order


ERRORS = frozenset({Kind.DPC, Kind.DPC_ABOVE, Kind.FATAL_ERROR})


class Happening(msgspec.Struct, frozen=True):
    at: float
    kind: Kind
    card: Address
    share: float  # from 0 to 1; it selects a duration or a register
    times: int = 1  # with no pause in between
    step: int = 0  # as in a planned action

    def __repr__(self):
        return f"{self.times} x {self.kind} of {self.card} at {self.at:.2f} s ({self.share:.2f})"


class Life(msgspec.Struct, frozen=True):
    plan: SimulationPlan  # its actions include happenings
    has_kprobes: bool
    completion_timeout_s: float


def generate_life_on_any_host(seed):
    """Return a life with traits, on a kernel before or since 6.16, and with or without the override `drive`."""
    life = generate_life_with_traits(seed)
    rng = random.Random(f"{seed} slot choice")  # noqa: S311 - reproducibility, not secrecy
    kernel = msgspec.structs.replace(
        life.plan.protect,
        protects_drives=rng.random() < 0.6,
        ignores_own_resets=life.plan.protect.has_new_uevents or rng.random() < 0.2,
    )
    return msgspec.structs.replace(life, plan=msgspec.structs.replace(life.plan, protect=kernel))


def generate_life_with_traits(seed):
    """Return the life of a campaign: its hardware does not forgive."""
    life = generate_life(seed)
    return msgspec.structs.replace(life, plan=add_hardware_traits(life.plan))


def generate_life(seed):
    """Return a life whose ports differ, and in which some errors return as soon as their recovery has ended."""
    life = generate_plain_life(seed)
    rng = random.Random(f"{seed} ports")  # noqa: S311 - reproducibility, not secrecy
    topology = tuple(vary_port(rng, table) if "slot" in table else table for table in life.plan.topology)
    actions = tuple(_repeat_error(rng, action) for action in life.plan.actions)
    if rng.random() < 0.2:
        topology, storm = _add_storm(rng, topology)
        actions = tuple(sorted((*actions, storm), key=lambda action: action.at))
    return msgspec.structs.replace(life, plan=msgspec.structs.replace(life.plan, topology=topology, actions=actions))


def _add_storm(rng, topology):
    """Return a topology in which one card is quick, and many errors of that card. Its link is then rarely seen up."""
    card = rng.choice([table for table in topology if "driver" in table and table["address"][-1] == "0"])
    address = Address.parse(card["address"])
    stop_s = rng.choice((0.0, 0.0, rng.uniform(0.0, 0.5)))
    training_s = rng.choice((rng.uniform(0.05, 0.3), rng.uniform(1.0, 1.9), rng.uniform(1.5, 1.9)))

    def adapt(table):
        if table.get("bus") == [address.bus, address.bus]:
            return {**table, "link": {**table["link"], "training_s": training_s}}
        if Address.parse(table["address"]).bus == address.bus:
            return {**table, "ready_s": 0.01, "driver": {**table["driver"], "delay_s": {"error_detected": stop_s}}}
        return table

    return tuple(map(adapt, topology)), Happening(rng.uniform(0.0, _LIFE_S), Kind.DPC, address, 0.0, times=8)


def _repeat_error(rng, action):
    if isinstance(action, Happening) and action.kind in ERRORS:
        return msgspec.structs.replace(action, times=rng.choice((1, 1, 1, 1, 2, 3)))
    return action


def generate_plain_life(seed):
    """Return a life with single errors, in which in-band presence follows the link or is never set."""
    rng = random.Random(f"{seed} healthy")  # noqa: S311 - reproducibility, not secrecy
    tables = tuple(_generate_topology(rng))
    cards = [Address.parse(table["address"]) for table in tables if "driver" in table and table["address"][-1] == "0"]
    actions = sorted((*_generate_happenings(rng, cards), *_generate_faults(rng)), key=lambda action: action.at)
    kernel = KernelConfig(firmware_first=rng.random() < 0.6, has_new_uevents=rng.random() < 0.5)
    has_kprobes = rng.random() < 0.7
    completion_timeout_s = rng.choice(_COMPLETION_TIMEOUTS_S)
    for slot in (table["slot"] for table in tables if "slot" in table):
        is_never_set = slot.keys() == {"number"} and rng.random() < 0.1
        slot["in_band_presence"] = "never" if is_never_set else "link"
    plan = SimulationPlan(seed=seed, topology=tables, actions=tuple(actions), protect=kernel)
    return Life(plan, has_kprobes, completion_timeout_s)


def _generate_topology(rng):
    buses = count(1)
    for number in (1, 2):
        first, has_switch = next(buses), rng.random() < 0.3
        yield _make_port(rng, f"0000:00:{number:02x}.0", "root_port", first, first + 3 * has_switch)
        if not has_switch:
            yield from _generate_card(rng, first)
            continue
        inside = next(buses)
        yield _make_table(f"0000:{first:02x}:00.0", "upstream_port", bus=[inside, inside + 2])
        for device in range(2):
            bus = next(buses)
            yield _make_port(rng, f"0000:{inside:02x}:{device:02x}.0", "downstream_port", bus, bus)
            yield from _generate_card(rng, bus)


def _make_table(address, kind, **fields):
    return {"address": address, "kind": kind, "vendor": 0x8086, "device": 1, **fields}


def _make_port(rng, address, kind, first, last):
    features = rng.choice(((), (), ("out_of_band_presence",), ("power_controller",)))
    slot = {"number": first, **dict.fromkeys(features, True)}
    link = {"training_s": rng.choice(_TRAINING_S)}
    return _make_table(address, kind, bus=[first, last], dpc=rng.random() < 0.8, slot=slot, link=link)


def _generate_card(rng, bus):
    name = rng.choice((DRIVE, DRIVE, NIC, ACCELERATOR))
    delays = {rng.choice(("error_detected", "error_detected", "slot_reset")): rng.choice(_CALLBACK_S)}
    fields = {"class": _CLASS_BY_DRIVER[name], "bars": [0x4000], "ready_s": rng.choice(_READY_S)}
    fields |= {"flr": rng.random() < 0.6, "driver": {"name": name, "delay_s": delays}}
    fields |= {"serial": bus} if rng.random() < 0.5 else {}
    for function in range(1 + (name == NIC)):
        yield _make_table(f"0000:{bus:02x}:00.{function}", "endpoint", **fields)


def _generate_happenings(rng, cards):
    """Yield bursts, so that recoveries overlap or queue, and one card has one thing after another."""
    at, card = 0.0, rng.choice(cards)
    for _ in range(rng.randint(2, 8)):
        at += rng.choice((0.05, 0.5, 3.0, _LIFE_S / 2)) * rng.random()
        card = rng.choice((card, rng.choice(cards), rng.choice(cards)))
        yield Happening(at, rng.choice((*Kind, Kind.DPC, Kind.DPC, Kind.DRIVER_RESET)), card, rng.random())


def _generate_faults(rng):
    for _ in range(rng.choice((0, 0, 1, 1, 2))):
        at, for_s = rng.random() ** 2 * _LIFE_S, rng.choice((0.5, 3.0, 8.0, 15.0, 40.0)) * rng.uniform(0.5, 1.0)
        service = rng.choice(("fabric", "fabric", "hotplug", "hotplug", "kernel", "coordinator", "nats"))
        if service == "nats":
            yield NatsFault(at=at, for_s=for_s)
        else:
            yield ServiceFault(at=at, service=service, frozen=rng.random() < 0.6, for_s=for_s)

"""Draw a card, its next image, and the operation that activates that image."""

import random
from typing import NamedTuple

from holdfast.services.laboratory.simulation.generator.hardware_traits import draw_card_traits, draw_port_traits
from holdfast.shared.protocol.fabric import Mode
from tests.simulation.escalation.rig import MODES, POWERED, Seat
from tests.topologies import card, port

SLOTS = ({}, {"slot": {"number": 3}}, {"slot": POWERED}, {"slot": {"number": 3, "out_of_band_presence": True}})
OPERATIONS = ("unbind", "unbind", "restore", "rescan", "rescan_and_reset", "keep", "reset", "reset_in_hold")
SIZES = (0x2000, 0x4000, 0x10000, 0x40000)
TOO_LARGE = 0x400_0000
CAPABILITIES = {"aer": (True, False), "acs": (False, True), "ltr": (False, True), "msi_x": (0, 8)}
CLASSES = (0x120000, 0x120000, 0x020000, 0x010601)  # accelerator, NIC, SATA
MAX_BARS = 4  # the last two are those of `Traits.unassigned`
UNASSIGNED_KINDS = ("memory", "prefetchable", "64-bit", "io", "rom", "vf")
SRIOV = {"ari": True, "sriov": {"total": 16, "device": 0x1521, "offset": 128}}
TOOLS_WITH_KERNEL = ("restore", "rescan", "rescan_and_reset")


class Traits(NamedTuple):
    """How a real card or host departs from the simulator's. They apply to the first function, in both images."""

    unassigned: str = ""  # the kind of a BAR that has no address, and that the driver does not need
    is_forgotten: bool = True  # sysfs shows zeros for it, and not its size
    address_offset: int = 0  # the CPU address minus the bus address
    total_vfs_without_ari: int = 0
    is_resized: bool = False  # a BAR is resizable, and a reset returns it to a smaller size
    resized_bar: int = 0
    removed: int = 0  # the number of a function that an operator has removed
    unbind_s: float = 0.0


class Case(NamedTuple):
    mode: Mode
    old: list[dict]  # the fields of each function
    new: list[dict]
    operation: str = "unbind"
    slot: dict = SLOTS[2]
    victim: str = ""  # the service that is killed ...
    kill_at: int = 0  # ... at this failpoint or config write after the change
    traits: Traits = Traits()
    port_fields: dict = {}  # noqa: RUF012

    def make_seat(self, image):
        functions = (card(f"0000:03:00.{number}", "igb", **fields) for number, fields in enumerate(image))
        neighbour = port(4, dpc=True, slot={"number": 4}) + card(4)
        return Seat(port(3, dpc=True, **self.slot, **self.port_fields) + "".join(functions) + neighbour)


def generate_case(seed):
    rng = random.Random(seed)  # noqa: S311
    mode = MODES[seed % len(MODES)]
    old = [_draw_function(rng) for _ in range(rng.choice((1, 1, 2, 3, 4)))]
    traits = _draw_traits(rng, mode, len(old))
    if traits.total_vfs_without_ari or traits.unassigned == "vf":
        old[0] |= SRIOV
    new = [dict(function) for function in old]
    for _ in range(rng.choice((0, 0, 0, 1, 1, 1, 2, 3))):
        _change(rng, new)
    for before, after in zip(old, new, strict=False):
        after["class"] = before["class"]  # with another class, a function is another device
    hardware_rng = random.Random(f"{seed} traits")  # noqa: S311
    _add_hardware_traits(hardware_rng, [*old, *new])
    index = hardware_rng.randrange(len(old[0]["bars"]))
    # The size of a resizable BAR is a setting, and no part of an image.
    is_resized = traits.is_resized and new[0]["bars"][index : index + 1] == old[0]["bars"][index : index + 1]
    traits = traits._replace(is_resized=is_resized, resized_bar=index)
    port_fields = draw_port_traits(hardware_rng, {"kind": "root_port"}, suspends=False)
    operation = rng.choice(OPERATIONS)
    if operation in TOOLS_WITH_KERNEL and mode is Mode.OWN:
        operation = "unbind"
    # The kernel resets the bus only for a card with one function.
    if operation == "reset" and mode is not Mode.OWN and len(old) == len(new) == 1 and seed % 2:
        operation = "kernel_reset"
    victim = rng.choice(("", "", "fabric", "coordinator"))
    return Case(mode, old, new, operation, rng.choice(SLOTS), victim, rng.randrange(1, 90), traits, port_fields)


def _add_hardware_traits(rng, functions):
    """Add those traits of the other generators that leave the layout as it is."""
    drawn = draw_card_traits(rng, {"bars": []})
    for function in functions:
        names = ("pending_s",) if TOO_LARGE in function["bars"] else ("pending_s", "bar_defaults")
        function |= {name: drawn[name] for name in (*names, "ltr_enabled") if name in drawn}


def _draw_function(rng):
    fields = {name: rng.choice(values) for name, values in CAPABILITIES.items()}
    return fields | {"class": rng.choice(CLASSES), "flr": True, "bars": rng.choices(SIZES[:-1], k=rng.randint(1, 3))}


def _draw_traits(rng, mode, function_count):
    traits = Traits(total_vfs_without_ari=rng.choice((0, 0, 0, 7)), is_resized=rng.random() < 0.2)
    if mode is Mode.OWN:  # the others are traits of a kernel
        return traits
    return traits._replace(
        unassigned=rng.choice(UNASSIGNED_KINDS) if rng.random() < 0.5 else "",
        is_forgotten=rng.random() < 0.7,
        address_offset=rng.choice((0, 0, 0x90_0000_0000, 0x5_4000_0000)),
        removed=rng.choice((0, rng.randrange(function_count))),
        unbind_s=rng.choice((0.0,) * 9 + (90.0,)),
    )


def _change(rng, image):
    function = rng.choice(image)
    bars = function["bars"] = [*function["bars"]]
    match rng.choice(("resize", "resize", "add_bar", "drop_bar", "capability", "add", "drop", "drop", "too_large")):
        case "resize":
            bars[rng.randrange(len(bars))] = rng.choice(SIZES)
        case "add_bar" if len(bars) < MAX_BARS:
            bars.append(rng.choice(SIZES[:-1]))
        case "drop_bar" if len(bars) > 1:
            bars.pop()
        case "capability":
            name = rng.choice(sorted(CAPABILITIES))
            function[name] = next(value for value in CAPABILITIES[name] if value != function[name])
        case "add":
            image.append(_draw_function(rng))
        case "drop" if len(image) > 1:
            image.pop()
        case "too_large":
            image[0]["bars"] = [TOO_LARGE]

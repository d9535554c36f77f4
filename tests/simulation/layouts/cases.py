"""Draw a card, its next image, and the operation that activates that image."""

import random
from typing import NamedTuple

from holdfast.shared.protocol.fabric import Mode
from tests.simulation.escalation.rig import MODES, POWERED, Seat
from tests.topologies import card, port

SLOTS = ({}, {"slot": {"number": 3}}, {"slot": POWERED}, {"slot": {"number": 3, "out_of_band_presence": True}})
OPERATIONS = ("unbind", "unbind", "restore", "rescan", "rescan_and_reset", "keep", "reset", "reset_in_hold")
SIZES = (0x2000, 0x4000, 0x10000, 0x40000)
TOO_LARGE = 0x400_0000
CAPABILITIES = {"aer": (True, False), "acs": (False, True), "ltr": (False, True), "msi_x": (0, 8)}


class Case(NamedTuple):
    mode: Mode
    old: list[dict]  # the fields of each function
    new: list[dict]
    operation: str = "unbind"
    slot: dict = SLOTS[2]
    victim: str = ""  # the service that is killed ...
    kill_at: int = 0  # ... at this failpoint or config write after the change

    def make_seat(self, image):
        functions = (card(f"0000:03:00.{number}", "igb", **fields) for number, fields in enumerate(image))
        neighbour = port(4, dpc=True, slot={"number": 4}) + card(4)
        return Seat(port(3, dpc=True, **self.slot) + "".join(functions) + neighbour)


def generate_case(seed):
    rng = random.Random(seed)  # noqa: S311
    old = [_draw_function(rng) for _ in range(rng.choice((1, 1, 2, 3)))]
    new = [dict(function) for function in old]
    for _ in range(rng.choice((0, 1, 1, 1, 2, 3))):
        _change(rng, new)
    operation = rng.choice(OPERATIONS)
    # Otherwise nothing distinguishes a missing function from a hung one, or gives a reset a reason to scan the bus.
    if len(old) != len(new) and min(len(old), len(new)) > 1 and (len(new) < len(old) or operation == "reset"):
        new[0]["flr"] = not old[0]["flr"]
    is_comparable = (
        len(old) == len(new) and TOO_LARGE not in new[0]["bars"] and MODES[seed % len(MODES)] is not Mode.OWN
    )
    if operation in {"restore", "rescan", "rescan_and_reset"} and not is_comparable:  # these tools need a kernel
        operation = "unbind"
    if operation == "reset" and is_comparable and len(old) == 1 and seed % 2:
        operation = "kernel_reset"
    victim = rng.choice(("", "", "fabric", "coordinator"))
    return Case(MODES[seed % len(MODES)], old, new, operation, rng.choice(SLOTS), victim, rng.randrange(1, 90))


def _draw_function(rng):
    fields = {name: rng.choice(values) for name, values in CAPABILITIES.items()}
    return fields | {"class": 0x120000, "flr": True, "bars": rng.choices(SIZES[:-1], k=rng.randint(1, 3))}


def _change(rng, image):
    function = rng.choice(image)
    bars = function["bars"] = [*function["bars"]]
    match rng.choice(("resize", "resize", "add_bar", "drop_bar", "capability", "add", "drop", "too_large")):
        case "resize":
            bars[rng.randrange(len(bars))] = rng.choice(SIZES)
        case "add_bar":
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

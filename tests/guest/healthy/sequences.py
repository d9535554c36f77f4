"""The steps that a seed stands for. No I/O."""

import random
from typing import NamedTuple

from tests.guest.storage.bed import DATA, PLAIN, SWITCH, SWITCHED

BAYS = {"plain": PLAIN, "data": DATA, "switched": SWITCHED, "switch": SWITCH}
ERRORS = ("edr", "ghes")
_KINDS = (*ERRORS, "edr", "edr", "controller reset", "function reset", "busy")


class Event(NamedTuple):
    bay: str
    kind: str
    firmware: str  # an action of link_ports that precedes it, if any
    training_ms: int
    ready_ms: int
    callback_ms: int


class Step(NamedTuple):
    """Events in different bays, which overlap or queue, and what happens to the services meanwhile."""

    events: tuple[Event, ...]
    is_in_band: bool
    timeout_ms: int
    frozen: str  # a service, if any
    frozen_s: int
    restarts: bool


def generate(seed):
    rng = random.Random(seed)  # noqa: S311 - no secret
    return [_generate_step(rng) for _ in range(rng.randint(2, 4))]


def _generate_step(rng):
    bays = rng.sample(("plain", "data", rng.choice(("switched", "switch"))), rng.choice((1, 2, 2, 3)))
    events = tuple(_generate_event(rng, bay) for bay in bays)
    # Without pins, a drive that stays contained for 4 s is removed, because it could have been swapped.
    is_brief = sum(event.callback_ms + event.training_ms + event.ready_ms + 500 for event in events) < 3500
    return Step(
        events,
        is_in_band=rng.random() < 0.6 and is_brief,
        timeout_ms=rng.choice((0, 0, 65)),
        frozen=rng.choice(("", "", "", "fabric", "hotplug")),
        frozen_s=rng.choice((3, 7, 14)),
        restarts=rng.random() < 0.12,
    )


def _generate_event(rng, bay):
    return Event(
        bay,
        kind="edr" if bay == "switch" else rng.choice(_KINDS),
        firmware=rng.choice(("", "swap", "stage")),
        training_ms=rng.choice((0, 300, 700)),  # on QEMU's ports, the kernel itself gives up after a second
        ready_ms=rng.choice((0, 0, 700, 2500)),
        callback_ms=rng.choice((0, 0, 1000, 7000)),
    )

"""The slots of the test, and the sequences of events that a seed stands for. No I/O."""

import random
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec


class Slot(NamedTuple):
    """A root port. `features` are those of LinkPorts; without `in_band` or `pins` it has undeclared presence pins."""

    number: int
    card: str
    features: tuple[str, ...] = ()
    has_switch: bool = False  # between the slot and the card

    @property
    def port(self) -> str:
        return f"0000:00:{7 + self.number:02x}.0"

    def __str__(self) -> str:
        return f"slot {self.number} ({', '.join((self.card, *self.features, *['switch'] * self.has_switch))})"


SLOTS: Final = (
    Slot(1, "nvme"),
    Slot(2, "nvme", ("power", "button", "pins")),
    Slot(3, "nic", ("power",)),
    Slot(4, "nic", ("in_band",)),
    Slot(5, "vfio", ("pins",)),
    Slot(6, "nvme", ("power", "pins")),
    Slot(
        7, "slow", ("pins",)
    ),  # its driver's error_detected takes 0.5 s; the kernel adds and removes no device meanwhile
    Slot(8, "nvme", ("in_band",), has_switch=True),
)


class Kind(StrEnum):
    PULL = "pull"
    YANK = "yank"  # a pull whose Surprise Down triggers DPC
    SEAT = "seat"
    SWAP = "swap"  # seat another card
    DROP = "drop"  # the link goes down for `length_s`, unannounced
    DPC = "dpc"
    FATAL = "fatal"  # an error that AER recovers
    # One press if the slot is off. Otherwise two: `length_s` apart if that cancels the first, or else off and on again.
    BUTTON = "button"
    RESET = "reset"  # through sysfs
    HOLD = "hold"  # a tool drops the link for `length_s`; in mode protect it runs under a hold
    RESTART = "restart"  # of the services; the following events do not wait for it


class Event(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    kind: Kind
    after_s: float = 0.0  # the previous event
    length_s: float = 0.0

    def __str__(self) -> str:
        return f"+{self.after_s:g} s {self.kind}" + (f" {self.length_s:g} s" if self.length_s else "")


class Sequence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The events in one slot. This is also the format of a file that can be replayed."""

    seed: int
    slot_number: int
    lockdown: bool
    events: tuple[Event, ...]

    def __post_init__(self) -> None:
        if not 1 <= self.slot_number <= len(SLOTS):
            raise ValueError(f"slot_number must be 1 to {len(SLOTS)}")

    @property
    def slot(self) -> Slot:
        return SLOTS[self.slot_number - 1]

    @property
    def has_unannounced_link_loss(self) -> bool:
        """Whether Linux alone is bound to remove the card."""
        return any(event.kind in {Kind.PULL, Kind.YANK, Kind.DROP, Kind.HOLD} for event in self.events)

    def without(self, index: int) -> "Sequence":
        """Return the sequence without one event. The others keep their distances."""
        events = list(self.events)
        removed = events.pop(index)
        if 0 < index < len(events):
            events[index] = msgspec.structs.replace(events[index], after_s=events[index].after_s + removed.after_s)
        return msgspec.structs.replace(self, events=tuple(events))

    def __str__(self) -> str:
        return f"seed {self.seed}, {self.slot}{', lockdown' * self.lockdown}: {', '.join(map(str, self.events))}"


_WEIGHTS_WITH_CARD: Final = {
    Kind.PULL: 6, Kind.YANK: 1, Kind.DROP: 5, Kind.DPC: 4, Kind.FATAL: 2, Kind.BUTTON: 4, Kind.RESET: 2, Kind.HOLD: 2,
    Kind.RESTART: 1,
}  # fmt: skip
_WEIGHTS_WITHOUT_CARD: Final = {Kind.SEAT: 12, Kind.SWAP: 4, Kind.BUTTON: 1, Kind.RESTART: 1}
_LONGEST_S: Final = 4.0
_LOCKDOWN_SHARE: Final = 0.2
_ENDS_EMPTY_SHARE: Final = 0.25  # of the sequences whose last event leaves the slot empty


def generate(seed: int) -> Sequence:
    """Return the sequence of a seed. Consecutive seeds use different slots, so that they can run at once."""
    generator = random.Random(seed)  # noqa: S311 - no secret
    slot, has_card, events = SLOTS[seed % len(SLOTS)], True, list[Event]()

    def draw_seconds() -> float:
        return round(_LONGEST_S * generator.random() ** 2.5, 2)  # half of them are below 0.7 s

    count = generator.randint(1, 5)
    while len(events) < count or not (has_card or generator.random() < _ENDS_EMPTY_SHARE):
        weights = _WEIGHTS_WITH_CARD if has_card else _WEIGHTS_WITHOUT_CARD
        kinds = [kind for kind in weights if kind is not Kind.BUTTON or "button" in slot.features]
        (kind,) = generator.choices(kinds, [weights[kind] for kind in kinds])
        length_s = max(draw_seconds(), 0.01) if kind in {Kind.DROP, Kind.BUTTON, Kind.HOLD} else 0.0
        events.append(Event(kind, draw_seconds() if events else 0.0, length_s))
        has_card = kind in {Kind.SEAT, Kind.SWAP} or (has_card and kind not in {Kind.PULL, Kind.YANK})
    return Sequence(seed, slot.number, generator.random() < _LOCKDOWN_SHARE, tuple(events))

"""What happened to a host, in the words that all ways of coordinating have in common. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

import msgspec

from shared.pcie import Address

QUEUE: Final = "queue"


class Happened(StrEnum):
    """One kind of event."""

    TRIGGERED = "triggered"  # an error that only a reset of the link can end
    RECOVERING = "recovering"  # recovery has begun with the port
    RECOVERED = "recovered"  # its devices work again
    REMOVED = "removed"  # a function was taken out of the registry
    RESETTING = "resetting"  # the link is taken down on purpose, or what holds it down is about to be released
    RESET = "reset"  # ... and the domain is through with it
    BUSY = "busy"  # hotplug has begun with a slot ...
    IDLE = "idle"  # ... and lets go of it


class StoryEvent(msgspec.Struct, frozen=True):
    """One event at a port or function; `at` in seconds.

    `owner`: who resets, for one that resets twice overlaps nobody; and of a busy hotplug QUEUE, if all others wait for it.
    """

    at: float
    kind: Happened
    where: Address
    owner: str = ""


class Truth(msgspec.Struct, frozen=True, kw_only=True):
    """What was really done to the cards, and what is left at the end."""

    changes: Mapping[Address, int]  # function -> how often its card was pulled, or another put in its place
    wrong: frozenset[Address]  # functions that are registered and not there, or there and not registered
    masked: int  # slots whose enables are not as they were found
    above: Mapping[Address, frozenset[Address]]  # function -> all bridges above it


class Score(msgspec.Struct, frozen=True, kw_only=True):
    """What one way of coordinating made of one world, or of many."""

    worlds: int = 1
    lost: int = 0  # functions that were removed although nobody touched their cards
    # Functions of cards that were changed, and not removed once for each change, or not there at the end.
    missed: int = 0
    masked: int = 0  # masks left behind
    overlapping: int = 0  # resets of one subtree at the same time
    locked_out: tuple[float, ...] = ()  # seconds that hotplug was busy between each error and its recovery's beginning
    recovered: tuple[float, ...] = ()  # seconds from each error until its devices worked again
    unrecovered: int = 0  # errors whose recovery never ended

    def __add__(self, other: Score) -> Score:
        return Score(**{name: getattr(self, name) + getattr(other, name) for name in self.__struct_fields__})


def score(story: Iterable[StoryEvent], truth: Truth) -> Score:
    """Judge one world."""
    story = sorted(story, key=lambda event: event.at)
    removed = Counter(event.where for event in story if event.kind is Happened.REMOVED)
    lost = sum(not truth.changes.get(function) for function in removed)
    missed = sum(not 1 <= removed[slot] <= times or slot in truth.wrong for slot, times in truth.changes.items())
    waits = [_until(story, event, truth) for event in story if event.kind is Happened.TRIGGERED]
    return Score(
        lost=lost,
        missed=missed,
        masked=truth.masked,
        overlapping=_overlapping(story, truth),
        locked_out=tuple(begun for begun, _ in waits if begun is not None),
        recovered=tuple(ended for _, ended in waits if ended is not None),
        unrecovered=sum(ended is None for _, ended in waits),
    )


def _covers(port: Address, other: Address, truth: Truth) -> bool:
    return port == other or port in truth.above.get(other, ())


def _until(story: list[StoryEvent], error: StoryEvent, truth: Truth) -> tuple[float | None, float | None]:
    """Return how long after an error its recovery began and ended; None: never."""
    times = {
        kind: next(
            (
                event.at - error.at
                for event in story
                if event.kind is kind and event.at >= error.at and _covers(event.where, error.where, truth)
            ),
            None,
        )
        for kind in (Happened.RECOVERING, Happened.RECOVERED)
    }
    begun = times[Happened.RECOVERING]
    return None if begun is None else _busy(story, error, error.at + begun, truth), times[Happened.RECOVERED]


def _busy(story: list[StoryEvent], error: StoryEvent, end: float, truth: Truth) -> float:
    """Return for how long after an error hotplug was busy with what its recovery has to wait for."""
    begin = error.at
    busy, since, slots = 0.0, begin, set[Address]()
    for event in story:
        at = min(max(event.at, begin), end)
        in_the_way = (
            event.owner == QUEUE or _covers(event.where, error.where, truth) or _covers(error.where, event.where, truth)
        )
        if event.kind in {Happened.BUSY, Happened.IDLE} and in_the_way:
            busy += (at - since) * bool(slots)
            since = at
            (slots.add if event.kind is Happened.BUSY else slots.discard)(event.where)
    return busy + (end - since) * bool(slots)


def _overlapping(story: list[StoryEvent], truth: Truth) -> int:
    """Count resets that began while one above, below or at the same port was not through."""
    found = 0
    under_way: dict[str, Address] = {}
    for event in story:
        if event.kind is Happened.RESETTING and event.owner not in under_way:
            ports = under_way.values()
            found += any(_covers(port, event.where, truth) or _covers(event.where, port, truth) for port in ports)
            under_way[event.owner] = event.where
        elif event.kind is Happened.RESET:
            under_way.pop(event.owner, None)
    return found

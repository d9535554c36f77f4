"""What belongs together: a port and all below it, for as long as something goes on there; and what fails at one moment."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, TypeAlias

import msgspec

from shared.kernel_log import KernelLog, LogEvent, logged
from shared.pcie import Address
from shared.pcie.errors import Severity

from ._tree import LoggedTree

_PAUSE_S: Final = 90.0  # a recovery waits 60 s for a device, and says nothing meanwhile
_MOMENT_S: Final = 2.0  # in an excerpt, who fails at once may hang below one port that is not named
_MILD: Final = frozenset({Severity.CORRECTABLE, "corrected", "info"})

Place: TypeAlias = Address | str | None


class _Episode(msgspec.Struct, eq=False):
    """Events of one branch. `roots`: the root ports above them, None where one is not known."""

    mild: bool  # nothing but errors that were corrected
    last: float | None
    events: list[LogEvent]
    places: set[Place]
    roots: set[Address | None]

    def is_near(self, event: LogEvent, most_s: float) -> bool:
        return self.last is None or event.at is None or abs(event.at - self.last) <= most_s

    def may_share_a_root(self, other: _Episode) -> bool:
        return None in self.roots | other.roots or not self.roots.isdisjoint(other.roots)

    def absorb(self, other: _Episode) -> None:
        self.events += other.events
        self.places |= other.places
        self.roots |= other.roots
        self.mild &= other.mild


def episodes(log: KernelLog, tree: LoggedTree) -> Iterator[KernelLog]:
    """Yield the log in parts. Corrected errors go on for days, and belong to what comes of them."""
    branches = _Branches(tree)
    for event in log.events:
        if not isinstance(event, logged.Remark) or event.of_pcie:
            branches.take(event)
    for episode in branches.told:
        yield msgspec.structs.replace(log, events=tuple(sorted(episode.events, key=lambda event: event.line)))


class _Branches:
    """Takes events in their order."""

    def __init__(self, tree: LoggedTree) -> None:
        self.told: dict[_Episode, None] = {}
        self._tree = tree
        self._concerned: dict[Place, dict[_Episode, None]] = {}  # by each device, and by all ports above it
        self._last: _Episode | None = None

    def take(self, event: LogEvent) -> None:
        """Add it to the episode that it belongs to, or begin one."""
        mild, line_up = getattr(event, "severity", None) in _MILD, _line_up(self._tree.place_of(event), self._tree)
        new = _Episode(mild, event.at, [event], {line_up[0]}, {_root(line_up[-1], self._tree)})
        joined = dict.fromkeys(
            episode for episode in self._related(line_up) if episode.mild or mild or episode.is_near(event, _PAUSE_S)
        )
        if (last := self._last) is not None and last.mild is mild and last.may_share_a_root(new):
            joined |= {last: None} if last.is_near(event, _PAUSE_S if line_up[0] is None else _MOMENT_S) else {}
        first, *others = joined or [new]
        for other in others:  # a port speaks, and what was said of several devices below it belongs together
            first.absorb(other)
            del self.told[other]
            for known in self._concerned.values():
                if known.pop(other, 0) is None:
                    known[first] = None
        if first is not new:
            first.absorb(new)
        self._last, first.last = first, event.at
        self.told[first] = None
        for at in line_up:
            self._concerned.setdefault(at, {})[first] = None

    def _related(self, line_up: tuple[Place, ...]) -> Iterator[_Episode]:
        """Yield the episodes of a device, of what is below it, and of the ports above."""
        place, *above = line_up
        if place is not None:
            yield from self._concerned.get(place, ())
            yield from (episode for at in above for episode in self._concerned.get(at, ()) if at in episode.places)


def _line_up(place: Place, tree: LoggedTree) -> tuple[Place, ...]:
    """Return a card, and what it hangs below. The functions of a card share its fate."""
    if not isinstance(place, Address):
        return (place,)
    return tuple(Address(above.domain, above.bus, above.device, 0) for above in tree.line_up(place))


def _root(top: Place, tree: LoggedTree) -> Address | None:
    is_known = isinstance(top, Address) and not top.bus and any(top.shares_device(port) for port in tree.ports)
    return top if isinstance(top, Address) and is_known else None

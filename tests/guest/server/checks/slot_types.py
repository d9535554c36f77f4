"""Fixed sequences of the differential test: slots with a power controller, and a short link drop."""

from collections.abc import Iterator
from typing import Final

from tests.guest.differential.bed import DifferentialBed
from tests.guest.differential.player import Player
from tests.guest.differential.rule import Ending, find_differences
from tests.guest.differential.sequences import Event, Kind, Sequence
from tests.guest.server.layout import BAY_A0, BAY_A21, NIC

from .row import Row

_PULL: Final = Event(Kind.PULL)
_SEQUENCES: Final = {
    "power controller: NIC reseated after 0.3 s": Sequence(0, NIC.name, False, (_PULL, Event(Kind.SEAT, 0.3))),
    "power controller: mirror drive pulled": Sequence(0, BAY_A0.name, False, (_PULL,)),
    "mirror drive whose link drops for 0.1 s": Sequence(0, BAY_A21.name, False, (Event(Kind.DROP, length_s=0.1),)),
}


def check_slot_types(bed: DifferentialBed, runs: int = 1) -> Iterator[Row]:
    """Play each sequence both ways. A row shows the worst run in mode protect."""

    def play(sequence: Sequence, alone: list[Ending]) -> Ending:
        player = Player(bed, sequence.slot)
        player.prepare()
        ending = player.play(sequence, alone)
        player.prepare()
        return ending

    bed.set_mode(protect=False, lockdown=False)
    alone = {name: [play(sequence, []) for _ in range(runs)] for name, sequence in _SEQUENCES.items()}
    bed.set_mode(protect=True, lockdown=False)
    for name, sequence in _SEQUENCES.items():
        endings = [play(sequence, alone[name]) for _ in range(runs)]
        differences, worst = max((find_differences(alone[name], item), str(item)) for item in endings)
        yield Row(name, str(alone[name][0]), "; ".join((worst, *differences)), "no worse", met=not differences)

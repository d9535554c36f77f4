"""Runs the faults that hang a Linux host, with Holdfast and without it: python -m tests.guest.catalogue --kernel 7.3 --runs 3.

A hang costs the host. The next fault has another one then.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final, NamedTuple

from shared.protocol.fabric import Mode
from tests.conftest import NatsServer

from .faults import DEVICES, FAULTS, PARAMETERS, ROOT_PORTS, Fault, Wait, seat_all
from .guest import Guest, booted
from .holdfast import Holdfast, running
from .kernels import SUITES, Kernel
from .qemu import Refused

ALONE: Final = "kernel alone"
MODES: Final = {ALONE: None, **{mode.value: mode for mode in Mode}}
LONGEST_S: Final = (
    100.0  # the kernel waits 65 s for a dead card; what takes longer than this has hung whenever somebody waited
)
_TRIES: Final = 4  # hosts for one run
_WITHOUT_PCIEHP: Final = "for it in /sys/bus/pci_express/devices/*04; do [ -e $it/driver ] || echo ${it##*/}; done"


class Outcome(NamedTuple):
    """What became of a host."""

    seconds: float | None  # until it was itself again; None: it hangs
    answers: bool = True  # Holdfast
    undriven: str = ""  # slots that pciehp does not drive, where it should


class Hosts:
    """Hosts with Holdfast in one mode, or with the kernel alone: one that a fault leaves intact is used again."""

    def __init__(self, mode: Mode | None, kernel: Kernel, nats: NatsServer, directory: Path) -> None:
        self._mode, self._kernel, self._nats, self._directory = mode, kernel, nats, directory
        self._host: tuple[Guest, Holdfast | None] | None = None
        self._stack = ExitStack()

    def run(self, fault: Fault) -> Outcome:
        """Do a fault to one of them."""
        guest, holdfast, waits = self._begin(fault)
        seconds = _seconds(waits, fault.longest_s)
        is_off = guest.is_off()
        code, said = (0, "") if holdfast is None or is_off else holdfast.run("status")
        if code != 0:
            _say(f"holdfast status ended with {code}: {said}\n")
        undriven = guest.run(_WITHOUT_PCIEHP) if self._mode is Mode.GUARD and seconds is not None and not is_off else ""
        if seconds is None or is_off:
            self.close()
        return Outcome(seconds, code == 0, undriven)

    def _begin(self, fault: Fault) -> tuple[Guest, Holdfast | None, tuple[Wait, ...]]:
        """Do a fault to a host with all cards in their slots; return that host, and what must end."""
        for _ in range(_TRIES):
            try:
                guest, holdfast = self._host = self._host or self._boot()
                seat_all(guest)
                return guest, holdfast, tuple(fault.do(guest))
            except (AssertionError, OSError, Refused) as reason:  # left over from the fault before, or a busy machine
                _say(f"another host, as this one is not ready: {reason}\n")
                self.close()
        raise AssertionError(f"{fault.name} could not be tried")

    def close(self) -> None:
        """Switch off what still runs."""
        self._host = None
        self._stack.close()

    def _boot(self) -> tuple[Guest, Holdfast | None]:
        place = Path(tempfile.mkdtemp(dir=self._directory))
        guest = self._stack.enter_context(booted(self._kernel, place, DEVICES, PARAMETERS))
        if self._mode is None:
            return guest, None
        own = ROOT_PORTS if self._mode in {Mode.PROTECT, Mode.OWN} else ()
        return guest, self._stack.enter_context(running(guest, self._nats, self._mode, place.name, place, own))


def _seconds(waits: Sequence[Wait], longest_s: float) -> float | None:
    begun = time.monotonic()
    try:
        for wait in waits:
            wait(begun + longest_s - time.monotonic())
    except (AssertionError, subprocess.TimeoutExpired):
        return None
    return time.monotonic() - begun


def _told(outcomes: Sequence[Outcome]) -> str:
    """Return a cell of the table: how long it took at most, or how many runs hung."""
    times = [outcome.seconds for outcome in outcomes if outcome.seconds is not None]
    hung = len(outcomes) - len(times)
    return f"hangs {hung}/{len(outcomes)}" if hung else f"{max(times):.0f} s ({len(times)})"


def _say(words: str) -> None:
    sys.stdout.write(words)
    sys.stdout.flush()


def main() -> None:
    """Say what becomes of each host, and print the table in the end."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kernel", choices=SUITES, default="6.1")
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--fault", nargs="+", choices=[fault.name for fault in FAULTS], metavar="NAME")
    parser.add_argument("--mode", nargs="+", choices=MODES, default=list(MODES))
    wanted = parser.parse_args()
    kernel = Kernel(wanted.kernel)
    faults = [one for one in FAULTS if one.is_in(wanted.kernel) and one.name in (wanted.fault or [one.name])]
    outcomes: defaultdict[tuple[str, str], list[Outcome]] = defaultdict(list)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nats = NatsServer(directory)
        nats.start()
        stack.callback(nats.stop)
        for mode in wanted.mode:
            with closing(Hosts(MODES[mode], kernel, nats, directory)) as hosts:
                for fault in (fault for fault in faults for _ in range(wanted.runs)):
                    outcomes[fault.name, mode].append(outcome := hosts.run(fault))
                    _say(f"Linux {wanted.kernel}, {mode}, {fault.name}: {outcome}\n")
    _say(f"\n| Linux {wanted.kernel} | {' | '.join(wanted.mode)} |\n{'|---' * (len(wanted.mode) + 1)}|\n")
    for fault in faults:
        cells = (_told(outcomes[fault.name, mode]) for mode in wanted.mode)
        _say(f"| {fault.name}: {fault.what} | {' | '.join(cells)} |\n")


if __name__ == "__main__":
    main()

"""Show what happens to a mounted NVMe drive, a NIC that is up, and a card with a slow driver after an error.

Every combination of platform, mode, fault and pciehp wait runs in one guest. The exit code is 1 if `protect` lost a
card. Hotplug that does nothing at all would keep every card too, so also run tests.guest.recovery.removal.
"""

import argparse
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import product
from typing import NamedTuple

from .bed import RecoveryBed
from .command import LINUX, MODES, add_lockdown_option, argument_parser, command_bed, report, report_table, switch_mode
from .model import Card, Fault, Outcome, Platform

_DEFAULT_FAULTS = (Fault.DPC, Fault.FATAL, Fault.EDR, Fault.GHES)


class Row(NamedTuple):
    platform: Platform
    mode: str
    fault: Fault
    pciehp_waits: bool | None  # None: the setting has no effect

    def labels(self) -> list[str]:
        wait = {True: "4 s", False: "none", None: "n/a"}[self.pciehp_waits]
        return [self.platform, self.mode, self.fault, wait]


def _parse_options() -> argparse.Namespace:
    parser = argument_parser(__doc__)
    add_lockdown_option(parser)
    add = parser.add_argument
    add("--modes", nargs="+", choices=MODES, default=[LINUX, "protect"])
    add("--platforms", nargs="+", type=Platform, choices=list(Platform), default=[Platform.NATIVE])
    add(
        "--faults",
        nargs="+",
        type=Fault,
        choices=list(Fault),
        default=_DEFAULT_FAULTS,
        help="each runs on the platforms that have it",
    )
    add("--cards", nargs="+", type=Card, choices=list(Card), default=list(Card))
    add(
        "--pciehp-wait",
        choices=("0", "1", "both"),
        default="1",
        help="whether pciehp waits 4 s for DPC; `both` repeats only containments",
    )
    add("--in-band", action="store_true", help="presence detect follows the link")
    add("--runs", type=int, default=1, help="runs per cell")
    add("--protect-runs", type=int, help="runs per cell in mode protect (default: --runs)")
    add("--driver-delay", type=float, default=6.0, metavar="SECONDS")
    add("--quiet", type=float, default=2.0, metavar="SECONDS", help="how long a card must stay stable to count as kept")
    add("--one-by-one", action="store_true", help="fail one port at a time instead of all at once")
    return parser.parse_args()


def _rows(options: argparse.Namespace, platform: Platform, mode: str) -> Iterator[Row]:
    if mode == "own" and platform is Platform.FIRMWARE_FIRST:  # `own` needs native AER
        return
    waits = [False, True] if options.pciehp_wait == "both" else [options.pciehp_wait == "1"]
    for fault in options.faults:
        if fault in {Fault.DPC, Fault.EDR, Fault.UNRECOVERED}.intersection(platform.faults):
            yield from (Row(platform, mode, fault, wait) for wait in waits)
        elif fault in platform.faults:  # pciehp only waits while DPC is triggered
            yield Row(platform, mode, fault, None)


def _run(bed: RecoveryBed, row: Row, options: argparse.Namespace) -> dict[Card, Outcome]:
    started = time.monotonic()
    bed.configure(pciehp_waits=row.pciehp_waits)
    # In `own` the kernel does not log the end of a recovery, so allow for Holdfast's reaction time as well.
    quiet_s = options.quiet + (2 if row.mode == "own" else 0)
    outcomes: dict[Card, Outcome] = {}
    for cards in [[card] for card in options.cards] if options.one_by_one else [options.cards]:
        outcomes |= bed.run_fault(row.fault, *cards, quiet_s=quiet_s)
    cells = "; ".join(f"{card}: {outcome}" for card, outcome in outcomes.items())
    report(f"{' / '.join(row.labels())} [{time.monotonic() - started:.0f} s]  {cells}")
    return outcomes


def summarize(outcomes: Sequence[Outcome]) -> str:
    """Return the table cell for the runs of one card."""
    if all(outcome.intact for outcome in outcomes):
        return f"kept {len(outcomes)}/{len(outcomes)}, {max(item.stall_s or 0 for item in outcomes):.1f} s stall"
    counts = Counter(", ".join([outcome.verdict, *outcome.damage]) for outcome in outcomes)
    return "; ".join(f"**{result}** {count}/{len(outcomes)}" for result, count in counts.items())


def main() -> None:
    options = _parse_options()
    results: dict[Row, list[dict[Card, Outcome]]] = {}
    try:
        with command_bed(options.kernel, options.platforms[0], lockdown=options.lockdown) as bed:
            bed.configure(in_band=options.in_band, driver_delay_s=options.driver_delay)
            if options.modes != [LINUX]:
                bed.prepare_holdfast()
            for platform, mode in product(options.platforms, options.modes):
                if not (rows := list(_rows(options, platform, mode))):
                    continue
                if platform is not bed.platform:
                    bed.stop_holdfast()
                    bed.set_platform(platform)
                switch_mode(bed, mode)
                runs = options.protect_runs if mode == "protect" and options.protect_runs else options.runs
                for row in rows:
                    results[row] = [_run(bed, row, options) for _ in range(runs)]
    finally:  # the finished rows are useful even if the guest hangs
        report_table(
            [f"Linux {options.kernel}", "mode", "fault", "pciehp wait", *options.cards],
            [
                [*row.labels(), *(summarize([run[card] for run in runs]) for card in options.cards)]
                for row, runs in results.items()
            ],
        )
    protected = [runs for row, runs in results.items() if row.mode == "protect" and row.fault is not Fault.UNRECOVERED]
    sys.exit(0 if all(outcome.intact for runs in protected for run in runs for outcome in run.values()) else 1)


if __name__ == "__main__":
    main()

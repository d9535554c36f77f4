"""Measure how long a card that was pulled while in use stays in sysfs, with pciehp and with Holdfast in the same guest.

The guest's kernel takes both timestamps. After each pull the card is seated again and must get a driver and work.
The exit code is 1 if a card is not removed or does not come back.
"""

import statistics
import time
from typing import Final, NamedTuple

from tests.guest.links import Action

from .bed import RecoveryBed
from .command import LINUX, MODES, add_lockdown_option, argument_parser, command_bed, report, report_table, switch_mode
from .model import Card, Platform

# No command is sent to the guest for this long after a pull. It would take the emulated processors from the removal.
UNDISTURBED_S: Final = 1.0


class Case(NamedTuple):
    card: Card
    action: Action
    during_recovery: bool = False  # DPC is triggered one second before the pull


CASES: Final = {
    "pull": Case(Card.NVME, "pull"),
    "yank": Case(Card.NVME, "yank"),
    "nic-pull": Case(Card.NIC, "pull"),
    "nic-yank": Case(Card.NIC, "yank"),
    "dpc-pull": Case(Card.SLOW, "pull", during_recovery=True),
}


def measure(bed: RecoveryBed, case: Case) -> tuple[float, float]:
    """Pull a card and seat it again; return the seconds until its removal, and from seating until it has a driver."""
    port = case.card.port
    command = bed.links.command(case.action, port)
    if case.during_recovery:
        containment: Action = "edr" if bed.platform is Platform.FIRMWARE_FIRST else "dpc"
        command = f"{bed.links.command(containment, port)} && sleep 1 && {command}"
    bed.restore()
    with bed.in_use(case.card, timeout_s=60, quiet_s=60):  # ends as soon as the card is removed
        bed.guest.run(command)
        time.sleep(UNDISTURBED_S)
    removal_s = bed.guest.eventually(lambda: bed.links.removal_s(port), f"the removal of {case.card.function}")
    bed.wait_for_recoveries()
    seated = time.monotonic()
    bed.links.act("seat", port)
    assert bed.wait_for_drivers(case.card, timeout_s=60), f"{case.card.function} did not come back"
    return_s = time.monotonic() - seated
    with bed.in_use(case.card, quiet_s=0.5) as outcomes:
        pass
    assert outcomes[case.card].intact, f"{case.card.function} came back but is {outcomes[case.card]}"
    return removal_s, return_s


def main() -> None:
    parser = argument_parser(__doc__)
    add_lockdown_option(parser)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=[LINUX, "protect"])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=["pull", "yank", "dpc-pull"])
    parser.add_argument("--platform", type=Platform, choices=list(Platform), default=Platform.NATIVE)
    parser.add_argument("--pciehp-wait", type=int, choices=(0, 1), default=1, help="whether pciehp waits 4 s for DPC")
    parser.add_argument("--in-band", action="store_true", help="presence detect follows the link")
    parser.add_argument("--driver-delay", type=float, default=6.0, metavar="SECONDS")
    parser.add_argument("--runs", type=int, default=9)
    options = parser.parse_args()
    times: dict[tuple[str, str], list[float]] = {}
    with command_bed(options.kernel, options.platform, lockdown=options.lockdown) as bed:
        bed.configure(
            pciehp_waits=bool(options.pciehp_wait), in_band=options.in_band, driver_delay_s=options.driver_delay
        )
        for mode in options.modes:
            switch_mode(bed, mode)
            for name in options.cases:
                for _ in range(options.runs):
                    removal_s, return_s = measure(bed, CASES[name])
                    times.setdefault((name, mode), []).append(removal_s)
                    report(f"{mode} / {name}: removed after {removal_s:.3f} s, back {return_s:.1f} s after seating")

    def cell(name: str, mode: str) -> str:
        runs = times[name, mode]
        median = statistics.median(runs)
        text = f"{median:.2f} s ({min(runs):.2f} to {max(runs):.2f})"
        if mode == LINUX or LINUX not in options.modes:
            return text
        return f"{text}, {median - statistics.median(times[name, LINUX]):+.2f} s"

    header = [f"Linux {options.kernel}, median of {options.runs}", *options.modes]
    report_table(header, [[name, *(cell(name, mode) for mode in options.modes)] for name in options.cases])


if __name__ == "__main__":
    main()

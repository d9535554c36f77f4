"""Show the same firmware-first recovery on a real kernel twice: with Linux alone, then with Holdfast."""

import sys
from typing import Final

from .command import LINUX, MODES, argument_parser, command_bed, report, switch_mode
from .model import Card, Platform

_CARDS: Final = {Card.NVME: "mounted NVMe drive", Card.SLOW: "card with a 6 s driver"}


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--mode", choices=MODES[1:], default="protect")
    parser.add_argument("--native", action="store_true", help="native DPC, for which pciehp does not wait")
    options = parser.parse_args()
    if options.mode == "own" and not options.native:
        parser.error("mode own needs --native")
    platform = Platform.NATIVE if options.native else Platform.FIRMWARE_FIRST
    with command_bed(options.kernel, platform) as bed:
        bed.prepare_holdfast()
        bed.configure(pciehp_waits=not options.native)
        bed.protects_drives = options.native
        report("DPC is triggered on two ports while their cards are in use. The cards stay in their slots.")
        if options.native:
            report("The kernel owns AER and DPC. pciehp does not wait for DPC, as in Debian's kernels.")
            report("So Holdfast gets the override `drive`, without which the drive would stay with pciehp.")
        else:
            report("The firmware owns AER and DPC, as on most servers, and notifies the kernel through EDR.")
            report("pciehp waits up to 4 s for the recovery, as in kernels with CONFIG_PCIE_EDR.")
        for mode in (LINUX, options.mode):
            report("\nLinux alone" if mode == LINUX else f"\nWith Holdfast in mode {mode} (starting it takes a while)")
            switch_mode(bed, mode)
            outcomes = bed.run_fault(platform.containment, *_CARDS)
            for card, outcome in outcomes.items():
                report(f"  {_CARDS[card]:24}{outcome}")
            report(f"  {'its driver callbacks':24}{', '.join(outcomes[Card.SLOW].callbacks) or 'none'}")
    sys.exit(0 if all(outcome.intact for outcome in outcomes.values()) else 1)


if __name__ == "__main__":
    main()

"""Show the same DPC event on a real kernel twice: with Linux alone, then with Holdfast."""

import sys
from typing import Final

from .command import LINUX, MODES, argument_parser, command_bed, report, switch_mode
from .model import Card, Fault

_CARDS: Final = {Card.NVME: "mounted NVMe drive", Card.SLOW: "card with a 6 s driver"}


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--mode", choices=MODES[1:], default="protect")
    parser.add_argument("--pciehp-wait", type=int, choices=(0, 1), default=0, help="whether pciehp waits 4 s for DPC")
    options = parser.parse_args()
    with command_bed(options.kernel) as bed:
        bed.prepare_holdfast()
        bed.configure(pciehp_waits=bool(options.pciehp_wait))
        report("DPC is triggered on two ports while their cards are in use. The cards stay in their slots.")
        if options.pciehp_wait:
            report("pciehp waits up to 4 s for DPC, as in kernels with CONFIG_PCIE_EDR.")
        else:
            report("pciehp does not wait for DPC, as in Debian's kernels. With CONFIG_PCIE_EDR it waits up to 4 s,")
            report("which is enough for the drive but not for the slow driver.")
        for mode in (LINUX, options.mode):
            report("\nLinux alone" if mode == LINUX else f"\nWith Holdfast in mode {mode} (starting it takes a while)")
            switch_mode(bed, mode)
            outcomes = bed.run_fault(Fault.DPC, *_CARDS)
            for card, outcome in outcomes.items():
                report(f"  {_CARDS[card]:24}{outcome}")
            report(f"  {'its driver callbacks':24}{', '.join(outcomes[Card.SLOW].callbacks) or 'none'}")
    sys.exit(0 if all(outcome.intact for outcome in outcomes.values()) else 1)


if __name__ == "__main__":
    main()

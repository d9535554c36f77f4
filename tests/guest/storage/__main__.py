"""Fail members of the root mirror, first with Linux alone and then in mode protect, and compare the stalls of writes.

The exit code is 1 after a hang or a lost write, or if a median in mode protect is more than 2 s above that of Linux.
"""

import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Final

from tests.guest.kernels import Kernel
from tests.guest.packages import UnavailableError
from tests.guest.recovery.command import add_lockdown_option, argument_parser, report, report_table

from .bed import HBA, PLAIN, boot_storage_bed, build_image
from .faults import FAULTS, fail_member

_MARGIN_S: Final = 2.0
_MEMORY: Final = ("dropped", "swapped")


def _measure(bed, name, memory, runs):
    stalls = []
    for _ in range(runs):
        result = fail_member(bed, name, memory)
        report(f"{name}, {memory}: {result}")
        stalls.append(result["stall_s"])
    return median(stalls)


def compare(bed, faults, memories, runs):
    """Print the table, and return whether every target is met."""
    alone = {name: _measure(bed, name, "dropped", runs) for name in faults}  # there are no services to swap out
    bed.protect()
    protected = {name: [_measure(bed, name, memory, runs) for memory in memories] for name in faults}
    report_table(
        [f"Linux {bed.kernel.version}, median of {runs}", "Linux alone", *(f"`protect`, {name}" for name in memories)],
        [[name, *(f"{seconds:.1f} s" for seconds in (alone[name], *protected[name]))] for name in faults],
    )
    return all(max(protected[name]) <= max(alone[name], FAULTS[name].worst_alone_s) + _MARGIN_S for name in faults)


def main():
    parser = argument_parser(__doc__)
    add_lockdown_option(parser)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--memory", nargs="+", choices=_MEMORY, default=_MEMORY)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--cgroup-v1", action="store_true")
    parser.add_argument("--image", type=Path, help="the root.img of an earlier run, in place of the checkout's package")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="holdfast-guest-"))
    report(f"Booting Linux {options.kernel} in QEMU; logs are in {directory}")
    parameters = "systemd.unified_cgroup_hierarchy=0" if options.cgroup_v1 else ""
    try:
        image = options.image or build_image(directory)
        with boot_storage_bed(Kernel(options.kernel), directory, image, parameters=parameters) as bed:
            if options.lockdown:
                bed.guest.lock_down()
                options.faults = [name for name in options.faults if FAULTS[name].bay in {PLAIN, HBA}]
            sys.exit(not compare(bed, options.faults, options.memory, options.runs))
    except UnavailableError as missing:
        sys.exit(str(missing))


if __name__ == "__main__":
    main()

"""Run random events on the test server with Linux alone and in mode protect.

Then reset and swap a mounted drive (`drive_data`). The exit code is 1 if protect ends worse.
A sequence that does is shrunk, and saved beside the logs. Give such files as arguments to replay them.
"""

import argparse
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import msgspec

from tests.guest.kernels import Kernel
from tests.guest.packages import UnavailableError
from tests.guest.recovery.command import argument_parser, report

from .campaign import Campaign
from .drive_data import compare_drive_data
from .sequences import Sequence, generate


def _read_sequence(name: str) -> Sequence:
    try:
        return msgspec.json.decode(Path(name).read_bytes(), type=Sequence)
    except OSError as error:
        raise argparse.ArgumentTypeError(f"cannot read {name}: {error.strerror}") from error
    except msgspec.DecodeError as error:
        raise argparse.ArgumentTypeError(f"{name} is not a saved sequence: {error}") from error


def _parse_options() -> argparse.Namespace:
    parser = argument_parser(__doc__)
    parser.add_argument("files", nargs="*", type=_read_sequence, metavar="FILE", help="replay it instead of seeds")
    parser.add_argument("--first-seed", type=int, default=0, help="(default: %(default)s)")
    parser.add_argument("--seeds", type=int, default=40, help="how many (default: %(default)s)")
    parser.add_argument("--at-once", type=int, default=2, help="slots in mode protect (default: %(default)s)")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED", help="run these seeds instead of a range")
    parser.add_argument("--native", action="store_true", help="native DPC and AER in place of EDR and GHES")
    parser.add_argument("--no-shrink", action="store_true", help="save the sequences as they are")
    parser.add_argument("--drive-seeds", type=int, default=1, help="runs of the mounted drive (default: %(default)s)")
    options = parser.parse_args()
    if options.at_once < 1 or min(options.seeds, options.drive_seeds) < 0:
        parser.error("--at-once must be at least 1, and a number of seeds at least 0")
    return options


def main() -> None:
    options = _parse_options()
    seeds = options.only or range(options.first_seed, options.first_seed + options.seeds)
    sequences = options.files or list(map(generate, seeds))
    directory = Path(tempfile.mkdtemp(prefix="holdfast-guest-"))
    report(f"Linux {options.kernel} in QEMU; logs are in {directory}")
    try:
        campaign = Campaign(
            Kernel(options.kernel), directory, options.at_once, report, firmware_first=not options.native
        )
        with closing(campaign):
            found = campaign.compare(sequences)
            for sequence, differences in campaign.unrepeated.items():
                report(f"worse once, beside other slots: {sequence}: {'; '.join(differences)}")
            for sequence, differences in found.items():
                report(f"WORSE: {sequence}: {'; '.join(differences)}")
            for sequence in found:
                shortest = sequence if options.no_shrink else campaign.shrink(sequence)
                (file := directory / f"seed-{sequence.seed}.json").write_bytes(msgspec.json.encode(shortest))
                report(f"saved {file}: {shortest}")
        harmful = []
        for seed in range(options.drive_seeds) if not (options.files or options.only) else ():
            harmful += compare_drive_data(Kernel(options.kernel), directory, options.first_seed + seed, report)
    except UnavailableError as missing:
        sys.exit(str(missing))
    report(f"{len(found)} of {len(sequences)} sequences ended worse in mode protect than with Linux alone")
    for case in harmful:
        report(f"WORSE: {case} harms data that Linux alone keeps")
    sys.exit(bool(found or harmful))


if __name__ == "__main__":
    main()

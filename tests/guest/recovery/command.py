"""Options and output that the commands of this package share."""

import argparse
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.guest.kernels import SUITES, Kernel
from tests.guest.packages import UnavailableError

from .bed import RecoveryBed, boot_recovery_bed
from .model import Platform

LINUX: Final = "linux"  # in place of a mode: Holdfast does not run
MODES: Final = (LINUX, "guard", "protect", "own")


def argument_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the option --kernel."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kernel", choices=SUITES, default=os.environ.get("GUEST_KERNEL", "6.1"))
    return parser


def add_lockdown_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--lockdown", action="store_true", help="run under lockdown=integrity, as with Secure Boot")


@contextmanager
def command_bed(version: str, platform: Platform = Platform.NATIVE, *, lockdown: bool = False) -> Iterator[RecoveryBed]:
    """Boot a bed whose logs outlast the command; exit with a message if this machine cannot run one."""
    directory = Path(tempfile.mkdtemp(prefix="holdfast-guest-"))
    report(f"Booting Linux {version} in QEMU; logs are in {directory}")
    try:
        with boot_recovery_bed(Kernel(version), directory, platform) as bed:
            if lockdown:
                bed.guest.lock_down()
            yield bed
    except UnavailableError as missing:
        sys.exit(str(missing))


def switch_mode(bed: RecoveryBed, mode: str) -> None:
    """Run Holdfast in one of MODES, on cards that work."""
    bed.stop_holdfast()
    bed.restore()
    if mode != LINUX:
        bed.start_holdfast(mode)


def report(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def report_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a Markdown table."""
    report("")
    for row in (header, ["---"] * len(header), *rows):
        report(f"| {' | '.join(row)} |")

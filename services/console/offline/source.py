"""The offline sources of a command: config space from `--lspci` or `--sysfs`, and this host's kernel log."""

import contextlib
import re
import shutil
import subprocess
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Annotated, Final

from holdfast.shared.base.errors import UsageError
from holdfast.shared.files.limits import MAX_DUMP_BYTES, LimitError
from holdfast.shared.health_rules.image import DumpError, HostDump
from holdfast.shared.pcie import Address
from holdfast.shared.terminal.output import read_input_file
from holdfast.shared.terminal.parameters import Option
from holdfast.shared.text.printable import escape_undecodable

from .lspci import parse_lspci_file
from .sysfs import read_sysfs_tree

LspciOption = Annotated[
    Path | None,
    Option(
        "--lspci",
        readable=False,
        metavar="FILE",
        help="Read the output of `lspci -vvv` or `lspci -xxxx` (- for stdin). Does not need NATS.",
    ),
]
SysfsOption = Annotated[
    Path | None,
    Option("--sysfs", metavar="DIR", help="Read /sys/bus/pci/devices or a copy of it. Does not need NATS."),
]


def read_offline_source(
    lspci: Path | None, sysfs: Path | None, *, low_impact: bool = False, leased: Collection[Address] = ()
) -> tuple[str, HostDump] | None:
    """Return the name and content of the selected source, or None if neither option is set. Raises Failure.

    For `low_impact` and `leased`, see `read_sysfs_tree`.
    """
    if lspci is not None and sysfs is not None:
        raise UsageError("--lspci and --sysfs are mutually exclusive")
    try:
        if lspci is not None:
            source, content = read_input_file(lspci, MAX_DUMP_BYTES)
            return source, parse_lspci_file(content)
        if sysfs is not None:
            source = escape_undecodable(str(sysfs))
            return source, read_sysfs_tree(sysfs, low_impact=low_impact, leased=leased)
    except (DumpError, LimitError) as error:
        raise UsageError(f"{source}: {error}") from error
    return None


# --- The kernel's log ---

_THIS_BOOT: Final = "this boot"
_JOURNALCTL_COMMANDS: Final = (
    (_THIS_BOOT, ("journalctl", "-k", "-b", "0")),
    ("the last boot", ("journalctl", "-k", "-b", "-1")),
)
_DMESG: Final = ("dmesg",)
_DMESG_COMMANDS: Final = ((_THIS_BOOT, _DMESG),)
_BOOT_JOURNAL: Final = ("journalctl", "-k", "-b", "0", "-q", "-o", "short-monotonic", "-n", "50000")
FIRST_KERNEL_MESSAGE: Final = b"Linux version "
_LAST_TIMESTAMP_REGEX: Final = re.compile(rb".*^\[ *(\d+\.\d+)\]", re.DOTALL | re.MULTILINE)
_LOG_TIMEOUT_S: Final = 3.0


def read_ring_buffer() -> bytes:
    """Return the kernel's ring buffer. Raises Failure."""
    return _run_log_command(_DMESG)


def read_boot_log(ring_buffer: bytes) -> bytes | None:
    """Return the ring buffer, or this boot's journal if that has lost its beginning. None: neither has it."""
    if FIRST_KERNEL_MESSAGE in ring_buffer:
        return ring_buffer
    with contextlib.suppress(UsageError):
        journal = _run_log_command(_BOOT_JOURNAL)
        # journald may have stopped, or may not store kernel messages.
        newest = ring_buffer.rstrip().rpartition(b"\n")[2].partition(b"] ")[2]
        if journal.strip() and newest in journal:
            return journal
    return None


def is_behind(boot_log: bytes, ring_buffer: bytes) -> bool:
    """Return whether the journal lacks the newest lines, which their text does not show if the kernel repeats it."""
    return _read_last_timestamp(boot_log) < _read_last_timestamp(ring_buffer)


def _read_last_timestamp(log: bytes) -> float:
    found = _LAST_TIMESTAMP_REGEX.match(log)
    return float(found[1]) if found else 0.0


def _run_log_command(command: tuple[str, ...]) -> bytes:
    try:
        process = subprocess.run(command, capture_output=True, check=False, timeout=_LOG_TIMEOUT_S)  # noqa: S603 - fixed command
    except OSError as error:
        raise UsageError(f"cannot run {command[0]}, {error.strerror}") from error
    except subprocess.TimeoutExpired as error:
        raise UsageError(f"{command[0]} took more than {_LOG_TIMEOUT_S:g} s") from error
    if process.returncode != 0:
        reason = process.stderr.decode(errors="replace").strip().rpartition(": ")[2]
        raise UsageError(f"{command[0]} failed, {reason or f'exit code {process.returncode}'}")
    return process.stdout


def read_host_logs() -> Iterator[tuple[str, bytes]]:
    """Yield the kernel log of this boot, and that of the previous one if the journal has it. Raises Failure."""
    for name, command in _JOURNALCTL_COMMANDS if shutil.which("journalctl") else _DMESG_COMMANDS:
        try:
            process = subprocess.run(command, capture_output=True, check=False)  # noqa: S603 - fixed command
        except OSError as error:
            raise UsageError(f"{command[0]}: {error.strerror}; pass a kernel log file instead") from error
        if process.returncode == 0 and process.stdout.strip():
            yield name, process.stdout
        elif name == _THIS_BOOT:
            why = process.stderr.decode(errors="replace").strip() or "no output"
            raise UsageError(f"`{' '.join(command)}`: {why}; run as root, or pass a kernel log file")

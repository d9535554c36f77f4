"""Kernel logs for tests: those that ship with `holdfast`, and further ones from public bug reports."""

import io
from pathlib import Path
from typing import Final

from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.kernel_log import KernelLog, read_logs

DATA: Final = DATA_DIRECTORY
DMESG: Final = Path(__file__).parent / "dmesg"


def load(path: Path) -> KernelLog:
    """Read a log file as the commands do."""
    return read_log(path.read_bytes(), str(path))


def read_log(content: bytes, name: str) -> KernelLog:
    """Read the content of a file that holds one log."""
    return next(read_logs(io.BytesIO(content), name))

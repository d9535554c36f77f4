"""Notice a daemon that opens a held card anew for each write. No scan of its open files would catch that."""

import contextlib
import ctypes
import os
import struct
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from .card_users import may_lead_to_card
from .processes import PROC, ProcessInfo

# From the manual page of inotify.
_IN_CLOSE_WRITE: Final = 0x08
_IN_OPEN: Final = 0x20
_IN_Q_OVERFLOW: Final = 0x4000
_IN_ISDIR: Final = 0x4000_0000
_EVENT: Final = struct.Struct("=iIII")
_READ_CHUNK_BYTES: Final = 65536
# In /dev and in sysfs. They can have thousands of entries, and no tool reaches a card through them.
_SKIPPED_DIRECTORIES: Final = frozenset({"hugepages", "mqueue", "pts", "shm", "mq", "msi_irqs", "power", "queues"})
_RESCAN_INTERVAL_S: Final = 1.0
_libc: Final = ctypes.CDLL(None)


class CardOpenWatch:
    """Watches the files that may lead to a card below `ports`. `sysfs` is /sys except in tests.

    inotify does not name the process. An open therefore counts only if one of the tool's processes has run meanwhile.
    """

    def __init__(self, ports: Collection[str], sysfs: Path = Path("/sys")) -> None:
        self._ports = ports
        self._devices = sysfs / "bus/pci/devices"
        self._inotify: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)  # -1 at the user's limit
        self._directory_by_watch: dict[int, Path] = {}
        self._switches: set[tuple[str, str]] = set()
        self._had_run = False
        self._rescan_at = 0.0
        self._add_watches()

    def may_have_opened_card(self, processes: Collection[ProcessInfo]) -> bool:
        """Return whether one of these processes, or a child of theirs, may have opened a card since the last call."""
        is_opened = self._inotify < 0 or any([*self._read_opens()])
        previous, self._switches = self._switches, {item for process in processes for item in _read_switches(process)}
        # An open just after the last reading of the events belongs to the switches that were read then.
        had_run, self._had_run = self._had_run, self._switches != previous
        if self._had_run and time.monotonic() >= self._rescan_at:
            self._add_watches()  # a reset or a driver's reload creates new directories
        return is_opened and (had_run or self._had_run)

    def close(self) -> None:
        """End the watch."""
        if self._inotify >= 0:
            os.close(self._inotify)

    def _add_watches(self) -> None:
        """Watch a node for any open, because an ioctl needs no write access. Monitoring reads the other files."""
        self._rescan_at = time.monotonic() + _RESCAN_INTERVAL_S
        attributes = _list_functions_below(self._devices, self._ports)
        for events, directories in ((_IN_OPEN, _list_directories(Path("/dev"))), (_IN_CLOSE_WRITE, attributes)):
            for directory in directories:
                if (watch := _libc.inotify_add_watch(self._inotify, bytes(directory), events)) >= 0:
                    self._directory_by_watch[watch] = directory

    def _read_opens(self) -> Iterator[bool]:
        """Yield for each event whether it may concern a card."""
        try:
            data = os.read(self._inotify, _READ_CHUNK_BYTES)
        except BlockingIOError:
            return
        offset = 0
        while offset < len(data):
            watch, events, _, length = _EVENT.unpack_from(data, offset)
            offset += _EVENT.size + length
            name = os.fsdecode(data[offset - length : offset].rstrip(b"\0"))
            if events & _IN_OPEN and not events & _IN_ISDIR:
                node = self._directory_by_watch[watch] / name
                with contextlib.suppress(OSError):
                    # Other programs open loop, md and IPMI nodes all the time, and would prolong the hold for ever.
                    yield may_lead_to_card(str(node), node, self._ports, counts_untied=name.startswith("nvidia"))
            else:
                yield bool(events & (_IN_CLOSE_WRITE | _IN_Q_OVERFLOW))


def _list_directories(top: Path) -> Iterator[Path]:
    for directory, subdirectories, _ in os.walk(top):
        subdirectories[:] = (name for name in subdirectories if name not in _SKIPPED_DIRECTORIES)
        yield Path(directory)


def _list_functions_below(devices: Path, ports: Collection[str]) -> Iterator[Path]:
    """Yield the directories of the held functions, and those of their drivers' devices, such as net/eth0."""
    for port in ports:
        yield from _list_directories(Path(os.path.realpath(devices / port)))


def _read_switches(process: ProcessInfo) -> Iterator[tuple[str, str]]:
    """Yield each thread with its counts of context switches, which change whenever it has run."""
    with contextlib.suppress(OSError):  # it has exited
        for thread in (PROC / str(process.pid) / "task").iterdir():
            lines = (thread / "status").read_text(errors="replace").splitlines()
            yield thread.name, " ".join(line for line in lines if "ctxt_switches" in line)
        # A thread with a processor of its own may never be switched.
        yield str(process.pid), (PROC / str(process.pid) / "stat").read_text(errors="replace")

"""Runs in the guest, locked in memory: cause one fault while the root file system is written, and print the result.

The argument is a JSON object with the arguments of `probe`. The exit code is 1 if the system hangs.
"""

import contextlib
import ctypes
import fcntl
import json
import mmap
import os
import signal
import struct
import sys
import threading
import time
from pathlib import Path

_SYSTEM = Path("/proc/1/root")
_HANG_S = 100.0  # longer than the timeouts of nvme
_BLOCK_BYTES, _BLOCK_COUNT = 4096, 4096
_DM_DEV_SUSPEND, _DM_SUSPEND_WITHOUT_FREEZE = 0xC138FD06, 0x402  # linux/dm-ioctl.h


def read(file):
    try:
        return Path(file).read_text()
    except OSError:
        return ""


def read_inode(function):
    with contextlib.suppress(OSError):
        return Path("/sys/bus/pci/devices", function).stat().st_ino


def read_megabytes(processes, field):
    lines = (line for process in processes for line in read(process / "status").splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith(field)) >> 10


def count_major_faults(processes):
    return sum(int(read(process / "stat").split()[11]) for process in processes)


def push_into_swap(group):
    if (group / "memory.force_empty").exists():  # cgroup v1
        # The write continues for as long as the service faults pages in again.
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        with contextlib.suppress(KeyboardInterrupt), (group / "memory.force_empty").open("wb", buffering=0) as file:
            signal.setitimer(signal.ITIMER_REAL, 0.7)
            file.write(b"1")
            signal.pause()
    elif (group / "memory.reclaim").exists():  # since Linux 5.19
        with contextlib.suppress(BlockingIOError):  # less was reclaimed
            (group / "memory.reclaim").write_text(read(group / "memory.current"))
    else:
        (group / "memory.high").write_text("0")
        (group / "memory.high").write_text("max")


def set_root_suspended(is_suspended):
    flags = _DM_SUSPEND_WITHOUT_FREEZE * is_suspended
    with Path("/dev/mapper/control").open("rb") as control:
        fcntl.ioctl(control, _DM_DEV_SUSPEND, struct.pack("10IQ264s", 4, 0, 0, 312, 0, 0, 0, flags, 0, 0, 0, b"root"))


class Writer(threading.Thread):
    """Writes different blocks past the page cache."""

    def __init__(self, file="data"):
        super().__init__(daemon=True)
        self._file, self._buffer = os.open(_SYSTEM / file, os.O_RDWR | os.O_DIRECT), mmap.mmap(-1, _BLOCK_BYTES)
        self._stamps, self._errors, self._is_done = {}, 0, False
        self.pause_s = 0.03
        self.stall_s, self.last_started_at = 0.0, 0.0  # of the writes that have returned

    def run(self):
        while not self._is_done:
            offset, started_at = len(self._stamps) % _BLOCK_COUNT * _BLOCK_BYTES, time.monotonic()
            self._buffer[:8] = self._stamps[offset] = struct.pack("d", started_at)
            try:
                os.pwritev(self._file, [self._buffer], offset)
            except OSError:
                self._errors += 1
            self.stall_s, self.last_started_at = max(self.stall_s, time.monotonic() - started_at), started_at
            time.sleep(self.pause_s)

    def count_lost_writes(self):
        self._is_done = True
        self.join()
        for offset, stamp in self._stamps.items():
            os.preadv(self._file, [self._buffer], offset)
            self._errors += self._buffer[:8] != stamp
        return self._errors


def wait_until(is_done):
    deadline = time.monotonic() + _HANG_S
    while not is_done():
        if time.monotonic() > deadline:
            for task in (task for task in Path("/proc").glob("[0-9]*/task/*") if ") D " in read(task / "stat")):
                frames = (line.split()[1].partition("+")[0] for line in read(task / "stack").splitlines())
                print(read(task / "comm").strip(), "hangs in", *frames, flush=True)  # noqa: T201
            os._exit(1)
        time.sleep(0.1)


def probe(port, function, lines, memory, min_s=1.0, awaits_removal=True, suspended_s=None):
    """`lines` go to the module link_ports. `memory` is `warm`, `dropped` or `swapped`.

    `suspended_s`: suspend the root device this long before the fault, and until the result is known.
    """
    files = (
        file
        for top in ("", "systemd/", "memory/")
        for file in _SYSTEM.glob(f"sys/fs/cgroup/{top}system.slice/holdfast*/cgroup.procs")
    )
    processes = {Path("/proc", pid): file.parent for file in files for pid in read(file).split()}
    watchdogs = [process for process in processes if "watchdog" in read(process / "comm")]
    writer, device = Writer(), read_inode(function)
    os.sync()
    for group in {*processes.values()} if memory == "swapped" else ():
        push_into_swap(group)
    if memory != "warm":
        Path("/proc/sys/vm/drop_caches").write_text("3")
    writer.start()
    time.sleep(3 if memory == "swapped" else 0.5)
    if suspended_s is not None:
        set_root_suspended(True)
        time.sleep(suspended_s)
    result = {
        "was_protected": not any(Path("/sys/bus/pci_express/drivers/pciehp").glob(f"{port}:*")),
        "swapped_mb": read_megabytes(processes, "VmSwap"),
        "locked_mb": read_megabytes(processes, "VmLck"),
        "watchdog_faults": -count_major_faults(watchdogs),
    }
    control = os.open("/sys/module/link_ports/parameters/control", os.O_WRONLY)
    writer.pause_s = 0.0  # so that the card loses a command, however fast it is removed
    time.sleep(0.05)
    for line in lines:
        os.write(control, line.encode())
    time.sleep(0.05)
    writer.pause_s = 0.03
    time.sleep(min_s)
    wait_until(lambda: not awaits_removal or read_inode(function) != device)
    if suspended_s is not None:
        set_root_suspended(False)
    now = time.monotonic()
    wait_until(lambda: writer.last_started_at > now)
    result["watchdog_faults"] += count_major_faults(watchdogs)
    lost_writes, is_kept = writer.count_lost_writes(), read_inode(function) == device
    return result | {"stall_s": round(writer.stall_s, 2), "lost_writes": lost_writes, "is_kept": is_kept}


if __name__ == "__main__":
    threading.stack_size(256 << 10)
    ctypes.CDLL(None).mlockall(3)
    json.dump(probe(**json.loads(sys.argv[1])), sys.stdout)

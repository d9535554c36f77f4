"""A second watchdog, for a container of its own. The first one dies with the container of its fabric.

It waits until both are gone while a slot lacks pciehp, and then runs as the watchdog, also for the next fabric. It
exits when no slot needs it, and its container is restarted. The rules of `watchdog` apply to it too.

Usage: python -m holdfast.services.fabric.linux.protect.standby RUN_DIR [ROOT]
"""

import contextlib
import os
import sys
import time
from pathlib import Path
from syslog import LOG_WARNING

from holdfast.shared.handover.disks import clean_up_removals
from holdfast.shared.handover.slot import SysfsSlot, read_attribute

from .diskless import PinnedRoot, lock_memory, pin_directory
from .orders import (
    ORDERS_FILE_NAME,
    PROCESS_NAME,
    STATUS_FILE_NAME,
    OrdersFile,
    forget_hand_overs,
    is_watchdog_running,
)
from .watch import POLL_INTERVAL_S
from .watchdog import Watchdog, report_status


def main(run_dir: str, root: str = "/") -> None:
    """Run the process."""
    directory = Path(run_dir).absolute()
    host = Path(root).absolute()
    Path("/proc/self/comm").write_text(PROCESS_NAME)
    os.set_blocking(sys.stderr.fileno(), False)
    pinned_root = PinnedRoot(host)
    processes = pin_directory(Path("/proc"))
    directory = pin_directory(directory)
    watchdog = Watchdog(directory / ORDERS_FILE_NAME, pinned_root, _log)
    orders = OrdersFile(directory / ORDERS_FILE_NAME)
    if lock_failure := lock_memory():
        _log(LOG_WARNING, f"cannot lock its memory ({lock_failure}); give this container IPC_LOCK")
    while not _has_abandoned_slot(orders, pinned_root) or _has_watchdog(directory, processes):
        time.sleep(POLL_INTERVAL_S)
    _log(LOG_WARNING, "the fabric and its watchdog have stopped; taking over")
    clean_up_removals(pinned_root, directory)
    forget_hand_overs(directory)
    report_status(directory, lock_failure)
    watchdog.run()


def _has_abandoned_slot(file: OrdersFile, root: PinnedRoot) -> bool:
    file.refresh()
    orders = file.orders
    return orders.is_fabric_late(time.monotonic()) and any(SysfsSlot(root, port).lacks_pciehp for port in orders.slots)


def _has_watchdog(run_dir: Path, processes: Path) -> bool:
    pid = read_attribute(run_dir / STATUS_FILE_NAME).partition(" ")[0]
    return bool(pid) and is_watchdog_running(processes / pid / "stat")


def _log(_priority: int, message: str) -> None:
    """Log a line, or drop it: the container's log may be waiting for the disk that has failed."""
    with contextlib.suppress(OSError):
        os.write(sys.stderr.fileno(), f"{message}\n".encode())


if __name__ == "__main__":
    main(*sys.argv[1:])

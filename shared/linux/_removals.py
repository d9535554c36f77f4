"""Detect pciehp removals and what blocks them, from the stacks of its interrupt threads (proc(5)).

No register shows this. pciehp takes the kernel's global lock for adding and removing PCI devices, unbinds the drivers,
and then switches the slot off (linux drivers/pci/hotplug/pciehp_pci.c, pciehp_unconfigure_device).

A thread is named after its interrupt, not its port, and ports that use INTx may share an interrupt. Each bind of pciehp
creates a link in sysfs and then a thread, so on a shared line the nth oldest link belongs to the nth oldest thread. Two
concurrent binds can defeat that, so a caller must not write to a device on this evidence alone: see `shares_interrupt`.
"""

import re
from enum import StrEnum
from pathlib import Path
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.procfs.proc_stat import parse_proc_stat

from ._sysfs import (
    HostUnreadableError,
    PciSysfs,
    has_hotplug_service,
    list_directory,
    parse_address_or_none,
    raise_if_local_error,
    read_text,
)

# With forced threading (threadirqs, PREEMPT_RT) irq/N-pciehp runs only the hard handler, and irq/N-s-pciehp the
# removals.
_IRQ_THREAD_PATTERN: Final = re.compile(r"irq/(?P<interrupt>\d+)-(?P<secondary>s-)?(?P<handler>.+)")
_PCIEHP_THREAD_NAME: Final = "pciehp"  # before Linux 5.17, thread names are cut to 15 characters
_PCIEHP_DRIVER_DIR: Final = "sys/bus/pci_express/drivers/pciehp"
_STACK_FRAME_PATTERN: Final = re.compile(r"^\[<[0-9a-f]+>\] (\w+)", re.MULTILINE)
_REMOVAL_KERNEL_FUNCTION: Final = "pciehp_unconfigure_device"
_FUNCTION_UNDER_LOCK: Final = "pci_stop_and_remove_bus_device"


class _AmbiguousPortError(HostUnreadableError):
    """A removal is running on a shared interrupt, and its port cannot be determined."""


class RemovalBlocker(StrEnum):
    """The resource for which a removal is waiting."""

    DRIVER = "driver"  # a driver below the slot; meanwhile no device on the host can be added or removed
    RESCAN_REMOVE_LOCK = "lock"  # the global lock, held by another removal or by a rescan


class RemovalInspector:
    """Inspects the pciehp threads of one host."""

    def __init__(self, files: PciSysfs) -> None:
        self._files = files
        self._thread_directories_by_irq: dict[str, list[Path]] = {}  # of the threads that run removals
        self._other_pids: set[str] = set()  # known not to be pciehp threads

    def find_blocker(self, port: Address) -> RemovalBlocker | None:
        """Return what blocks a removal at this slot, or None if none is running. Raises HostUnreadableError."""
        if line := self._intx_line(port):
            return self._find_blocker_on_intx_line(port, line)
        interrupts = list_directory(self._files.function_directory(port) / "msi_irqs")
        threads = (thread for interrupt in interrupts for thread in self._threads_of_interrupt(interrupt, expected=1))
        return next(filter(None, map(_blocker_from_stack, threads)), None)

    def shares_interrupt(self, port: Address) -> bool:
        """Return whether pciehp drives another port on the same INTx line, so `find_blocker` only infers."""
        line = self._intx_line(port)
        return line is not None and bool(set(self._ports_on_intx_line(line)) - {port})

    def is_being_removed(self, port: Address) -> bool:
        """Return whether the port itself, or a bridge above it, is being removed."""
        device_dir = self._files.function_directory(port).resolve()
        while (function := parse_address_or_none(device_dir.name)) is not None and device_dir.exists():
            # A write to `remove` deletes that file first, and only then waits for the lock.
            if not (device_dir / "remove").exists() or (function != port and self._may_be_removing(function)):
                return True
            device_dir = device_dir.parent
        return False

    def _may_be_removing(self, port: Address) -> bool:
        # Only a slot can have a pciehp thread. A search for one lists all processes, and a removal waits for that.
        if not has_hotplug_service(self._files, port):
            return False
        try:
            return self.find_blocker(port) is not None
        except _AmbiguousPortError:
            return True

    def _intx_line(self, port: Address) -> str | None:
        """Return the port's INTx interrupt; None if it uses MSI or has no interrupt."""
        device_dir = self._files.function_directory(port)
        line = None if list_directory(device_dir / "msi_irqs") else read_text(device_dir / "irq")
        return None if line in {"", "0"} else line

    def _ports_on_intx_line(self, line: str) -> list[Address]:
        """Return the ports that pciehp drives on an INTx line, in the order in which it was bound to them."""
        services = self._files.root / _PCIEHP_DRIVER_DIR
        bound: dict[Address, int] = {}
        for name in list_directory(services):
            port = parse_address_or_none(name.rpartition(":")[0])
            if port is not None and self._intx_line(port) == line:
                try:
                    bound[port] = (services / name).lstat().st_ino  # sysfs allocates inode numbers in ascending order
                except OSError as error:
                    raise_if_local_error(error, services / name)
        return sorted(bound, key=bound.__getitem__)

    def _find_blocker_on_intx_line(self, port: Address, line: str) -> RemovalBlocker | None:
        ports = self._ports_on_intx_line(line)
        removals = {
            thread: _blocker_from_stack(thread) for thread in self._threads_of_interrupt(line, expected=len(ports))
        }
        if not any(removals.values()):
            return None
        if len(removals) != len(ports):  # pciehp is being bound or unbound
            raise _AmbiguousPortError(f"interrupt {line} has {len(removals)} pciehp threads for {len(ports)} ports")
        return removals[sorted(removals, key=_creation_order_key)[ports.index(port)]] if port in ports else None

    def _threads_of_interrupt(self, interrupt: str, *, expected: int) -> list[Path]:
        """Return an interrupt's removal threads, scanning /proc again if fewer than `expected` are known."""
        known = self._thread_directories_by_irq.get(interrupt, [])
        stale = any(match is None or match["interrupt"] != interrupt for match in map(_match_thread_name, known))
        if stale or len(known) < expected:
            self._scan_threads(full_rescan=False)  # a new pciehp thread usually has a new PID
            if len(self._thread_directories_by_irq.get(interrupt, [])) < expected and self._is_pciehp_interrupt(
                interrupt
            ):
                self._scan_threads(full_rescan=True)
        return self._thread_directories_by_irq.get(interrupt, [])

    def _is_pciehp_interrupt(self, interrupt: str) -> bool:
        """Return whether pciehp owns the interrupt. After an unbind its thread may still be in a removal."""
        return (self._files.root / "proc/irq" / interrupt / "pciehp").exists()

    def _scan_threads(self, *, full_rescan: bool) -> None:
        """Scan the new processes for pciehp threads; or all with `full_rescan`, because PIDs are reused."""
        processes = self._files.root / "proc"
        names = {name for name in list_directory(processes) if name.isdecimal()}
        self._other_pids = set() if full_rescan else self._other_pids & names
        matches = {name: match for name in names - self._other_pids if (match := _match_thread_name(processes / name))}
        self._other_pids = names - matches.keys()
        forced = any(match["secondary"] for match in matches.values())  # applies to all interrupts or to none
        threads: dict[str, list[Path]] = {}
        for name, match in matches.items():
            if bool(match["secondary"]) is forced:
                threads.setdefault(match["interrupt"], []).append(processes / name)
        self._thread_directories_by_irq = threads


def _match_thread_name(thread: Path) -> re.Match[str] | None:
    """Parse the name of a pciehp thread; None for any other thread."""
    match = _IRQ_THREAD_PATTERN.fullmatch(read_text(thread / "comm") or "")
    return match if match is not None and _PCIEHP_THREAD_NAME.startswith(match["handler"]) else None


def _blocker_from_stack(thread: Path) -> RemovalBlocker | None:
    frames = _STACK_FRAME_PATTERN.findall(read_text(thread / "stack") or "")
    if _REMOVAL_KERNEL_FUNCTION not in frames:
        return None
    return RemovalBlocker.DRIVER if _FUNCTION_UNDER_LOCK in frames else RemovalBlocker.RESCAN_REMOVE_LOCK


def _creation_order_key(thread: Path) -> tuple[int, int]:
    """Return a sort key. Process ids wrap around, so they only order threads that started in the same clock tick."""
    stat = parse_proc_stat(read_text(thread / "stat"))
    if stat is None:
        raise _AmbiguousPortError(f"thread {thread.name} has exited")
    return stat.start_ticks, int(thread.name)

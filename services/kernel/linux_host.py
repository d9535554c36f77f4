"""`HostKernel` on Linux: sysfs, procfs, uevents and the kernel log."""

# ruff: noqa: D102 - the protocol documents the methods

import asyncio
import itertools
import time
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from datetime import UTC, datetime
from functools import partial
from typing import Final

import structlog

from holdfast.shared.files.atomic_file import replace_file
from holdfast.shared.files.file_format import read_stored
from holdfast.shared.handover.disks import read_removal_reason
from holdfast.shared.handover.slot import SysfsSlot
from holdfast.shared.health_rules.cards import Card, Evidence
from holdfast.shared.health_rules.device_states import FunctionReading
from holdfast.shared.health_rules.findings import AuditFinding
from holdfast.shared.linux import (
    BlockingCallRunner,
    InventoryFile,
    PciSysfs,
    RemovalBlocker,
    RemovalInspector,
    Uevent,
    describe_vfio_users,
    find_controller,
    is_booting,
    is_runtime_suspended,
    parse_address_or_none,
    read_card_functions,
    read_text,
    write_in_subprocess,
)
from holdfast.shared.pcie import Address
from holdfast.shared.procfs.kernel_threads import KernelThreads
from holdfast.shared.runtime import Settings

from .drivers import SysfsDriverBinder
from .interface import KernelStream
from .sources import LineStream, TraceStream, UeventStream, explain_kmsg_error

_CARDS_TIMEOUT_S: Final = 70.0  # a read waits for a reset, and the kernel waits up to 60 s for the device
_VFIO_NAME_PART: Final = "vfio"  # occurs in the name of every VFIO driver: vfio-pci, mlx5_vfio_pci

_log = structlog.get_logger()


class LinuxHost:
    """The kernel below `files.root`."""

    def __init__(self, settings: Settings, files: PciSysfs) -> None:
        self.drivers: Final = SysfsDriverBinder(settings.mode, settings.run_dir, settings.driver_s, files)
        self.boot_id: Final = read_text(files.root / "proc/sys/kernel/random/boot_id") or ""
        self._files = files
        self._run_dir = settings.run_dir
        self._threads = KernelThreads(files.root)
        self._removals = RemovalInspector(files)
        self._calls = BlockingCallRunner()
        self._inventory = InventoryFile(settings.ledger, files.root / "sys", self.boot_id)

    def uptime_s(self) -> float:
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)  # NTP does not adjust the log's clock either

    def open_log(self) -> KernelStream[str]:
        return LineStream(self._files.root / "dev/kmsg")

    def explain_log_error(self, error: OSError) -> str:
        return explain_kmsg_error(self._files.root, error)

    def open_uevents(self) -> KernelStream[Uevent]:
        return UeventStream()

    def open_trace(self) -> KernelStream[str]:
        return TraceStream(self._files.root)

    def find_recovery_port(self, function: Address) -> Address | None:
        bus = self._files.root / "sys/class/pci_bus" / str(function).rpartition(":")[0]  # outlasts the function
        if not bus.exists():
            return None
        names = reversed(bus.resolve().parts[:-2])
        bridges = list(itertools.takewhile(bool, map(parse_address_or_none, names)))
        # From the root down, bridges alternate between those that lead to a link and upstream ports.
        may_be_port = len(bridges) % 2 == 0
        if may_be_port and bridges and not self.has_function(function):
            return None
        is_port = may_be_port and self._is_bridge(function)
        return function if is_port or not bridges else bridges[0]

    def list_endpoints(self, top: Address | None = None) -> tuple[Address, ...]:
        files = self._files
        functions = filter(self._can_be_recovered, files.list_functions()) if top is None else files.list_subtree(top)
        return tuple(sorted(found for found in functions if self.has_function(found) and not self._is_bridge(found)))

    def _is_bridge(self, function: Address) -> bool:
        return (self._files.function_directory(function) / "pci_bus").exists()

    def _can_be_recovered(self, function: Address) -> bool:
        has_aer = (self._files.function_directory(function) / "aer_dev_fatal").exists()
        return has_aer or self._files.parent_bridge(function) is not None

    async def is_recovering(self) -> bool | None:
        try:
            return await asyncio.to_thread(self._threads.is_any_recovering)
        except OSError:
            return None

    def list_functions(self) -> tuple[Address, ...]:
        return self._files.list_functions()

    def find_slot_name(self, port: Address) -> str | None:
        entry = SysfsSlot(self._files.root, str(port)).find_entry()
        return None if entry is None else entry.name

    def has_pciehp(self, port: Address) -> bool:
        return SysfsSlot(self._files.root, str(port)).has_pciehp

    def has_function(self, function: Address) -> bool:
        return self._files.device_inode(function) is not None

    def has_watchdog_removed_card(self, port: Address) -> bool:
        return read_removal_reason(port, self._run_dir) is not None

    def driver_name(self, function: Address) -> str | None:
        return self._files.driver_name(function)

    def binding_id(self, function: Address) -> int:
        try:
            return (self._files.function_directory(function) / "driver").lstat().st_ino  # sysfs reuses no inode
        except FileNotFoundError:
            return 0

    def command_line(self) -> str:
        return read_text(self._files.root / "proc/cmdline") or ""

    def is_booting(self) -> bool:
        return is_booting(self._files.root / "proc/uptime")

    async def read_card_functions(self, busy: AbstractSet[Address]) -> tuple[FunctionReading, ...]:
        def read() -> tuple[FunctionReading, ...]:
            return read_card_functions(self._files.root / "sys/bus/pci/devices", busy, self._inventory.list_failed())

        return await self._calls.run("cards", read, timeout_s=_CARDS_TIMEOUT_S)

    async def update_inventory(
        self, functions: Sequence[FunctionReading], evidence: Evidence
    ) -> tuple[AuditFinding, ...]:
        update = partial(self._inventory.update, functions, evidence)
        return await self._calls.run("inventory", update, timeout_s=_CARDS_TIMEOUT_S)

    def list_cards(self) -> tuple[Card, ...]:
        return self._inventory.cards

    def load_state(self, name: str) -> bytes | None:
        try:
            return read_stored(self._run_dir / name, set_aside=True)
        except FileNotFoundError:
            return None

    def state_stored_at(self, name: str) -> datetime | None:
        try:
            return datetime.fromtimestamp((self._run_dir / name).stat().st_mtime, UTC)
        except OSError:
            return None

    def store_state(self, name: str, content: bytes) -> bool:
        file = self._run_dir / name
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(file, content)
        except OSError as error:  # this process still knows the state
            _log.error("cannot store the state for a restart", file=str(file), why=str(error))
            return False
        return True

    def find_controller(self, name: str, /) -> Address | None:
        return find_controller(self._files.root / "sys/bus/pci/devices", name)

    def is_suspended(self, function: Address) -> bool:
        return is_runtime_suspended(self._files.function_directory(function))

    def find_removal_blocker(self, port: Address) -> RemovalBlocker | None:
        return self._removals.find_blocker(port)

    def shares_interrupt(self, port: Address) -> bool:
        return self._removals.shares_interrupt(port)

    def find_vfio_drivers(self, port: Address) -> dict[Address, str]:
        drivers = {function: self._files.driver_name(function) or "" for function in self._files.list_subtree(port)}
        return {function: driver for function, driver in drivers.items() if _VFIO_NAME_PART in driver}

    async def describe_vfio_users(self, functions: Iterable[Address]) -> tuple[str, ...]:
        # /proc is scanned in a thread, so as not to delay driver calls.
        return await asyncio.to_thread(describe_vfio_users, self._files, functions)

    async def unbind_vfio_driver(self, function: Address, driver: str) -> None:
        await write_in_subprocess(self._files.root / "sys/bus/pci/drivers" / driver / "unbind", str(function))

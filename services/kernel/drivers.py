"""Bind, unbind and reset the drivers of a real host through sysfs.

Only the kernel can call a driver's error callbacks, so each callback is replaced by the nearest equivalent: a driver
that cannot be notified of a reset is unbound before it and rebound after it. Each unbind is recorded in a file first,
so that the next instance of this service can rebind the driver. A function that had no driver stays without one.

A driver may leave its virtual functions enabled when it is unbound, but they do not survive a reset. They are therefore
disabled before the reset and enabled again after it, each with its previous driver.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog

from holdfast.shared.files.atomic_file import replace_file
from holdfast.shared.files.file_format import read_stored
from holdfast.shared.handover.disks import is_storage_or_network, made_absent
from holdfast.shared.handover.execute import enumerate_again
from holdfast.shared.handover.slot import SysfsFunction, SysfsSlot, is_unconfigured
from holdfast.shared.health.device_state import DeviceFacts
from holdfast.shared.linux import (
    BlockingCallRunner,
    CallTimeoutError,
    PciSysfs,
    SysfsError,
    link_target_name,
    read_device_facts,
    read_text,
    read_vfio_access,
    restore_vfio_access,
    retry_while_unreadable,
    write_text,
)
from holdfast.shared.pcie import NO_DEVICE, Address, StaleDevice, check_incarnation
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import Mode, NodeAccess
from holdfast.shared.protocol.requests import DriverCall, DriverReply, DriverResult, DriverStep, Vote

from .call_locks import CallLocks
from .driver_actions import FENCED_ACTIONS, REBIND_STEPS, DriverAction, choose_driver_action, survives_reset
from .nvme import restart_controller, wait_until_resettable

_DRIVERS_DIR: Final = "sys/bus/pci/drivers"
_PROBE_FILE: Final = "sys/bus/pci/drivers_probe"
_UNBOUND_DRIVERS_FILE_NAME: Final = "drivers.json"  # in the run directory: function -> UnboundDriver
_PCIEPORT_DRIVER: Final = "pcieport"
_NUMVFS_FILE: Final = "sriov_numvfs"
_READ_TIMEOUT_S: Final = 1.5  # less than a requester waits for the reply
_NO_DRIVER_OVERRIDE: Final = frozenset({None, "", "(null)"})  # driver_override of a function that has none

_log = structlog.get_logger()


class UnboundDriver(msgspec.Struct, frozen=True, omit_defaults=True):
    """The driver that was unbound from a function, and the drivers of its virtual functions ("" for none).

    `device_inode`: the inode of the function's sysfs directory, which differs for another card in the same slot.
    `offline`: the function must be enumerated again before a driver is bound. A failed recovery has left the kernel's
    device marked as offline, or the fabric could not restore its config space.
    """

    driver: str
    vf_drivers: tuple[str, ...] = msgspec.field(default=(), name="virtual")
    device_inode: int = msgspec.field(default=0, name="device")
    offline: bool = False
    removing: bool = False  # set before the removal; until then, a new inode means another card
    bus_dir: str = msgspec.field(default="", name="bus")  # the sysfs directory of its bus, which survives the removal
    driver_override: str = msgspec.field(default="", name="override")  # saved because it does not survive the removal
    # Unbound only for a reset by the kernel, and not for a whole hold.
    only_for_reset: bool = msgspec.field(default=False, name="for_reset")
    ids: str = ""  # of an offline function. With others, the kernel chooses its driver.
    vf_overrides: tuple[str, ...] = ()  # the driver_override of each virtual function
    vfio_access: tuple[NodeAccess, ...] = ()
    vf_vfio_access: tuple[tuple[NodeAccess, ...], ...] = ()  # that of each virtual function


class SysfsDriverBinder:
    """Executes driver calls on one host. The unbound drivers are recorded in `run_dir` until the next boot."""

    def __init__(self, mode: Mode, run_dir: Path, timeout_s: float, files: PciSysfs | None = None) -> None:
        """Load the unbound drivers that an earlier process recorded.

        A call counts as failed after `timeout_s`, although the kernel continues with it.
        """
        self._mode = mode
        self._file = run_dir / _UNBOUND_DRIVERS_FILE_NAME
        self._timeout_s = timeout_s
        self._files = PciSysfs() if files is None else files
        self._calls = BlockingCallRunner()
        self._call_locks = CallLocks(run_dir)
        self._unbound = _load_unbound_drivers(self._file)
        self._unbinding: set[Address] = set()  # offline functions whose driver has yet to return
        self._file_lock = threading.Lock()
        self._link_lock_by_port: defaultdict[Address, threading.Lock] = defaultdict(threading.Lock)
        self._enumeration_lock_by_bus: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)

    @property
    def unbound_functions(self) -> tuple[Address, ...]:
        """The functions whose driver was unbound and has not been rebound."""
        return tuple(self._unbound)

    @property
    def stopped_functions(self) -> tuple[Address, ...]:
        """Those of them that had a driver, and that the kernel has not enumerated again since."""
        return tuple(
            function
            for function, record in self._unbound.items()
            if record.driver and record.device_inode == self._files.device_inode(function)
        )

    @property
    def busy_functions(self) -> tuple[Address, ...]:
        """The functions with a call that the kernel is still executing, also for an earlier process."""
        return tuple(sorted({*self.own_busy_functions, *filter(self._call_locks.is_held, self._unbound)}))

    @property
    def own_busy_functions(self) -> tuple[Address, ...]:
        """The functions with a call that keeps this process from exiting."""
        return tuple(key for key in self._calls.running_keys if isinstance(key, Address))

    async def handle_call(self, call: DriverCall) -> DriverReply:
        """Execute the equivalent of one callback. A driver that hangs or rejects its device votes DISCONNECT."""
        if self._mode is Mode.OBSERVE and call.step not in REBIND_STEPS:
            message = "observe mode is read-only; restart Holdfast with HOLDFAST_MODE=guard to bind, unbind or reset"
            return Refused(reason=Reason.POLICY, message=message)
        try:
            return await self._run_in_thread(call)
        except StaleDevice as stale:
            return Refused(reason=Reason.STALE_DEVICE, message=str(stale))
        except (CallTimeoutError, SysfsError, OSError) as error:
            _log.warning("driver", function=str(call.function), step=call.step, why=str(error))
            return DriverResult(vote=Vote.DISCONNECT, driver=self._files.driver_name(call.function))

    @retry_while_unreadable
    async def read_device(self, function: Address) -> DeviceFacts | None:
        """Return the kernel's state of a function; None while the kernel blocks its config space."""
        try:  # not in the function's own thread, where a driver may hang
            return await self._calls.run(
                (function,), partial(self._read_after_probe, function), timeout_s=_READ_TIMEOUT_S
            )
        except CallTimeoutError:
            return None

    def _read_after_probe(self, function: Address) -> DeviceFacts:
        """Wait for a probe that is running. Its driver is already linked, and Linux 4.14 to 6.x lock this file."""
        read_text(self._files.function_directory(function) / "driver_override")
        return self._read_facts(function)

    def _read_facts(self, function: Address) -> DeviceFacts:
        facts = read_device_facts(self._files.function_directory(function))
        return msgspec.structs.replace(facts, is_unconfigured=bool(facts.responds) and self._has_lost_bars(function))

    def _has_lost_bars(self, function: Address) -> bool:
        """Return whether a reset has cleared a function's BARs. Those of a virtual function always read zero."""
        directory = self._files.function_directory(function)
        return link_target_name(directory / "physfn") is None and is_unconfigured(SysfsFunction(directory))

    @retry_while_unreadable
    async def _run_in_thread(self, call: DriverCall) -> DriverResult:
        def execute() -> DriverResult:
            with self._call_locks.hold(call.function, self._timeout_s):
                return self._execute_call(call)

        return await self._calls.run(call.function, execute, timeout_s=self._timeout_s)

    def _execute_call(self, call: DriverCall) -> DriverResult:
        """Execute one call. Runs in the function's own thread, because sysfs blocks until the driver returns."""
        function = call.function
        driver = self._files.driver_name(function)
        action = choose_driver_action(call, driver, was_unbound=function in self._unbound)
        incarnation = call.incarnation if action in FENCED_ACTIONS else None
        with self._files.open_device(function, incarnation) as device:
            try:
                return self._perform_action(action, call, driver, device)
            finally:
                # `unbind` takes a name, so it is also checked afterwards. And a removal explains any failure.
                check_incarnation(function, incarnation, self._files.device_inode(function) or NO_DEVICE)

    def _perform_action(self, action: DriverAction, call: DriverCall, driver: str | None, device: Path) -> DriverResult:
        """`device` leads only to the kernel device that the call names."""
        function = call.function
        vote = Vote.NONE
        match action:
            case DriverAction.REBIND:
                is_same = call.incarnation in {None, self._files.device_inode(function)}
                was_reset = is_same and call.step is DriverStep.RESET_DONE and driver is None
                return self._restore_function(function, was_reset=was_reset)
            case DriverAction.RESET:
                return self._reset_function(function, driver, device)
            case DriverAction.ENUMERATE:
                self._enumerate_below(function)
                driver = None  # that of the port is of no interest
            case DriverAction.PROBE:
                write_text(self._files.root / _PROBE_FILE, str(function))
                had_driver = driver is not None
                driver = self._files.driver_name(function)
                vote = Vote.UNBOUND if driver and not had_driver else Vote.NONE
            case DriverAction.UNBIND_OFFLINE:
                with self._absent_if_allowed(call):
                    self._unbind_offline_function(function, driver)
            case DriverAction.UNBIND:
                with self._absent_if_allowed(call):
                    self._unbind_driver(function, str(driver))
                vote = Vote.UNBOUND if call.step is DriverStep.RESET_PREPARE else Vote.NONE
            case DriverAction.RESTART_CONTROLLER:
                restart_controller(self._files.function_directory(function), self._timeout_s, device)
                vote = Vote.RECOVERED
            case DriverAction.RESET_FOR_CALLBACKS if self._can_reset_while_bound(function, str(driver)):
                self._write_sysfs_reset(function, device)
                vote = Vote.RECOVERED
            case DriverAction.RESET_FOR_CALLBACKS | DriverAction.DECLINE:
                vote = Vote.NO_HANDLER
        return DriverResult(vote=vote, driver=driver)

    @contextmanager
    def _absent_if_allowed(self, call: DriverCall) -> Iterator[None]:
        """Make the driver of a disk or a NIC fail its commands at once during the block, as the watchdog does."""
        directory = self._files.function_directory(call.function)
        port = self._files.parent_bridge(call.function) if call.may_disable_link else None
        is_virtual = link_target_name(directory / "physfn") is not None  # its physical function's unbind removes it
        has_driver = self._files.driver_name(call.function) is not None
        if port is None or is_virtual or not has_driver or not is_storage_or_network(directory):
            yield
            return
        # The functions of an ARI device are unbound concurrently, and the first to finish would enable the link.
        with self._link_lock_by_port[port], made_absent(SysfsSlot(self._files.root, str(port)), [directory]):
            yield

    def _reset_function(self, function: Address, driver: str | None, device: Path) -> DriverResult:
        """Have the kernel reset a function, unbinding a driver that may not survive that. Idempotent."""
        deadline = time.monotonic() + self._timeout_s
        if driver is not None and not self._driver_survives_reset(function, driver):
            self._unbind_driver(function, driver, for_reset=True)
        # A function that is still unbound for a reset means that an earlier call crashed, and skips this branch.
        elif driver is not None or not self._unbound.get(function, UnboundDriver("")).only_for_reset:
            self._write_sysfs_reset(function, device)
            return DriverResult(vote=Vote.RECOVERED, driver=driver)
        try:
            if time.monotonic() > deadline:  # the failure has been reported, and the lease may have been closed
                raise SysfsError(f"{function} was not reset: its driver took too long to unbind")
            self._write_sysfs_reset(function, device)
        finally:
            rebound = self._rebind_driver(function, self._files.driver_name(function))
        return DriverResult(vote=Vote.UNBOUND, driver=rebound.driver)

    def _driver_survives_reset(self, function: Address, driver: str) -> bool:
        """Return whether the driver handles a reset. The kernel does not notify the drivers of virtual functions."""
        has_vf_drivers = any(map(self._files.driver_name, self._enabled_vfs(function)))
        return not has_vf_drivers and survives_reset(driver, self._read_facts(function))

    def _write_sysfs_reset(self, function: Address, device: Path) -> None:
        wait_until_resettable(self._files.function_directory(function), self._timeout_s / 2)
        if not write_text(device / "reset", "1"):
            raise SysfsError(f"the kernel has no reset method for {function}, or the device was removed")

    def _can_reset_while_bound(self, function: Address, driver: str) -> bool:
        has_reset_method = (self._files.function_directory(function) / "reset").exists()
        return has_reset_method and self._driver_survives_reset(function, driver)

    def _unbind_driver(self, function: Address, driver: str, *, for_reset: bool = False) -> None:
        vfs = self._enabled_vfs(function)
        record = self._describe_function(function, driver)
        self._store_unbound_record(function, msgspec.structs.replace(record, only_for_reset=for_reset))
        if vfs:
            write_text(self._files.function_directory(function) / _NUMVFS_FILE, "0")
        write_text(self._files.root / _DRIVERS_DIR / driver / "unbind", str(function))
        for address in vfs:  # its driver may have been unbound just before
            self._store_unbound_record(address, None)

    def _describe_function(self, function: Address, driver: str) -> UnboundDriver:
        """Return the record of a function that is about to lose its driver and its virtual functions."""
        vfs = self._enabled_vfs(function)
        return UnboundDriver(
            driver,
            tuple(map(self._current_or_unbound_driver, vfs)),
            self._files.function_directory(function).stat().st_ino,
            vf_overrides=tuple(map(self._read_override, vfs)),
            vfio_access=self._read_vfio_access(function),
            vf_vfio_access=tuple(map(self._read_vfio_access, vfs)),
        )

    def _read_vfio_access(self, function: Address) -> tuple[NodeAccess, ...]:
        """Return the access to a function's VFIO nodes, or to those that it had before its unbind."""
        if "vfio" in (self._files.driver_name(function) or ""):
            return read_vfio_access(self._files, function)
        return self._unbound.get(function, UnboundDriver("")).vfio_access

    def _read_override(self, function: Address) -> str:
        override = read_text(self._files.function_directory(function) / "driver_override")
        return "" if override is None or override in _NO_DRIVER_OVERRIDE else override

    def _unbind_offline_function(self, function: Address, driver: str | None) -> None:
        """Record a function of a failed kernel recovery, with or without a driver, and unbind it. Idempotent."""
        device_dir = self._files.function_directory(function)
        previous = self._unbound.get(function)
        if previous is None or not previous.offline or previous.device_inode != self._files.device_inode(function):
            record = self._describe_function(function, driver or "")
            inode = record.device_inode
            # A hold has unbound it already, or its enumeration is being repeated.
            if previous is not None and (previous.removing or (previous.device_inode == inode and driver is None)):
                record = msgspec.structs.replace(previous, device_inode=inode, removing=False)
            self._record_as_offline(function, record)
        if driver not in {None, _PCIEPORT_DRIVER}:
            self._unbinding.add(function)
            try:
                if self._enabled_vfs(function):
                    write_text(device_dir / _NUMVFS_FILE, "0")
                write_text(self._files.root / _DRIVERS_DIR / str(driver) / "unbind", str(function))
            finally:
                self._unbinding.discard(function)

    def _record_as_offline(self, function: Address, record: UnboundDriver) -> None:
        record = msgspec.structs.replace(
            record,
            offline=True,
            bus_dir=self._bus_directory(function),
            driver_override=self._read_override(function) or record.driver_override,
            ids=record.ids or self._read_ids(function),
        )
        self._store_unbound_record(function, record)

    def _read_ids(self, function: Address) -> str:
        directory = self._files.function_directory(function)
        return "".join(read_text(directory / name) or "" for name in ("vendor", "device", "class"))

    def _record_if_unconfigured(self, function: Address) -> None:
        """Have a function that never had a driver enumerated again too, if it has lost its BARs."""
        inode = self._files.device_inode(function)
        if function not in self._unbound and inode is not None and self._has_lost_bars(function):
            self._record_as_offline(function, UnboundDriver("", (), inode))

    def _bus_directory(self, function: Address) -> str:
        bridge = self._files.function_directory(function).resolve().parent
        return str(bridge / "pci_bus" / str(function).rpartition(":")[0])

    def _restore_function(self, function: Address, *, was_reset: bool) -> DriverResult:
        """Bind the driver that was unbound from a function, after a new enumeration if it needs one. Idempotent."""
        if was_reset:
            self._record_if_unconfigured(function)
        record = self._unbound.get(function)
        if record is None:
            return DriverResult(vote=Vote.NONE, driver=self._files.driver_name(function))
        with self._enumeration_lock_by_bus[record.bus_dir or self._bus_directory(function)]:
            if self._is_unrestorable(function):
                self._record_as_offline(function, self._unbound[function])
            if self._unbound.get(function, UnboundDriver("")).offline:
                self._enumerate_offline_function(function)
        return self._rebind_driver(function, self._files.driver_name(function))

    def _is_unrestorable(self, function: Address) -> bool:
        """Return whether a function was reset while it had no driver, and the fabric has not restored it.

        Lockdown forbids that. Or the fabric has no values, because it has never seen the function configured.
        """
        record = self._unbound.get(function)
        return (
            record is not None
            and not record.offline
            and record.device_inode == self._files.device_inode(function)
            and self._has_lost_bars(function)
        )

    def _enumerate_offline_function(self, function: Address) -> None:
        """Have a function enumerated again, and leave it ready for its driver.

        Binding alone is not enough: pci_channel_offline() stays true after a failed recovery, and only the kernel knows
        which addresses the BARs must get.
        """
        record = self._unbound[function]
        device_dir = self._files.function_directory(function)
        inode = self._files.device_inode(function)
        if inode != record.device_inode and not record.removing:
            self._store_unbound_record(function, None)  # the card was pulled meanwhile
            return
        if inode in {record.device_inode, None}:
            self._enumerate_card(Path(record.bus_dir), may_bind_pciehp=self._mode is not Mode.OWN)
        if (inode := self._files.device_inode(function)) in {record.device_inode, None}:
            self._store_unbound_record(function, None)
            raise SysfsError(f"{function} was not enumerated again")
        if record.driver_override:
            write_text(device_dir / "driver_override", record.driver_override)
        elif record.ids not in {"", self._read_ids(function)}:
            record = msgspec.structs.replace(record, driver=self._files.driver_name(function) or "")
        if (probed := self._files.driver_name(function)) not in {None, record.driver}:
            write_text(self._files.root / _DRIVERS_DIR / str(probed) / "unbind", str(function))
        assert inode is not None
        online = UnboundDriver(
            record.driver,
            record.vf_drivers,
            inode,
            vf_overrides=record.vf_overrides,
            vfio_access=record.vfio_access,
            vf_vfio_access=record.vf_vfio_access,
        )
        self._store_unbound_record(function, online if record.driver else None)

    def _enumerate_below(self, port: Address) -> None:
        """Scan the bus of a port, after removing its offline functions.

        Those without a driver keep the one they get.
        """
        bus_dir = next(self._files.function_directory(port).resolve().glob("pci_bus/*"), None)
        if bus_dir is None:
            raise SysfsError(f"{port} has been removed")
        with self._enumeration_lock_by_bus[str(bus_dir)]:
            self._enumerate_card(bus_dir, may_bind_pciehp=False)
            for function, record in self._unbound.items():
                if record.bus_dir == str(bus_dir) and not (record.driver or record.driver_override):
                    self._store_unbound_record(function, None)

    def _enumerate_card(self, bus_dir: Path, *, may_bind_pciehp: bool) -> None:
        """Enumerate all offline functions of a bus together, because pciehp can only do that for a whole card."""
        slot = SysfsSlot(self._files.root, bus_dir.parent.parent.name)
        if any(Address.parse(directory.name) in self._unbinding for directory in slot.list_functions()):
            # The removal would wait for that driver, with the lock that every other removal on the host needs.
            raise SysfsError(f"a driver below {slot.directory.name} has not finished unbinding")
        stale: dict[Address, UnboundDriver | None] = {}  # with the previous record
        for directory in slot.list_functions():
            function = Address.parse(directory.name)
            inode = directory.stat().st_ino
            previous = self._unbound.get(function)
            if not self._files.driver_name(function) and self._has_lost_bars(function):
                self._record_as_offline(function, previous or UnboundDriver("", (), inode))
            if (record := self._unbound.get(function)) and record.offline and record.device_inode == inode:
                self._store_unbound_record(function, msgspec.structs.replace(record, removing=True))
                stale[function] = previous
        try:
            with ExitStack() as stack:
                opened = {
                    self._files.function_directory(function): stack.enter_context(
                        self._files.open_device(function, self._unbound[function].device_inode)
                    )
                    for function in stale
                }
                enumerate_again(slot, opened, may_bind_pciehp=may_bind_pciehp)
        finally:
            # A record that nobody completes, or of a function that was not removed, would be applied to the next card.
            for function, previous in stale.items():
                if previous is None or self._files.device_inode(function) == previous.device_inode:
                    self._store_unbound_record(function, previous)

    def _enabled_vfs(self, function: Address) -> tuple[Address, ...]:
        """Return the function's enabled virtual functions, ordered by VF number."""
        device_dir = self._files.function_directory(function)
        links = (
            link_target_name(device_dir / f"virtfn{n}") for n in range(int(read_text(device_dir / _NUMVFS_FILE) or 0))
        )
        return tuple(Address.parse(name) for name in links if name is not None)

    def _current_or_unbound_driver(self, function: Address) -> str:
        """Return the function's driver, or the one that was unbound from it, or "" if it had none."""
        record = self._unbound.get(function)
        return self._files.driver_name(function) or ("" if record is None else record.driver)

    def _rebind_driver(self, function: Address, bound: str | None) -> DriverResult:
        """Rebind the driver that this service unbound, unless the function now belongs to another driver."""
        record = self._unbound.get(function)
        if (
            record is None
            or bound not in {None, record.driver}
            or self._is_reserved_for_other_driver(function, record.driver)
        ):
            self._store_unbound_record(function, None)
            return DriverResult(vote=Vote.NONE, driver=bound)
        if bound is None:
            write_text(self._files.root / _DRIVERS_DIR / record.driver / "bind", str(function))
        restore_vfio_access(self._files, function, record.vfio_access)
        is_same = record.vf_drivers and self._files.function_directory(function).stat().st_ino == record.device_inode
        if is_same and not self._enabled_vfs(function):
            self._restore_vfs(function, record)
            for address, access in zip(self._enabled_vfs(function), record.vf_vfio_access, strict=False):
                restore_vfio_access(self._files, address, access)
        self._store_unbound_record(function, None)
        if self._files.driver_name(function) != record.driver:
            raise SysfsError(f"{record.driver} failed to rebind to {function}")
        return DriverResult(vote=Vote.NONE, driver=record.driver)

    def _restore_vfs(self, function: Address, record: UnboundDriver) -> None:
        """Enable virtual functions, and give each its recorded driver and its driver_override."""
        directory = self._files.function_directory(function)
        count = len(record.vf_drivers)
        total = int(read_text(directory / "sriov_totalvfs") or count)  # new firmware may have fewer
        write_text(directory / _NUMVFS_FILE, str(min(count, total)))
        overrides = record.vf_overrides or ("",) * count  # earlier releases have not recorded them
        for address, driver, override in zip(self._enabled_vfs(function), record.vf_drivers, overrides, strict=False):
            override_file = self._files.function_directory(address) / "driver_override"
            bound = self._files.driver_name(address) or ""
            if bound and bound != driver:
                write_text(self._files.root / _DRIVERS_DIR / bound / "unbind", str(address))
            try:
                if driver and bound != driver:
                    write_text(override_file, driver)  # it may not list the function's IDs
                    write_text(self._files.root / _DRIVERS_DIR / driver / "bind", str(address))
            finally:
                if self._read_override(address) != override:
                    write_text(override_file, f"{override}\n")  # an empty line clears it

    def _is_reserved_for_other_driver(self, function: Address, driver: str) -> bool:
        """Return whether an operator has set driver_override to another driver in the meantime."""
        return self._read_override(function) not in {"", driver}

    def _store_unbound_record(self, function: Address, new_record: UnboundDriver | None) -> None:
        """Store or delete the function's record, replacing the file atomically."""
        with self._file_lock:
            records = {address: entry for address, entry in self._unbound.items() if address != function}
            if new_record is not None:
                records[function] = new_record
            if records == self._unbound:
                return
            self._file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self._file, msgspec.json.encode({str(address): entry for address, entry in records.items()}))
            self._unbound = records


def _load_unbound_drivers(file: Path) -> dict[Address, UnboundDriver]:
    """Return the records of an earlier process; empty if the file is missing or invalid."""
    try:
        # Earlier releases stored only the name of the driver.
        entries = msgspec.json.decode(read_stored(file, set_aside=True), type=dict[str, str | UnboundDriver])
        return {
            Address.parse(address): UnboundDriver(entry) if isinstance(entry, str) else entry
            for address, entry in entries.items()
        }
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        _log.error("cannot read the list of unbound drivers", file=str(file), why=str(error))
        return {}

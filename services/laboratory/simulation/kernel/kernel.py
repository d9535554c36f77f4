"""The simulated kernel behind the fabric's `Kernel` protocol. It stands in for `LinuxKernel`."""

import asyncio
import contextvars
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, cast

from holdfast.services.fabric.hardware.interface import ServiceProgress, SlotName, SuspendPreparation, WatchdogStatus
from holdfast.services.fabric.hardware.port_support import make_port_support
from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.machine.machine import Machine
from holdfast.shared.handover.disks import REMOVAL_START_S, may_have_failed
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.protect_risks import (
    DRIVERS_BY_KERNEL_CALL,
    KernelCall,
    Overrides,
    describe_unmatched_overrides,
)
from holdfast.shared.handover.reading import Symptom
from holdfast.shared.handover.slot_choice import (
    KernelTraits,
    SlotChoice,
    SlotTraits,
    choose_slot,
    classify_content,
    leave_slots_above,
)
from holdfast.shared.handover.verdict import UNJUDGED_RESET_S
from holdfast.shared.health_rules.cards import Card, UnreadableCards
from holdfast.shared.pcie import Address, Function, Identity, Incarnation, Topology, check_incarnation
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import (
    HostSupport,
    KernelActivity,
    KernelDelay,
    PortService,
    Use,
    UseKind,
)
from holdfast.shared.recovery import DPC_TRIGGER_ENABLES
from holdfast.shared.recovery.injection import AerError
from holdfast.shared.runtime import timeouts

from .devices import KernelDeviceList, KernelPciDevice, wait_until
from .drivers import DriverCoreModel
from .hand_over import HandOverModel, WatchdogModel
from .pciehp import PciehpModel
from .recovery import ErrorRecoveryModel
from .sysfs import SysfsReader

_RESCAN_WAIT_S: Final = 0.1  # as in LinuxKernel
_UNCORRECTABLE_SOURCE_SHIFT: Final = 16  # of the ERR_FATAL/NONFATAL source in Error Source Identification
_SYSFS_WRITE_S: Final = 0.01  # the fabric makes each in a process of its own


class UnboundDriver(NamedTuple):
    """The kernel service's record of a driver that it has unbound: see `services.kernel.drivers`."""

    driver: str | None
    device: KernelPciDevice
    offline: bool = False
    removing: bool = False
    only_for_reset: bool = False


def _has_hotplug_slot(device: KernelPciDevice) -> bool:
    """Return whether the port driver offers pciehp a service (get_port_device_capability)."""
    slot = device.function.spec.slot
    return slot is not None and slot.hotplug


class SimulatedKernel:
    """One host's kernel. Its threads run in `context`, so they go on while a service is dead or frozen."""

    def __init__(
        self,
        machine: Machine,
        context: contextvars.Context,
        *,
        has_new_uevents: bool = False,
        ignores_own_resets: bool = False,
        overrides: Overrides = (),
    ) -> None:
        """Boot the kernel.

        `has_new_uevents`: a recovery sends the uevents of Linux 6.18. `ignores_own_resets`: pciehp is that of 6.16.
        """
        self.traits = KernelTraits(ignores_own_resets, waits_for_dpc=True)
        self.overrides = overrides
        self.devices = KernelDeviceList(machine, self._on_device_change, self._kernel_time, context)
        self.recovery = ErrorRecoveryModel(self.devices, has_new_uevents=has_new_uevents)
        self._make_pciehp = partial(
            PciehpModel,
            devices=self.devices,
            recovery=self.recovery,
            spawn_thread=self.spawn_thread,
            ignores_own_resets=ignores_own_resets,
        )
        self.slots = {
            address: self._make_pciehp(device)
            for address, device in self.devices.by_address.items()
            if _has_hotplug_slot(device)
        }
        self.devices.has_pciehp = self.has_pciehp
        self.recovery.hiding_reset = self._hiding_reset
        self.driver_core = DriverCoreModel(self.devices, self.slots)
        self.unbound_drivers: dict[Address, UnboundDriver] = {}  # a file in /run, which outlives the kernel service
        self.unbinds: dict[Address, asyncio.Task[bool]] = {}  # the last of that service, which it cannot interrupt
        self.uses: list[Use] = []
        self.switched_off: dict[Address, list[float]] = {}  # for the checker: when a slot's power-off was requested
        self.on_step: Callable[[str], None] = lambda _: None  # called before each driver call
        self.cards: tuple[Card, ...] = ()  # the stored list
        self.cards_error: UnreadableCards | None = None  # as if the disk of that list had failed
        self.state_files: dict[str, bytes] = {}  # its other files there
        self.blocked: set[Address] = set()  # functions with a config access that waits for a reset
        self.has_kprobes = False  # with which the fabric knows the port of each recovery
        self._context = context
        self._tasks: set[asyncio.Task[Any]] = set()
        self._unbound_error_services: dict[Address, PortService] = {}
        self._slot_changes: dict[Address, tuple[float, asyncio.Task[None]]] = {}  # start time and last task
        self._slots_with_kept_card: set[Address] = set()
        self._rescans: dict[Address, asyncio.Task[None]] = {}
        self.hand_overs = HandOverModel(self.devices, self.slots, self.recovery, self.driver_core, self.spawn_thread)
        self._watchdog = WatchdogModel(
            self.recovery, self.hand_overs, self.spawn_thread, SysfsReader(self.devices, "the watchdog")
        )
        self._hand_over_reader = SysfsReader(self.devices, "a hand-over")
        machine.monitor.may_hide_outage = lambda port: port.address not in self.slots or self.has_pciehp(port.address)
        machine.add_interrupt_listener(self._queue_interrupt)
        if machine.firmware is not None:
            machine.firmware.add_edr_listener(lambda port: self.spawn_thread(self._on_edr(port)))
        self.spawn_thread(self._watchdog.run())
        if any(device.function.spec.suspends for device in self.devices.by_address.values()):
            self.spawn_thread(self.devices.suspend_idle_bridges(lambda: self.is_idle))

    @property
    def is_idle(self) -> bool:
        """Whether no recovery, no driver, no pciehp thread and no change for the fabric is running."""
        return (
            self.recovery.is_idle
            and not self.pending_change_ages()
            and not any(device.device_lock.locked() for device in self.devices.by_address.values())
            and not self._watchdog.is_busy
            and not any(slot.is_busy for slot in self.slots.values())
        )

    def has_pciehp(self, port: Address) -> bool:
        """Return whether pciehp is bound to a port."""
        return port in self.slots and self.slots[port].is_bound

    def _hiding_reset(self, port: Address) -> AbstractAsyncContextManager[None]:
        return self.slots[port].ignoring_link_changes() if self.has_pciehp(port) else nullcontext()

    def spawn_thread[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run work in the kernel."""
        task = asyncio.get_running_loop().create_task(work, context=self._context.copy())
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done, context=self._context.copy())
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            task.get_loop().call_exception_handler({"message": "a kernel thread has crashed", "exception": error})

    def _kernel_time(self) -> float:
        """Return the kernel's time: the clock of the calling service may drift."""
        return self._context.copy().run(asyncio.get_running_loop().time)

    def _on_device_change(self, device: KernelPciDevice) -> None:
        if not self.devices.is_registered(device):
            self.slots.pop(device.address, None)
        elif _has_hotplug_slot(device):
            self.slots[device.address] = slot = self._make_pciehp(device)
            slot.awaits_probe = True
            self.spawn_thread(slot.probe())

    # --- Interrupts ---

    def _queue_interrupt(self, address: Address, _vector: int) -> None:
        self.spawn_thread(self._on_interrupt(address))

    async def _on_interrupt(self, address: Address) -> None:
        devices = self.devices
        port = self.devices.by_address.get(address)
        if port is None:
            return
        services = self._bound_services(address)
        is_for_errors = False
        if PortService.DPC in services and devices.read_register(address, reg.DPC_STATUS) & reg.DpcStatus.INTERRUPT:
            devices.write_register(address, reg.DPC_STATUS, reg.DpcStatus.INTERRUPT)
            self.spawn_thread(self.recovery.handle_dpc(port))
            is_for_errors = True
        if PortService.AER in services and (status := devices.read_register(address, reg.ROOT_ERROR_STATUS)):
            sources = devices.read_register(address, reg.ERROR_SOURCE)
            devices.write_register(address, reg.ROOT_ERROR_STATUS, status)
            is_for_errors = True
            if status & reg.RootErrorStatus.UNCORRECTABLE_RECEIVED:
                source = address.with_requester_id(sources >> _UNCORRECTABLE_SOURCE_SHIFT)
                fatal = bool(status & reg.RootErrorStatus.FATAL_RECEIVED)
                self.spawn_thread(self.recovery.handle_aer(port, source, fatal=fatal))
        if address in self.slots:
            await self.slots[address].on_interrupt(is_shared=is_for_errors)

    async def _on_edr(self, address: Address) -> None:
        if (port := self.devices.by_address.get(address)) is not None:
            await self.recovery.handle_edr(port)

    # --- Port services ---

    def _offered_services(self, port: Address) -> PortService:
        """Return the services that the port has, and that the firmware has granted."""
        services = PortService.HOTPLUG if port in self.slots else PortService(0)
        if (device := self.devices.by_address.get(port)) is not None and self.devices.machine.firmware is None:
            capabilities = device.function.caps
            services |= PortService.AER if device.function.parent is None and capabilities.aer else 0
            services |= PortService.DPC if capabilities.dpc else 0
        return services

    def _bound_services(self, port: Address) -> PortService:
        unbound = self._unbound_error_services.get(port, PortService(0))
        if port in self.slots and not self.slots[port].is_bound:
            unbound |= PortService.HOTPLUG
        return self._offered_services(port) & ~unbound

    # --- The Kernel protocol ---

    async def bound_services(self, port: Address) -> PortService:
        """Return the services of a port that have a driver bound."""
        return self._bound_services(port)

    async def unbound_services(self, port: Address) -> PortService:
        """Return the services of a port that could have a driver, but have none."""
        return self._offered_services(port) & ~self._bound_services(port)

    async def unbind_services(self, port: Address, services: PortService) -> None:
        """Unbind the drivers of these services."""
        self._unbound_error_services[port] = (await self.unbound_services(port) | services) & ~PortService.HOTPLUG
        if PortService.HOTPLUG in services & self._bound_services(port):
            self.hand_overs.resumed_ports.discard(port)
            await self._run_change(port, self.slots[port].unbind)

    async def bind_services(self, port: Address, services: PortService, card: Collection[Function] = ()) -> None:
        """Bind the drivers of these services. pciehp acts on a card that is gone, new or reset."""
        self._unbound_error_services[port] = await self.unbound_services(port) & ~services & ~PortService.HOTPLUG
        if PortService.HOTPLUG in services:
            await self.hand_over(port, HandOverAction.KEEP, card, ends_lease=True)

    async def hand_over(
        self,
        port: Address,
        action: HandOverAction,
        card: Collection[Function],
        *,
        wait: bool = True,
        symptom: Symptom | None = None,
        incarnations: Collection[Incarnation] = (),
        ends_lease: bool = False,
    ) -> None:
        """Bind pciehp to a slot, and have it act."""
        if symptom is not None:
            self._slots_with_kept_card.discard(port)
        if port in self.slots:
            process = cast("SimulatedLoop", asyncio.get_running_loop()).current_node
            before = {*incarnations} or self._read_card_inodes(port)
            change = partial(
                self._hand_over,
                self.slots[port],
                action,
                card,
                symptom,
                before,
                lambda: process.killed,
                ends_lease=ends_lease,
            )
            if wait:
                await self._run_change(port, change)
            else:
                self._start_change(port, change)

    def _read_card_inodes(self, port: Address) -> set[Incarnation]:
        return {device.inode for device in self.devices.devices_below(port)}

    async def _hand_over(
        self,
        slot: PciehpModel,
        action: HandOverAction,
        card: Collection[Function],
        symptom: Symptom | None,
        before: set[Incarnation],
        is_killed: Callable[[], bool],
        *,
        ends_lease: bool,
    ) -> None:
        port = slot.port.address
        follows_lease = ends_lease or not card or action is HandOverAction.REPLACE_POWERED
        if (current := self._read_card_inodes(port)) and before.isdisjoint(current):
            action = action.for_next_card()
            card = ()
            symptom = None
        has_resumed = action is HandOverAction.KEEP and self.has_resumed_since_unbind(port)
        files = self.hand_overs.open_slot(
            str(port), reader=self._hand_over_reader, has_resumed=has_resumed, follows_lease=follows_lease
        )
        resets = (
            self.devices.reset_at_by_bridge.get(item.address, -inf) for item in self.devices.path_to_root(slot.port)
        )
        files.follows_kernel_reset = (
            action is HandOverAction.KEEP and self.devices.messages.clock() - max(resets) < UNJUDGED_RESET_S
        )
        identities = {str(function.address): function.identity_dwords for function in card}
        is_watched = (
            action in {HandOverAction.KEEP, HandOverAction.REPLACE} and str(port) in self._watchdog.orders.slots
        )
        if is_watched and files.has_disk:
            await self.hand_overs.wait_for_reads(files)
        is_left_to_watchdog = is_watched and files.has_disk and may_have_failed(files, identities)
        if is_left_to_watchdog and await wait_until(lambda: slot.is_bound, REMOVAL_START_S):
            await wait_until(lambda: not self._watchdog.is_busy)
        elif self.devices.is_registered(slot.port):
            await self.hand_overs.run(files, action, identities, symptom, is_killed)
        if symptom and before & self._read_card_inodes(port) and not files.is_empty():
            self._slots_with_kept_card.add(port)

    async def remove_function(self, function: Address, incarnation: Incarnation | None = None) -> bool:
        """Remove a function and all below it. False: a driver's callback is still running."""
        if (device := self.devices.by_address.get(function)) is not None:
            check_incarnation(function, incarnation, device.inode)
            slots = (above.address for above in self.devices.path_to_root(device)[1:] if above.address in self.slots)
            await self._run_change(next(slots, function), partial(self.devices.remove_device, device, by_holdfast=True))
        return function not in self.devices.by_address

    async def rescan(self, port: Address) -> bool:
        """Scan below a port. False: the scan is still running."""
        if (bridge := self.devices.by_address.get(port)) is None:
            return True
        if port not in self._rescans:
            self._rescans[port] = self._start_change(port, partial(self.devices.scan_bus, bridge))
        await asyncio.wait({self._rescans[port]}, timeout=_RESCAN_WAIT_S)
        if not self._rescans[port].done():
            return False
        del self._rescans[port]
        return True

    async def get_recovery_activity(
        self, ports: Collection[Address], topology: Topology
    ) -> dict[Address, KernelActivity]:
        """Return RECOVERING around a port whose thread runs or a function in reset, else POSSIBLE for a kworker."""
        await asyncio.sleep(0)
        elsewhere = KernelActivity.POSSIBLY_RECOVERING if self.recovery.kworker_count else KernelActivity.IDLE
        threads = self.recovery.handlers_by_port
        busy = self.blocked
        if self.has_kprobes:
            elsewhere = KernelActivity.IDLE
            threads = Counter(self.recovery.running)
            busy = busy | threads.keys()
        above_resets = {above for function in busy for above in topology.path_to_root(function)}
        return {
            port: KernelActivity.RECOVERING
            if port in above_resets or any(threads[above] for above in topology.path_to_root(port))
            else elsewhere
            for port in ports
        }

    def has_kept_card(self, port: Address) -> bool:
        """Return whether the slot's last hand-over with a `symptom` has ended, and has kept the card."""
        return port in self._slots_with_kept_card

    def has_running_recovery(self) -> bool:
        """Return whether the kprobe shows a recovery at any port."""
        return self.has_kprobes and bool(self.recovery.running)

    def get_failed_recovery_age(self, port: Address, topology: Topology) -> float | None:  # noqa: ARG002
        """Return the seconds since a recovery of the port last failed; None if none has."""
        failed_at = self.recovery.failed_at_by_port.get(port)
        return None if failed_at is None else self._kernel_time() - failed_at

    def find_last_reset(self, port: Address, topology: Topology) -> float | None:
        """Return when the kernel last began a bus reset or a recovery at or above the port; None if it never has."""
        times = map(self.devices.reset_at_by_bridge.get, topology.path_to_root(port))
        return max((at for at in times if at is not None), default=None)

    def ignored_ports(self) -> frozenset[Address]:
        """Return no port: no simulated driver switches its card off."""
        return frozenset()

    def is_naming_devices(self) -> bool:
        """Return False: udev is not simulated."""
        return False

    def has_driver(self, function: Address) -> bool:
        """Return whether a driver is bound to a function."""
        return (device := self.devices.by_address.get(function)) is not None and device.driver is not None

    def read_inodes(self, functions: Iterable[Address]) -> dict[Address, int]:
        """Return the inode of each function that the kernel has."""
        devices = self.devices.by_address
        return {function: devices[function].inode for function in functions if function in devices}

    def read_enumerated_identity(self, function: Address) -> Identity | None:
        """Return the IDs of a function as the kernel has enumerated it; None for a bridge or a virtual function."""
        device = self.devices.by_address.get(function)
        if device is None or device.function.spec.is_bridge or device.function.physical_function is not None:
            return None
        read = device.function.get_register
        class_code, revision = divmod(read(reg.REVISION_AND_CLASS), 0x100)
        return Identity(read(reg.VENDOR_ID), read(reg.DEVICE_ID), class_code, revision, read(reg.SUBSYSTEM))

    def read_drivers(self, functions: Iterable[Address]) -> dict[Address, str]:
        """Return the driver of each function that the kernel has; empty for none."""
        devices = filter(None, map(self.devices.by_address.get, functions))
        return {device.address: device.driver or "" for device in devices}

    def filter_passthrough(self, functions: Iterable[Address]) -> tuple[Address, ...]:
        """Return the functions whose driver has the name of a VFIO driver. No process has one open."""
        return tuple(function for function, driver in self.read_drivers(functions).items() if "vfio" in driver)

    async def find_resetting_drivers(self, functions: Iterable[Address]) -> dict[Address, tuple[str, bool]]:
        """Return the drivers that can reset their slot on a real host. The simulated ones never do."""
        drivers = {
            device.address: device.driver for device in filter(None, map(self.devices.by_address.get, functions))
        }
        known = DRIVERS_BY_KERNEL_CALL[KernelCall.RESET_BUS]
        return {function: (driver, True) for function, driver in drivers.items() if driver and driver in known}

    def read_slot_names(self) -> dict[Address, SlotName]:
        """Return no slot: their names are not simulated."""
        return {}

    async def choose_slots(self, slots: Collection[Address], topology: Topology) -> dict[Address, SlotChoice]:
        """Decide for each slot whether mode protect takes it."""
        return {slot: self.choose_slot(slot, topology) for slot in slots}

    def choose_slot(self, slot: Address, topology: Topology) -> SlotChoice:
        """Decide for one slot. No simulated slot has a risk."""
        devices = self.devices
        drivers = {device.address: device.driver for device in devices.devices_below(slot)}
        path = topology.path_to_root(slot)
        ports = (devices.machine.board.find_function(port) for port in path)
        traits = SlotTraits(
            path=path,
            content=classify_content(slot, topology, drivers),
            has_dpc=any(
                port.get_register(reg.DPC_CONTROL) & DPC_TRIGGER_ENABLES for port in ports if port and port.caps.dpc
            ),
            declares_pins=topology.get(slot).can_disable_in_band_presence,
        )
        return choose_slot(traits, self.traits, self.overrides)

    async def get_mode_support(self, topology: Topology) -> HostSupport:
        """Return the choice for each slot. Every port supports the other modes, and pciehp waits for DPC."""
        slots = [slot.address for slot in topology if slot.hotplug_capable]
        choices = leave_slots_above(await self.choose_slots(slots, topology), topology)
        return HostSupport(
            ports=tuple(
                make_port_support(port.address, choices.get(port.address)) for port in topology if port.is_port
            ),
            pciehp_waits_for_dpc=True,
            unmatched_overrides=tuple(describe_unmatched_overrides(self.overrides, topology)),
        )

    def resume_from_suspend(self) -> None:
        """Count a suspend, after which every card has its configuration back."""
        self.hand_overs.resumed_ports.update(self.slots)

    def is_watchdog_handing_over(self, port: Address) -> bool:
        """Return whether the watchdog is handing a slot to pciehp."""
        return port in self._watchdog.threads and not self._watchdog.threads[port].done()

    def find_watchdog_removal(self, port: Address) -> str | None:
        """Return why the watchdog has removed a slot's failed disk.

        While it is at work, the slot has a pending change.
        """
        why = self._watchdog.removals.get(port)
        if why and not (thread := self._watchdog.threads[port]).done() and port not in self.pending_change_ages():
            self._start_change(port, partial(wait_until, thread.done))
        return why

    def forget_watchdog_removal(self, port: Address) -> None:
        """Stop reporting that removal."""
        self._watchdog.removals.pop(port, None)

    def mark_removed_card(self, port: Address, *, is_removed: bool) -> None:
        """Do nothing: no simulated user removes a card through sysfs."""

    def lock_misnamed_slot(self, port: Address) -> None:
        """Do nothing: the simulated slots have no files."""

    async def watch_suspends(self, preparing: SuspendPreparation) -> None:
        """Return at once: a simulated suspend comes without notice."""

    def has_resumed_since_unbind(self, port: Address) -> bool:
        """Return whether the host has been suspended since pciehp was last unbound from a slot."""
        return port in self.hand_overs.resumed_ports

    def arm_pciehp_watchdog(
        self,
        slots: Mapping[Address, Collection[Function]],
        timeout_s: float,
        leased: Collection[Address],
        progress: ServiceProgress,
    ) -> WatchdogStatus:
        """Have pciehp bound to these slots unless this is called again within `timeout_s`."""
        del leased  # no simulated service waits for a simulated drive
        self._watchdog.arm(slots, self._kernel_time(), timeout_s, progress)
        return WatchdogStatus()

    def blocked_functions(self) -> frozenset[Address]:
        """Return the functions with a config access that has not returned."""
        return frozenset(self.blocked)

    def pending_change_ages(self) -> dict[Address, float]:
        """Return for how many seconds each slot has had unfinished changes."""
        return {
            slot: self._kernel_time() - since for slot, (since, last) in self._slot_changes.items() if not last.done()
        }

    async def find_slow_operations(self, kernel_operations: Mapping[Address, float]) -> tuple[KernelDelay, ...]:  # noqa: ARG002
        """Return the unfinished changes. No program ever has a simulated device open."""
        return tuple(KernelDelay(port=slot, seconds=seconds) for slot, seconds in self.pending_change_ages().items())

    async def find_device_uses(self, functions: Iterable[Address], *, keeps_claims: bool = False) -> tuple[Use, ...]:  # noqa: ARG002
        """Return the bound drivers, and those of `uses` that go through them."""
        devices = filter(None, map(self.devices.by_address.get, sorted(functions)))
        drivers = {device.address: device.driver for device in devices if device.driver is not None}
        bound = (Use(function=address, kind=UseKind.DRIVER_BOUND, name=name) for address, name in drivers.items())
        return *bound, *(use for use in self.uses if use.function in drivers)

    def list_claimed_functions(self) -> frozenset[Address]:
        """Return no functions: the model has no disks."""
        return frozenset()

    async def release_disk_claims(self, needed: frozenset[Address]) -> None:
        """Do nothing: the model has no disks."""

    def read_binding(self, function: Address) -> int:  # noqa: ARG002
        """Return 0. Only a function with a claimed disk is asked for."""
        return 0

    def can_inject_errors(self) -> bool:
        """Return False: a simulation injects its errors into the board."""
        return False

    def inject_error(self, error: AerError) -> str:
        """Refuse the error."""
        return f"the simulated kernel cannot inject an error at {error.function}"

    async def read_remembered_cards(self) -> tuple[Card, ...] | UnreadableCards:
        """Return the list that the kernel service has stored."""
        return self.cards_error or self.cards

    async def find_former_members(self, functions: Iterable[Address]) -> dict[str, str]:
        """Return none: the model has no arrays."""
        del functions
        return {}

    async def read_device_names(self) -> dict[str, tuple[Address, ...]]:
        """Return no names."""
        return {}

    def _start_change(self, slot: Address, change: Callable[[], Coroutine[Any, Any, object]]) -> asyncio.Task[None]:
        """Run a change after the earlier ones of the same slot. Until it begins, it dies with its process."""
        process = cast("SimulatedLoop", asyncio.get_running_loop()).current_node
        since, earlier = self._slot_changes[slot] if slot in self.pending_change_ages() else (self._kernel_time(), None)

        async def run() -> None:
            await wait_until(lambda: earlier is None or earlier.done())
            if not process.killed:
                await asyncio.sleep(_SYSFS_WRITE_S)
                await change()

        self._slot_changes[slot] = since, self.spawn_thread(run())
        return self._slot_changes[slot][1]

    async def _run_change(self, slot: Address, change: Callable[[], Coroutine[Any, Any, None]]) -> None:
        timeout_s = max(0.0, timeouts.HARDWARE_TIMEOUT_S - self.pending_change_ages().get(slot, 0.0))
        await asyncio.wait({self._start_change(slot, change)}, timeout=timeout_s)

"""Run a plan in mode guard or protect, and check the guarantees against the simulated kernel."""

import asyncio
import contextlib
from functools import partial
from typing import Final

import msgspec

from holdfast.services.kernel.recovery_store import CHECKPOINT_FILE, Checkpoint
from holdfast.services.laboratory.simulation.invariants.final_state import list_open_work
from holdfast.services.laboratory.simulation.invariants.incarnations import IncarnationMonitor
from holdfast.services.laboratory.simulation.invariants.kernel import (
    SlotMonitor,
    check_drivers_unbound,
    check_drivers_work,
    check_kernel_matches_hardware,
    check_no_needless_removal,
    check_no_use_overlooked,
    check_recoveries_recorded,
    check_registry_matches_kernel,
    check_slot_owners,
    find_slots_with_pciehp,
)
from holdfast.services.laboratory.simulation.invariants.registers import ConfigWriteMonitor
from holdfast.services.laboratory.simulation.kernel.devices import KernelPciDevice
from holdfast.services.laboratory.simulation.kernel.messages import BUFFER_MESSAGES
from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.services.machine.topology.specs import InvalidHardwareError
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import DPC_CONTROL
from holdfast.shared.protocol import from_builtins
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.fabric import Mode, Use, UseKind
from holdfast.shared.protocol.requests import HoldDriverPolicy, Inject, Injection
from holdfast.shared.runtime import cancel_and_wait

from .enumerations import enumerate_again
from .plan import (
    ClockRateFault,
    DriverChange,
    Enumeration,
    HardwareInjection,
    OperatorRequest,
    PlannedAction,
    SimulationPlan,
    StreamFault,
)
from .simulation_run import SimulationRun, describe_failed_start
from .topologies import bus_range_below

_SAMPLE_INTERVAL_S: Final = 0.25
_POLL_INTERVAL_S: Final = 0.5
_NOISE_INTERVAL_S: Final = 0.05
_QUIET_PERIOD_S: Final = 4.0  # longer than hotplug's debounce of a link change
_FINAL_QUIET_PERIOD_S: Final = 6.5  # and than its wait for a second stage
_SETTLE_TIMEOUT_S: Final = 200.0
_RACE_WINDOW_S: Final = 0.003  # three config accesses: a write's precondition, its read, and the write
_SURVIVED_AFTER_S: Final = 3.0  # a removal that was decided during an outage has begun by then


class KernelModeRun(SimulationRun):
    """The services of mode guard or protect on a simulated kernel."""

    def __init__(self, loop: SimulatedLoop, plan: SimulationPlan) -> None:
        super().__init__(loop, plan)
        config = plan.kernel_config
        self._kernel = self._host.enable_kernel_model(
            plan.mode,
            has_new_uevents=config.has_new_uevents,
            ignores_own_resets=config.ignores_own_resets,
            protects_drives=config.protects_drives,
        )
        self._has_faults = not all(
            isinstance(action, HardwareInjection | OperatorRequest | DriverChange | ClockRateFault)
            for action in plan.actions
        )
        self._monitor = SlotMonitor(self._kernel, faults=self._has_faults)
        self._hold_violations: list[Violation] = []
        self._last_trouble_at: dict[KernelPciDevice, float] = {}  # of the devices that have lost their link
        self._incarnations = IncarnationMonitor(self._kernel.devices, self._host.list_leases)
        self._kernel.devices.on_action = self._incarnations.check_action

    @property
    def reset_count(self) -> int:
        """How many resets the kernel and the fabric have started."""
        return self._kernel.recovery.reset_count + self._kernel.driver_core.reset_count + super().reset_count

    async def _run_and_check(self) -> list[Violation]:
        await self._host.start()
        unsettled = await self._wait_until_consistent()
        if unsettled:
            return [describe_failed_start(unsettled)]
        topology = await self._request_topology()
        self.functions = topology.functions
        self.write_monitor = ConfigWriteMonitor(
            topology, self._host.machine.read, partial(find_slots_with_pciehp, self._kernel)
        )
        self._host.on_write = self._inspect_write
        sampling = asyncio.create_task(self._watch_slot_deadlines())
        self._kernel.devices.on_added = self._on_device_added
        async with self._monitoring_health(topology) as of_health:
            await self._run_actions()
            if self._plan.has_hang:
                unsettled = await self._wait_for_unmask()
            else:
                unsettled = await self._wait_until_consistent(_FINAL_QUIET_PERIOD_S)
        await cancel_and_wait(sampling)
        violations = [
            *of_health,
            *self._check_safety(topology),
            *await self._check_views(),
            *self._hold_violations,
            *self._incarnations.violations,
            *self._monitor.violations.values(),
        ]
        if self._plan.has_hang:
            return [*violations, *unsettled]
        violations += [
            *check_no_needless_removal(self._kernel),
            *self._check_dead_drivers(),
            *await self._check_results(),
            *unsettled,
        ]
        if any(pending.is_harm for pending in unsettled):  # the health would mostly show its consequences
            return violations
        return [*violations, *await self._check_health(self._kernel, self._list_inconclusive_functions())]

    def _on_failpoint(self, failpoint: str) -> None:
        self._incarnations.follow_leases(failpoint)
        super()._on_failpoint(failpoint)

    def _inspect_write(self, address: Address, offset: int, data: bytes) -> None:
        super()._inspect_write(address, offset, data)
        self._incarnations.check_write(address, offset, data)

    def _list_history(self) -> list[Event]:
        return list(self.iter_events())

    async def _inject(self, inject: Inject) -> bool:
        """Inject directly, not through NATS, so that the ground truth changes in the same instant as the hardware."""
        if inject.driver.get("dead"):
            device = self._kernel.devices.by_address.get(inject.target)
            if device is None or device.driver is None:
                return False
            device.is_dead = True
            return True
        if inject.what is Injection.DRIVER:  # otherwise, a driver of the kernel model can only give up in slot_reset
            self._kernel.recovery.failing_functions.add(inject.target)
            return True
        if inject.what is Injection.DPC and not self._kernel.devices.read_register(inject.target, DPC_CONTROL):
            return False  # a reset has disabled DPC, and only the firmware may enable it
        is_recovering = not self._kernel.recovery.is_idle
        with self._racing_with_writes(inject.target, _RACE_WINDOW_S):
            try:
                self._host.inject(inject)
            except InvalidHardwareError:
                return False
        for device in self._kernel.devices.devices_below(inject.target):
            device.is_in_first_recovery &= is_recovering or device.was_disturbed
            device.is_doomed |= inject.what in {Injection.REMOVE, Injection.SWAP}
            if inject.what is Injection.LINK_FLAP:
                self._note_lost_link(device)
        return True

    def _note_lost_link(self, device: KernelPciDevice) -> None:
        device.has_lost_link = True
        self._last_trouble_at[device] = self.loop.now

    def _forget_survived_outages(self) -> None:
        """Stop excusing the removal of a device that works again, once nothing is left of its link's outage."""
        devices = self._kernel.devices
        for device, trouble_at in tuple(self._last_trouble_at.items()):
            if not devices.is_registered(device):
                del self._last_trouble_at[device]
            elif not self._has_survived(device):
                self._last_trouble_at[device] = self.loop.now
            elif self.loop.now - trouble_at >= _SURVIVED_AFTER_S:
                device.has_lost_link = False
                del self._last_trouble_at[device]

    def _has_survived(self, device: KernelPciDevice) -> bool:
        devices = self._kernel.devices
        path = [above.address for above in devices.path_to_root(device)]
        slots = [self._kernel.hand_overs.open_slot(str(address)) for address in path if address in self._kernel.slots]
        is_handled = self._kernel.is_idle and self._host.leased_ports().isdisjoint(path)
        has_driver = device.driver is not None or device.function.spec.driver is None
        works = has_driver and not (device.has_missed_reset or device.is_stopped or devices.has_lost_bars(device))
        responds = all(devices.function_responds(item.address) for item in (device, *devices.devices_below(path[0])))
        return is_handled and works and responds and all(slot.is_undisturbed() for slot in slots)

    def _is_driver_dead(self, function: Address) -> bool:
        return (device := self._kernel.devices.by_address.get(function)) is not None and device.is_dead

    async def _perform_request(self, action: OperatorRequest) -> None:
        """Carry out a request. A link that a tool drops counts as a disturbance only if its hold was lost."""
        if action.operation == "power_off":
            self._kernel.switched_off.setdefault(action.target, []).append(self.loop.now)
        if action.operation != "hold":
            await super()._perform_request(action)
            return
        exposed: list[Address] = []
        affected: list[KernelPciDevice] = []

        buses = bus_range_below(action.target, self._plan.topology)
        below = [item.address for item in self.functions if buses[0] <= item.address.bus <= buses[1]]
        uses = [Use(function=item, kind=UseKind.MOUNTED, name="/data") for item in below if action.is_in_use]
        unbound_before = set(self._kernel.unbound_drivers)

        async def run_tool() -> None:
            if action.drivers is HoldDriverPolicy.UNBIND:
                self._hold_violations += check_drivers_unbound(self._kernel, action.target)
            self._hold_violations += check_no_use_overlooked(self._kernel, uses, unbound_before)
            if action.drops_link:
                exposed.extend(find_slots_with_pciehp(self._kernel, action.target))
                affected.extend(self._kernel.devices.devices_below(action.target))
                with contextlib.suppress(InvalidHardwareError):  # the port has been pulled
                    self._host.inject(Inject(what=Injection.LINK_FLAP, target=action.target, for_s=action.for_s / 2))
            await asyncio.sleep(action.for_s)

        self._kernel.uses += uses
        was_kept = await self._operator.run_tool_under_hold(action, run_tool)
        for use in uses:
            self._kernel.uses.remove(use)
        if was_kept:
            self._hold_violations += [
                Violation(Harm.LOST_CARD, f"P1: pciehp was bound to {slot} during a hold") for slot in exposed
            ]
        else:
            for device in affected:
                self._note_lost_link(device)

    async def _perform_action(self, action: PlannedAction) -> None:
        match action:
            case DriverChange():
                await asyncio.sleep(action.at)
                self._change_driver(action)
            case Enumeration():
                await asyncio.sleep(action.at)
                await enumerate_again(self._kernel, action, self._inject)
            case StreamFault():
                await asyncio.sleep(action.at)
                await self._disturb_stream(action)
            case _:
                await super()._perform_action(action)

    def _change_driver(self, action: DriverChange) -> None:
        devices = self._kernel.devices
        device = devices.by_address.get(action.function)
        if device is None or not self._kernel.is_idle or device.was_disturbed or device.was_recovered:
            return
        if self._host.leased_ports().isdisjoint(above.address for above in devices.path_to_root(device)):
            self._kernel.driver_core.replace_driver(device, action.driver)

    async def _disturb_stream(self, action: StreamFault) -> None:
        messages = self._kernel.devices.messages
        end = self.loop.now + action.for_s
        buffer = messages.buffers[action.stream]
        buffer.wakeup_delay_s = action.delay_s
        buffer.frozen_until = end if action.frozen else 0.0
        while action.noise_per_s and self.loop.now < end:
            for _ in range(round(action.noise_per_s * _NOISE_INTERVAL_S)):
                messages.send_noise(action.stream, self.functions[0].address)
            await asyncio.sleep(_NOISE_INTERVAL_S)
        await asyncio.sleep(end - self.loop.now)
        buffer.wakeup_delay_s = 0.0

    def _on_device_added(self, device: KernelPciDevice) -> None:
        """Note a new device. A request to power off names the slot, so it applies to one that appears meanwhile."""
        self._incarnations.note_addition(device)
        path = {above.address for above in self._kernel.devices.path_to_root(device)}
        device.is_doomed |= not path.isdisjoint(self._host.list_switched_off())

    def _may_log_have_overflowed(self) -> bool:
        """Return whether the log was flooded in a run in which it may not have been read for a while."""
        is_flooded = self._kernel.devices.messages.kmsg.count > BUFFER_MESSAGES
        return is_flooded and (self._has_fault_in("kernel") or self._has_nats_fault())

    def _list_inconclusive_functions(self) -> list[Address]:
        """Return the functions whose result is inconclusive.

        A gap may concern them, they were bound or restarted around a recovery, or they were not resumed.
        """
        devices = self._kernel.devices
        ports = {recovery.port for recovery in self._kernel.recovery.finished if not recovery.succeeded}
        below = (device.address for port in ports for device in devices.devices_below(port))
        rebound = [
            function
            for function in below
            if devices.bind_count_by_address[function]
            or not devices.by_address[function].driver
            or devices.by_address[function].was_left_waiting
        ]
        restarted = [
            item.address for item in devices.by_address.values() if item.has_failed_restart and item.was_recovered
        ]
        return list(devices.by_address) if self._may_log_have_overflowed() else rebound + restarted

    async def _watch_slot_deadlines(self) -> None:
        last_fabric = self._host.processes["fabric"], 0, True, True
        while True:
            await asyncio.sleep(_SAMPLE_INTERVAL_S)
            fabric_runs = self._is_running("fabric")
            process = self._host.processes["fabric"]
            # It can restart, or wake and stop again, between two samples.
            fabric = process, process.node.pause_count, process.exit_code is None, fabric_runs
            if fabric != last_fabric:
                self._monitor.restart_timeouts()
            last_fabric = fabric
            self._forget_survived_outages()
            if self._plan.mode is Mode.PROTECT:
                self._monitor.check_slot_deadlines(
                    self.loop.now, self._host.leased_ports(), services_run=fabric_runs and self._is_running("hotplug")
                )

    def _is_running(self, service: str) -> bool:
        process = self._host.processes[service]
        return process.exit_code is None and not process.node.paused

    async def _wait_until_consistent(self, quiet_s: float = _QUIET_PERIOD_S) -> list[Violation]:
        """Wait until the host is idle and consistent. Return the remaining problems if that times out."""
        deadline = self.loop.now + _SETTLE_TIMEOUT_S
        quiet_since = self.loop.now
        unsettled: list[Violation] = []
        while self.loop.now < deadline:
            await asyncio.sleep(_POLL_INTERVAL_S)
            for service in self._host.services:  # as systemd does, for one that was started while NATS was down
                if self._host.processes[service].exit_code == ExitCode.UNREACHABLE:
                    self._host.launch_service(service)
            if problems := await self._list_unsettled_conditions():
                quiet_since = self.loop.now
                unsettled = problems
            elif self.loop.now - quiet_since >= quiet_s:
                return []
        return unsettled

    async def _list_unsettled_conditions(self) -> list[Violation]:
        state = await self._read_host_state()
        topology = await self._request_topology()
        history = tuple(self.iter_events())
        died = [death.function for death in self._dead_drivers]
        return [
            *list_open_work(state),
            *self._masks.list_remaining_masks(),
            *check_slot_owners(self._kernel, topology, self._plan.mode),
            *check_kernel_matches_hardware(self._kernel),
            *check_drivers_work(self._kernel),
            *check_registry_matches_kernel(self._kernel, state.registry),
            *(() if self._may_log_have_overflowed() else check_recoveries_recorded(self._kernel, history, died)),
            *(() if self._kernel.is_idle else (Violation(Harm.UNKNOWN, "progress: the kernel is still busy"),)),
            *self._list_unfinished_recoveries(),
        ]

    def _list_unfinished_recoveries(self) -> list[Violation]:
        """Return those for which the kernel service may still open a lease."""
        stored = self._kernel.state_files.get(CHECKPOINT_FILE)
        recoveries = () if stored is None else from_builtins(msgspec.json.decode(stored), Checkpoint).parser.recoveries
        return [
            Violation(Harm.FALSE_RESULT, f"progress: the kernel service has not finished the recovery of {item.port}")
            for item in recoveries
        ]

"""The kernel service's actor: after a kernel event, it rereads the affected devices and slots and publishes changes.

It waits for the fabric, and its mailbox may overflow. Nothing depends on a single message, because a periodic rescan
finds the same state. The kernel's recoveries are therefore followed elsewhere, in `recovery_store`.
"""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Final

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.health.device_state import Condition, judge_device
from holdfast.shared.pcie import Address, Function, Owner, PortView, Topology, port_view_registers
from holdfast.shared.protocol.config_access import read_op
from holdfast.shared.protocol.events import FOUND_AT_STARTUP, EventData, RecoveryClosed, RecoveryStarted, SlotButton
from holdfast.shared.protocol.fabric import HandOverState, LeaseList, Verdict
from holdfast.shared.protocol.requests import Cause, DriverCall, SlotReport, SlotState
from holdfast.shared.runtime import Actor, BusError
from holdfast.shared.runtime.ports import FabricReader, RefusedError
from holdfast.shared.runtime.service import ServiceContext

from .deadlock_guard import DeadlockGuard
from .devices import DeviceReconciler
from .event_data import make_slot_event
from .events import KernelEvent, KernelEventType
from .interface import HostKernel
from .leases import KERNEL_HOLDER_NAME, KernelActivityLeases
from .recovery_store import RecoveryStore
from .slots import POWERING_OFF_STATES, STEADY_STATES, SlotSnapshot, derive_slot_state, slot_change_events

_BUSY_SLOT_POLL_S: Final = 0.25  # while the kernel is working on a slot
_MAX_RESCAN_BACKOFF_S: Final = 5.0  # while the fabric is unreachable or has not found every function
_RESCAN_EVENT: Final = KernelEvent(kind=KernelEventType.EVENTS_LOST)
_RESET_EVENT_TYPES: Final = frozenset({KernelEventType.RESET_STARTED, KernelEventType.RESET_DONE})
_SLOT_REPORT_TYPES: Final = frozenset({KernelEventType.LINK_CHANGE_IGNORED, KernelEventType.POWER_FAULT})
_NEW_CARD_POLL_S: Final = 0.5
_PCIEHP_EVENT_TYPES: Final = frozenset({KernelEventType.SLOT_CHANGED, KernelEventType.BUTTON_PRESSED})
_DEVICE_EVENT_TYPES: Final = frozenset({KernelEventType.DEVICES_CHANGED, KernelEventType.DEVICE_REMOVED})


class KernelEventActor(Actor[KernelEvent]):
    """The actor that turns one host's kernel events into device records, leases and published events."""

    def __init__(
        self, context: ServiceContext, kernel: HostKernel, leases: KernelActivityLeases, recoveries: RecoveryStore
    ) -> None:
        super().__init__(f"kernel {context.host}")
        self._context = context
        self._fabric = FabricReader(context.bus, context.host)
        self._devices = DeviceReconciler(context, kernel)
        self._kernel = kernel
        self._drivers = kernel.drivers
        self._recoveries = recoveries
        self._leases = leases
        self._deadlock_guard = DeadlockGuard(context, kernel, self._leases)
        self._initialized = False  # the registry is loaded and the first scan is done
        self._topology = Topology(owned_ports=())
        self._slot_snapshot_by_port: dict[Address, SlotSnapshot] = {}
        self._timers: dict[Hashable, asyncio.TimerHandle] = {}
        self._backoff = Backoff(max_s=_MAX_RESCAN_BACKOFF_S)

    async def run(self) -> None:
        """Handle kernel events until cancelled, then stop the timers and background tasks."""
        try:
            with self._context.metrics.temporary_gauge_source(lambda: self._devices.read_gauges(self._topology)):
                await super().run()
        finally:
            for timer in self._timers.values():
                timer.cancel()
            await self._deadlock_guard.close()

    async def on_start(self) -> None:
        """Load the registry and scan the whole host."""
        self._initialized = False
        await self._run_or_schedule_rescan(self._initialize)

    async def receive(self, message: KernelEvent) -> None:
        """Publish a kernel event, and read again the devices and slots that it affects."""
        await self._run_or_schedule_rescan(lambda: self._handle_event(message))

    def is_taken_from_kernel(self, address: Address) -> bool:
        """Return whether Holdfast's own services drive a port or the slot of a function, and publish its events."""
        return self._topology.control(address).hotplug is Owner.HOLDFAST

    async def read_slot_report(self, port: Address) -> SlotReport | None:
        """Read a slot's status; None if it is no slot or does not respond. Raises BusError, RefusedError."""
        function = self._topology.find(port)
        if function is None or not function.hotplug_capable:
            return None
        view, lease_list = await self._read_port(function)
        if view is None:
            return None
        path = self._topology.path_to_root(port)
        lease = next((candidate.id for candidate in lease_list.leases if candidate.port in path), None)
        devices = self._devices.devices_below(function)
        # The records can lack a new card, and the topology can still have one that the kernel has removed.
        has_card = any(self._devices.is_enumerated(child.address) for child in self._topology.children(port))
        state = derive_slot_state(
            view, self._slot_snapshot_by_port.get(port), has_devices=bool(devices) or has_card
        ).state
        return SlotReport(port=port, slot_number=function.slot_number, state=state, devices=devices, lease=lease)

    async def dismiss_lost_card(self, port: Address) -> bool:
        """Stop expecting the card of a slot, unless it is still there and powered. Raises BusError, RefusedError."""
        view, _ = await self._read_port(self._topology.get(port))
        if view is None or (view.powered and view.presence_detected):
            return False
        await self.dismiss_devices(port)
        return True

    async def dismiss_devices(self, port: Address) -> None:
        """Stop expecting the devices that were removed from a slot. Raises BusError."""
        if (slot := self._topology.find(port)) is not None:
            await self._devices.dismiss(slot)

    async def report_all_slots(self) -> tuple[SlotReport, ...]:
        """Read the status of every slot that the kernel drives. Raises BusError, RefusedError."""
        reports = [
            await self.read_slot_report(function.address)
            for function in self._topology
            if not self.is_taken_from_kernel(function.address)
        ]
        return tuple(report for report in reports if report is not None)

    async def _run_or_schedule_rescan(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work`. If NATS or the fabric fails, schedule a rescan, which finds the same state again."""
        try:
            await work()
        except (BusError, RefusedError) as error:
            self._context.set_not_ready(str(error) or type(error).__name__)
            self._schedule_delayed_event(None, _RESCAN_EVENT, self._backoff.next_delay_s())

    async def _initialize(self) -> None:
        await self._leases.close_leftover_leases()
        await self._devices.load_registry()
        await self._refresh_topology()
        await self._record_channel_changes()
        await self._rescan_host(FOUND_AT_STARTUP)
        self._initialized = True

    async def _handle_event(self, event: KernelEvent) -> None:
        address = event.address
        if address is not None and event.kind in _SLOT_REPORT_TYPES:
            slot = self._topology.find(address)
            self._context.events.publish(
                make_slot_event(event, 0 if slot is None else slot.slot_number), address, at=event.at
            )
        if not self._initialized:  # the fabric was unreachable at startup
            await self._initialize()
            return
        # This comes before any request that can fail, because no rescan would find it again.
        if address is not None and event.removes_card and not self.is_taken_from_kernel(address):
            self._devices.on_surprise_removal(address)
        await self._record_channel_changes()
        if address is not None and event.kind in _RESET_EVENT_TYPES:
            await self._publish_kernel_reset(address, event)
        if self._topology.kernel_recovers and event.kind is KernelEventType.PORT_DRIVER_CHANGED:
            await self._follow_returned_slots()
        if self._topology.kernel_recovers and self._is_late_removal(event):
            # Hotplug may have the slot by now, and then maintains the record of the new function.
            await self._refresh_topology()
        if address is not None and self.is_taken_from_kernel(address):
            await self._follow_chosen_slot(address, event)
        else:
            await self._sync_after_event(event)

    async def _follow_chosen_slot(self, address: Address, event: KernelEvent) -> None:
        """Handle an event at a slot whose records the hotplug service keeps."""
        if not self._topology.kernel_recovers:
            return
        if event.kind in _DEVICE_EVENT_TYPES:
            await self._refresh_topology()
        if event.kind in _PCIEHP_EVENT_TYPES:
            await self._follow_pciehp_at_chosen_slot(address, event)
        elif event.kind is KernelEventType.DEVICES_CHANGED and self.is_taken_from_kernel(address):
            self._repeat_while_slot_may_return(address, event)
        elif event.kind is KernelEventType.DEVICES_CHANGED:
            await self._sync_after_event(event)

    def _repeat_while_slot_may_return(self, function: Address, event: KernelEvent) -> None:
        """Handle a new function's event again soon. If it is a drive, the fabric gives its slot up without any uevent.

        See test_a_drive_that_follows_a_nic_is_recorded_at_once.
        """
        slot = self._find_slot_above(function)
        if slot is not None and self._kernel.has_pciehp(slot.address) and self._devices.is_enumerated(function):
            self._schedule_delayed_event(("new card", slot.address), event, _NEW_CARD_POLL_S)

    def _is_late_removal(self, event: KernelEvent) -> bool:
        """Return whether an event is the removal of a function that the kernel has added again since."""
        is_removal = event.kind is KernelEventType.DEVICE_REMOVED
        return is_removal and event.address is not None and self._devices.is_enumerated(event.address)

    async def _record_channel_changes(self) -> None:
        """Record the start and the end of each recovery in its devices, before any removal that followed them."""
        changes = self._recoveries.channel_changes
        while changes:
            recovery = changes[0]
            if self._topology.kernel_recovers and self._list_own_endpoints(recovery.port):
                # No uevent shows that hotplug has been given a slot, and with it the records of its card.
                await self._refresh_topology()
            functions = self._list_own_endpoints(recovery.port)
            channels = {function: self._recoveries.find_channel_state(recovery, function) for function in functions}
            why = recovery.text if recovery.is_running else f"kernel recovery ended: {recovery.result or 'no result'}"
            await self._devices.set_channel_states(channels, self._topology.boot_id, why)
            changes.popleft()

    def _list_own_endpoints(self, address: Address) -> list[Address]:
        """Return the functions that a recovery at this address affects, and whose records this service maintains."""
        port = self._topology.find(address)
        below = self._devices.endpoints_below(port) if port and port.kind.is_bridge else (address,)
        return [function for function in below if not self.is_taken_from_kernel(function)]

    def on_driver_call(self, call: DriverCall) -> None:
        """Note a driver call that is about to be executed."""
        self._devices.on_driver_call(call)

    async def _follow_returned_slots(self) -> None:
        """Take over the records of slots that hotplug has given up. At a chosen slot, pciehp comes and goes often."""
        chosen = {*(self._topology.owned_ports or ())}
        await self._refresh_topology()
        if not chosen <= {*(self._topology.owned_ports or ())}:
            await self._reconcile_devices("found when the slot returned to pciehp")

    async def _follow_pciehp_at_chosen_slot(self, address: Address, event: KernelEvent) -> None:
        """Guard the removals that hotplug hands to pciehp, and publish the button presses that only pciehp sees."""
        slot = self._topology.find(address)
        if slot is None or not slot.hotplug_capable:
            self._leases.set_slot_operation(address, in_progress=False)
            return
        if event.kind is KernelEventType.BUTTON_PRESSED:
            state = SlotState.BLINKING_OFF if self._topology.children(address) else SlotState.BLINKING_ON
            self._context.events.publish(SlotButton(slot=slot.slot_number, state=state), address, at=event.at)
            return
        # Only a VFIO driver can hang a removal. A lease for any other would wait for the disk that was just pulled.
        if not (self._deadlock_guard.has_vfio_driver(address) or self._leases.slot_lease_id(address)):
            return
        # The guard comes first, because the watchdog hands a slot over when the fabric does not respond.
        is_blocked = self._deadlock_guard.guard_removal_in_progress(address)
        self._leases.set_slot_operation(address, in_progress=is_blocked)
        if is_blocked:
            poll = KernelEvent(kind=KernelEventType.SLOT_CHANGED, address=address)
            self._schedule_delayed_event(address, poll, _BUSY_SLOT_POLL_S)
        view, _ = await self._read_port(slot)
        self._deadlock_guard.set_slot_leaving(address, leaving=view is not None and not view.link_up)

    async def _sync_after_event(self, event: KernelEvent) -> None:
        """Update devices and slots after an event outside the slots that the hotplug service drives."""
        address = event.address
        if address is None:
            await self._rescan_host("found by a rescan")
            return
        if event.kind is KernelEventType.DRIVER_UNBOUND:
            await self._devices.on_unbound(address)
        elif event.kind is KernelEventType.DEVICE_REMOVED:
            await self._devices.on_removed(address)
        elif event.removes_card:
            await self._devices.record_surprise_removals()
        if event.kind in _DEVICE_EVENT_TYPES and not await self._update_registry_for_function(address, event.kind):
            self._schedule_delayed_event(None, _RESCAN_EVENT, self._backoff.next_delay_s())
        if (slot := self._find_slot_above(address)) is not None:
            await self._reconcile_slot(
                slot, event.text or f"function {event.kind}", link_down_logged=event.link_down_logged
            )
            if event.kind is KernelEventType.BUTTON_PRESSED:
                pressed = SlotButton(slot=slot.slot_number, state=self._slot_snapshot_by_port[slot.address].state)
                self._context.events.publish(pressed, slot.address, at=event.at)

    async def _update_registry_for_function(self, function: Address, kind: KernelEventType) -> bool:
        """Update the registry after a uevent. Return False if the fabric has not found a new function yet.

        A driver that binds to a registered function affects no other, so that needs no full reconcile.
        """
        if kind is KernelEventType.DEVICES_CHANGED:
            await self._refresh_topology()
            if await self._devices.reconcile_function_driver(function, self._topology):
                return True
        return await self._reconcile_devices("added by the kernel")

    async def _publish_kernel_reset(self, function: Address, event: KernelEvent) -> None:
        """Publish a reset that a process requested from the kernel.

        It needs no lease, because Holdfast's leases wait for such a reset to finish when they open and close.
        """
        port = self._topology.lease_address(function)
        if event.kind is KernelEventType.RESET_STARTED:
            inside = next((lease.id for lease in (await self._fabric.list_leases(port)).leases), None)
            event_data: EventData = RecoveryStarted(
                functions=(function,), holder=KERNEL_HOLDER_NAME, enclosing_lease=inside
            )
        else:
            facts = await self._drivers.read_device(function)
            state = None if facts is None else judge_device(facts)
            why = state.why if state is not None and state.condition is Condition.GAVE_UP else None
            event_data = RecoveryClosed(verdicts={str(function): Verdict.FAILED if why else Verdict.KEPT}, why=why)
        self._context.events.publish(event_data, port, cause=Cause.USER_RESET, at=event.at)

    # --- Scanning ---

    async def _rescan_host(self, why: str) -> None:
        complete = await self._reconcile_devices(why)
        for function in self._topology:
            if function.hotplug_capable and not self.is_taken_from_kernel(function.address):
                await self._reconcile_slot(function, why)
        self._context.set_ready()
        self._schedule_delayed_event(
            None, _RESCAN_EVENT, self._context.settings.reconcile_s if complete else self._backoff.next_delay_s()
        )

    async def _reconcile_devices(self, why: str) -> bool:
        """Bring the registry up to date. Return False if the fabric has not found every function yet."""
        await self._refresh_topology()
        complete = await self._devices.reconcile_all(self._topology, why)
        if complete:
            self._backoff.reset()
        return complete

    async def _refresh_topology(self) -> None:
        """Read the topology, and follow slots that are gone, or have moved between pciehp and the hotplug service."""
        topology = await self._fabric.read_topology()
        if not {*(self._topology.owned_ports or ())} <= {*(topology.owned_ports or ())}:
            await self._devices.reload_registry()
        self._topology = topology
        for port in tuple(self._slot_snapshot_by_port):
            if topology.find(port) is None or topology.control(port).hotplug is Owner.HOLDFAST:
                del self._slot_snapshot_by_port[port]
                self._leases.set_slot_operation(port, in_progress=False)

    def _find_slot_above(self, address: Address) -> Function | None:
        """Return the port itself or the nearest slot above it, by bus number since the function may be gone."""
        slots = (function for function in self._topology if function.hotplug_capable)
        above = (slot for slot in slots if slot.address == address or slot.routes_to(address))
        return max(above, key=lambda port: port.secondary_bus, default=None)

    async def _reconcile_slot(self, port: Function, why: str, *, link_down_logged: bool = False) -> None:
        """Publish a slot's changes, and keep polling while the kernel is working on it."""
        removal_blocked = self._deadlock_guard.guard_removal_in_progress(port.address)
        view, lease_list = await self._read_port(port)
        if view is None:  # a port that does not respond may never show the end of an operation
            self._leases.set_slot_operation(port.address, in_progress=removal_blocked)
            return
        previous = self._slot_snapshot_by_port.get(port.address)
        devices = self._devices.devices_below(port)
        current = derive_slot_state(view, previous, has_devices=bool(devices))
        for event_data in slot_change_events(view, previous, current, why, link_down_logged=link_down_logged):
            self._context.events.publish(event_data, port.address)
        self._slot_snapshot_by_port[port.address] = current
        self._deadlock_guard.set_slot_leaving(
            port.address,
            leaving=view.is_card_apparently_absent or not current.link_up or current.state in POWERING_OFF_STATES,
        )
        is_used_again = view.powered and (
            any(map(self._devices.is_enumerated, devices)) or view.is_card_apparently_absent
        )
        is_idle = not lease_list.leases and lease_list.hand_over_state is not HandOverState.RUNNING
        if port.address in lease_list.switched_off and is_used_again and is_idle:
            self._leases.clear_switched_off(port.address)
        in_progress = removal_blocked or current.state not in STEADY_STATES
        self._leases.set_slot_operation(port.address, in_progress=in_progress)
        if in_progress:
            self._schedule_delayed_event(
                port.address,
                KernelEvent(
                    kind=KernelEventType.SLOT_CHANGED, address=port.address, text=why, link_down_logged=link_down_logged
                ),
                _BUSY_SLOT_POLL_S,
            )

    async def _read_port(self, port: Function) -> tuple[PortView | None, LeaseList]:
        """Return the port's registers (None if it does not respond) and the leases that concern it."""
        registers = port_view_registers(port)
        values, lease_list = await self._fabric.read_port_state(
            port.address, [read_op(port, register) for register in registers]
        )
        return PortView.from_reads(port, registers, values), lease_list

    def _schedule_delayed_event(self, key: Hashable, event: KernelEvent, after_s: float) -> None:
        """Deliver `event` to this actor after a delay, replacing any timer with the same `key`."""
        if (timer := self._timers.pop(key, None)) is not None:
            timer.cancel()
        self._timers[key] = asyncio.get_running_loop().call_later(after_s, self.enqueue, event)

"""Base actor for a port: registers, compares, freezes and removes the functions that the port manages.

A port manages the functions below it, down to the next hotplug slot. A root complex integrated endpoint manages itself.
After each lease, every registered function is compared with the hardware, even if no slot event has latched (P3, P4).
"""

from collections import deque
from collections.abc import Mapping
from itertools import islice
from typing import Final

import msgspec

from holdfast.shared.decisions.effects import run_with_effects
from holdfast.shared.pcie import Address, Function, RegisterValue
from holdfast.shared.protocol.events import FOUND_AT_STARTUP, Event, EventType, RecoveryClosed
from holdfast.shared.protocol.fabric import FunctionResult, LeaseList, RetiredLease, Scope, Verdict
from holdfast.shared.protocol.records import Device, RecoveryState
from holdfast.shared.protocol.requests import ChannelState
from holdfast.shared.protocol.routes import User
from holdfast.shared.recovery import IdentityCheckResult
from holdfast.shared.runtime import current_trace_id, use_trace
from holdfast.shared.runtime.ports import FencedError, PortActor, RefusedError, WakeReason

from .decisions.causes import FollowedCause, follow_cause
from .decisions.lease_results import was_kept
from .decisions.managed import list_closed_leases, managed_devices, path_to_root
from .decisions.observation import CardMemory, PortObservation
from .decisions.observing import ReadPortGroups, observe_port
from .decisions.slot_policy import DEFERRED_RECONCILE_INTERVAL_S
from .host_resources import SharedHostState

_MAX_KERNEL_VERDICTS: Final = 16  # only the last lease is reported, but the verdicts of a series may come in any order
# Events of a slot's own lease that need no wake-up, because a reconcile follows them anyway.
_OWN_LEASE_EVENTS: Final = frozenset({EventType.LEASE_OPENED, EventType.LEASE_CLOSED})
_PREEMPTING_EVENT_TYPES: Final = frozenset(
    {EventType.LEASE_OPENED, EventType.LEASE_PREEMPTED, EventType.LEASE_TAKEN_OVER}
)


class DeviceTrackingActor(PortActor):
    """Actor that keeps the registry entries of one port's functions up to date and publishes changes."""

    def __init__(self, port: Address, host: SharedHostState) -> None:
        super().__init__(f"hotplug {port}", port, host.actors)
        self.host = host
        self._card_memory = CardMemory()
        self._cause = FollowedCause()
        self._unbound_functions: set[Address] = set()  # outside any lease, so their next bind starts a new generation
        self._followed_leases: set[str] = set()  # closed leases whose changes of a layout, if any, were followed
        # For records without `reported_lease`. An older lease may have been reported, or have had another card.
        self._last_leases_at_first_read: dict[Address, str] = {}
        self._earlier_rebinds: dict[Address, tuple[str, ...]] = {}  # the same: those leases at the first read
        self._recent_kernel_verdicts: deque[tuple[str, Mapping[str, Verdict]]] = deque(maxlen=_MAX_KERNEL_VERDICTS)

    def on_event(self, event: Event, wake_reason: WakeReason) -> None:
        """Schedule a reconcile if the lease or recovery may affect this port, unless hotplug itself caused it."""
        topology = self.host.topology
        if event.what is EventType.SLOT_DEFERRED:
            return
        is_at_or_above = event.port in path_to_root(self.port, topology)
        if not is_at_or_above and self.port not in path_to_root(event.port, topology):
            return
        own_prefix = self.host.lease_id_prefix(self.port)
        is_lease_of_this_instance = event.lease is not None and event.lease.startswith(own_prefix)
        if is_lease_of_this_instance and event.what in _OWN_LEASE_EVENTS:
            return
        if event.service == User.KERNEL and event.lease is not None:
            closed = event.read(RecoveryClosed)
            if closed:
                self._recent_kernel_verdicts.append((event.lease, closed.verdicts))
        if event.what in _PREEMPTING_EVENT_TYPES:
            self.recheck_lease()
        self.wake(wake_reason)

    def recheck_lease(self) -> None:
        """Check whether the current slot operation, if any, still holds its lease."""

    def act_for(self, trace_id: str | None) -> None:
        """Give this id to all that the actor does from now on, until it sees another cause. None: the work is done."""
        self._cause = self._cause._replace(trace_id=trace_id)
        current_trace_id.set(trace_id)

    # --- Reading the port ---

    @property
    def managed_devices(self) -> tuple[Device, ...]:
        """The registered, present functions that this port manages."""
        topology = self.host.topology
        port = topology.find(self.port)
        return () if port is None else managed_devices(port, topology, self.host.known_devices)

    def devices_below(self) -> tuple[Device, ...]:
        """Return all devices below the port, including those in nested slots, deepest first."""
        return self.host.registry.devices_below(self.host.topology.get(self.port))[::-1]

    async def read_observation(self, own_lease: str | None = None) -> PortObservation:
        """Read the port's registers and leases in one request.

        `own_lease` is the lease of the current slot operation, which does not count as covering the port.
        """
        while True:
            topology = self.host.topology
            known = self.host.known_devices
            logic = observe_port(
                topology.get(self.port),
                topology,
                known,
                self.host.compared_leases_by_function,
                own_lease,
                self._card_memory,
            )
            observation = await run_with_effects(logic, self._read_port_state)
            self._cause = follow_cause(self._cause, observation)
            self.act_for(self._cause.trace_id)
            for device in observation.devices:
                if device.function not in self._last_leases_at_first_read:
                    self._note_first_read(device, observation.lease_list)
            if await self._follow_new_layout(observation):
                continue
            self._card_memory = observation.memory
            for device in observation.vfs_disabled_by_software:
                await self.remove_device(device, "the VF was disabled by its physical function")
            if observation.vfs_disabled_by_software:
                continue  # the observation still lists them
            if not await self._close_orphaned_leases(observation):
                return msgspec.structs.replace(observation, is_success_logged=self._is_success_logged(observation))

    def _is_success_logged(self, observation: PortObservation) -> bool:
        """Return whether the port's last lease was a recovery by the kernel that has kept all of its devices."""
        last_lease = self._find_last_lease(self.port, observation.lease_list)
        verdicts = dict(self._recent_kernel_verdicts).get(last_lease, {})
        return set(verdicts.values()) == {Verdict.KEPT}

    def _find_last_lease(self, function: Address, lease_list: LeaseList) -> str:
        """Return the id of the last closed lease that covered a function; empty if there is none."""
        closed_leases = list_closed_leases(function, self.host.topology, lease_list)
        return closed_leases[0].lease.id if closed_leases else ""

    def _note_first_read(self, device: Device, lease_list: LeaseList) -> None:
        self._last_leases_at_first_read[device.function] = self._find_last_lease(device.function, lease_list)
        if device.reported_lease is msgspec.UNSET:
            self._earlier_rebinds[device.function] = leases_that_rebound(device.function, lease_list)

    async def _follow_new_layout(self, observation: PortObservation) -> bool:
        """Return whether a lease has changed a card's layout since the last read, which then used old offsets."""
        closed = {retired.lease.id: retired for retired in observation.lease_list.retired}
        remaining_by_lease = {
            lease: {item.function for item in retired.outcomes if item.result is not FunctionResult.REMOVED}
            for lease, retired in closed.items()
            if lease not in self._followed_leases and any(outcome.layout_change for outcome in retired.outcomes)
        }
        if not remaining_by_lease:
            self._followed_leases = set(closed)
            return False
        topology = await self.host.refresh_topology()
        for device in observation.devices:
            latest = next((retired.lease.id for retired in observation.closed_leases(device.function)), "")
            is_gone = latest in remaining_by_lease and device.function not in remaining_by_lease[latest]
            if is_gone and topology.find(device.function) is None:
                await self.remove_device(device, "the card no longer has this function")
        self._followed_leases = set(closed)
        return topology.find(self.port) is not None

    async def _read_port_state(self, effect: ReadPortGroups) -> tuple[tuple[tuple[RegisterValue, ...], ...], LeaseList]:
        values, lease_list = await self.host.fabric.read_port_state(
            effect.port, [access for group in effect.reads for access in group]
        )
        remaining = iter(values)
        return tuple(tuple(islice(remaining, len(group))) for group in effect.reads), lease_list

    async def _close_orphaned_leases(self, observation: PortObservation) -> bool:
        """Close slot operations that an earlier instance left open. They have no mask and no pending cleanup."""
        closed = False
        for orphan in observation.orphaned_slot_leases:
            try:
                await self.host.fabric.close_lease(await self.host.fabric.take_over(orphan))
                closed = True
            except (RefusedError, FencedError) as error:  # a recovery may have preempted it
                self.context.log.info(
                    "cannot close the stale lease of a previous instance",
                    port=str(self.port),
                    lease=orphan,
                    why=str(error),
                )
        return closed

    # --- Registering ---

    async def register_configured_functions(self, observation: PortObservation, why: str) -> None:
        """Register functions that are already configured (by firmware, or before a restart) without touching them."""
        for function in observation.unregistered_enabled_functions:
            driver = None if function.kind.is_bridge else await self.host.find_driver(function.address)
            await self.register_function(function, observation.lease_list, driver=driver, lease=None, why=why)

    async def register_function(
        self, function: Function, lease_list: LeaseList, *, driver: str | None, lease: str | None, why: str
    ) -> None:
        """Add a function to the registry under its parent port. Leases that closed earlier are disregarded."""
        parent_port = self.host.topology.port_above(function.address)
        port = self.port if parent_port is None else parent_port.address
        rebind_leases = leases_that_rebound(function.address, lease_list)
        last_lease = self._find_last_lease(function.address, lease_list)
        await self.host.registry.register_device(
            function, port, driver, rebind_leases, lease=lease, why=why, reported_lease=last_lease
        )
        self.host.actors.wake(function.address, WakeReason.SCHEDULED)  # its own slot, if any, was ignored so far
        self.host.compared_leases_by_function[function.address] = frozenset(
            retired.lease.id for retired in lease_list.retired
        )

    async def remove_device(self, device: Device, why: str) -> None:
        """Remove a device that is gone. The registry is updated first, because the unbind may be slow."""
        was_registered = await self.host.registry.mark_removed(device.function, lease=None, why=why)
        if was_registered and not device.identity.is_bridge and not self.host.topology.has_kernel:
            await self.host.unbind_driver(device.function, None, ChannelState.PERM_FAILURE)

    # --- Comparing ---

    async def publish_kept_devices(
        self, observation: PortObservation, *, lease: str | None = None, why: str = ""
    ) -> None:
        """Publish which devices were kept, once for the last lease that has closed.

        With `why`, the slot has changed, and `lease` is the slot operation. A device is reported under that lease if no
        other lease has closed since it was last compared.
        """
        verdicts_by_lease: dict[str, Mapping[str, Verdict] | None] = {}
        for device in self.managed_devices:
            finding = observation.identity_checks.get(device.function)
            if finding is None or not finding.responds:
                continue
            closed_ids = frozenset(closed.lease.id for closed in observation.closed_leases(device.function))
            new_ids = closed_ids.difference(self.host.compared_leases_by_function.get(device.function, ()))
            if identity := observation.new_firmware.get(device.function):
                await self.host.registry.record_firmware(device.function, identity)
            elif new_ids and finding.is_same_device and finding.accepted_changes:
                # The fabric has stored the new identity.
                function = (await self.host.refresh_topology()).get(device.function)
                await self.host.registry.set_identity(device.function, function.identity)
            retired = self._find_unreported_lease(device, observation)
            if retired is not None:
                if retired.lease.id not in verdicts_by_lease:
                    verdicts_by_lease[retired.lease.id] = await self._read_verdicts(retired)
                await self._report_lease(finding, retired, verdicts_by_lease[retired.lease.id])
            is_explained_by_lease = retired is not None and retired.lease.id in new_ids
            if why and finding.is_same_device and not is_explained_by_lease:
                self.host.registry.publish_device_kept(device, lease=lease, why=why)
            self.host.compared_leases_by_function[device.function] = closed_ids

    def _find_unreported_lease(self, device: Device, observation: PortObservation) -> RetiredLease | None:
        """Return the last closed lease of a device, unless this or an earlier process has dealt with it."""
        reported = device.reported_lease
        if reported is msgspec.UNSET:
            reported = self._last_leases_at_first_read.get(device.function, "")
        closed_leases = observation.closed_leases(device.function)
        if not closed_leases or closed_leases[0].lease.id == reported:
            return None
        return closed_leases[0]

    async def _read_verdicts(self, retired: RetiredLease) -> Mapping[str, Verdict] | None:
        """Return the verdicts of a lease's holder; None until they are known. Their event wakes this actor."""
        if self.host.topology.has_kernel and not retired.outcomes:
            # This was a recovery by the kernel. The holder does not show that if the fabric has closed the lease.
            # The kernel service keeps no journal in NATS. It names no function if it does not know the result.
            return dict(self._recent_kernel_verdicts).get(retired.lease.id) or None
        result = retired.result
        journal = None if result and result.is_abandoned else await self.host.read_journal(retired.lease)
        if journal is not None and journal.state is RecoveryState.OPEN:
            return None  # `device.kept` follows `recovery.closed`
        if result:
            return result.verdicts
        return {} if journal is None else journal.verdicts

    async def _report_lease(
        self, finding: IdentityCheckResult, retired: RetiredLease, verdicts: Mapping[str, Verdict] | None
    ) -> None:
        if verdicts is None:
            return
        why_kept = None
        if finding.is_same_device and was_kept(finding.function, retired, verdicts):
            why_kept = f"the same device responds after {retired.lease.cause}"
            if finding.accepted_changes:
                why_kept += f"; accepted identity changes: {', '.join(sorted(finding.accepted_changes))}"
        await self.host.registry.report_lease(finding.function, retired.lease.id, why_kept=why_kept)

    # --- Channels ---

    async def freeze_channels(self, why: str) -> None:
        """Freeze the channels of all devices below the port, while it is unknown whether they were removed."""
        for device in self.devices_below():
            await self._set_channel(device, ChannelState.FROZEN, None, why)

    async def update_channels(self, observation: PortObservation) -> bool:
        """Freeze the channels of devices under recovery, unfreeze the others, and record their drivers.

        Return whether a recovery's lease has closed while its driver callbacks are still pending.
        """
        await self._follow_drivers(observation)
        unfinished = False
        awaiting = observation.lease_list.pending_callbacks.functions
        for device in self.managed_devices:
            lease = observation.covering_lease(device.function)
            quarantine = observation.covering_quarantine(device.function)
            channel = ChannelState.FROZEN
            holder = None
            why = ""
            if quarantine is not None:
                channel = ChannelState.PERM_FAILURE
                holder = quarantine.lease
                why = f"quarantined: {quarantine.why}"
            elif lease is not None and lease.scope is Scope.LINK_RESET:
                holder = lease.id
                why = "covered by a lease"
            else:
                rebound = leases_that_rebound(device.function, observation.lease_list)
                known = (*device.rebound, *self._earlier_rebinds.get(device.function, ()))
                new_rebinds = [lease_id for lease_id in rebound if lease_id not in known]
                if new_rebinds:
                    await self.host.registry.record_rebind(device.function, rebound, lease=new_rebinds[0])
                finding = observation.identity_checks.get(device.function)
                may_work = finding is None or (finding.responds and not finding.is_unconfigured)
                if device.function in awaiting:
                    unfinished = True
                    why = "driver callbacks are pending"
                elif observation.are_registers_conclusive and may_work:
                    channel = ChannelState.NORMAL
                    why = "no recovery is in progress"
                else:
                    continue  # a device that the recovery could not restore stays frozen
            # The lease of a nested slot also freezes its port, which belongs to the actor above.
            nested = lease or next(iter(observation.closed_leases(device.function)), None)
            with use_trace(nested.trace_id if nested and device.identity.is_bridge else self._cause.trace_id):
                await self._set_channel(device, channel, holder, why)
        return unfinished

    async def _follow_drivers(self, observation: PortObservation) -> None:
        """Record the drivers that the kernel has now. A rebind by a lease is counted when that lease closes."""
        for device in self.managed_devices:
            driver = observation.lease_list.drivers.get(device.function)
            if driver is None or driver == (device.driver or ""):
                continue
            is_by_lease = observation.covering_lease(device.function) or observation.causes_since_comparison
            had_driver = device.driver is not None or device.function in self._unbound_functions
            is_rebind = bool(driver) and had_driver and not is_by_lease
            await self.host.registry.set_driver(device.function, driver or None, rebound=is_rebind)
            if driver or is_by_lease:
                self._unbound_functions.discard(device.function)
            else:
                self._unbound_functions.add(device.function)

    async def _set_channel(self, device: Device, channel: ChannelState, lease: str | None, why: str) -> None:
        if channel is ChannelState.NORMAL:
            self.host.working_boot_by_function[device.function] = self.host.topology.boot_id
        boot_id = self.host.working_boot_by_function.get(device.function)
        await self.host.registry.set_channel(device.function, channel, boot_id=boot_id, lease=lease, why=why)


class NonHotplugPortActor(DeviceTrackingActor):
    """Actor for a port without a hotplug slot. It compares identities and ignores link and presence."""

    async def reconcile(self, wake_reasons: frozenset[WakeReason]) -> None:
        """Remove the devices that are gone, register new ones, and report those that were kept."""
        self.take_wake_reasons()
        observation = await self.read_observation()
        self.mark_first_read_done()
        while gone := _list_removed_devices(observation):
            for device, why in gone:
                await self.remove_device(device, why)
            observation = await self.read_observation()
        await self.register_configured_functions(
            observation, FOUND_AT_STARTUP if WakeReason.START in wake_reasons else "found"
        )
        await self.publish_kept_devices(observation)
        unfinished = await self.update_channels(observation)
        if unfinished or any(observation.covering_lease(device.function) for device in observation.devices):
            self.schedule_reconcile(DEFERRED_RECONCILE_INTERVAL_S)
        else:
            self.act_for(None)


def _list_removed_devices(observation: PortObservation) -> list[tuple[Device, str]]:
    """Return the devices below a port without a slot that count as removed, each with the reason."""
    removed = []
    for device in observation.devices:
        why = observation.removal_reason(device)
        if why is not None:
            removed.append((device, why))
    return removed


def leases_that_rebound(function: Address, lease_list: LeaseList) -> tuple[str, ...]:
    """Return the recently closed leases under which the function's driver was rebound."""
    return tuple(retired.lease.id for retired in lease_list.retired if function in retired.rebound)

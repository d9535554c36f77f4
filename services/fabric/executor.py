"""Execute the effects that the fabric's commands await, in order (like the Ready loop of raft).

A ledger entry is synced before the hardware access that follows from it. Everything is synced before a reply is sent,
and events are published after that. The caller holds one of `locks`.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final

import msgspec

from holdfast.shared.decisions.effects import Effect, EffectCoroutine, run_with_effects
from holdfast.shared.pcie import NO_DEVICE, Address, Function, Owner, is_answered
from holdfast.shared.pcie.registers import DPC_STATUS, DpcStatus
from holdfast.shared.protocol.config_access import RunOperations
from holdfast.shared.protocol.fabric import KernelActivity, LeaseList, Mode, Role
from holdfast.shared.runtime import random_id, timeouts, wall_clock
from holdfast.shared.runtime.logs import register_topology
from holdfast.shared.runtime.service import ServiceContext

from .hardware.interface import Hardware
from .hardware.registers import RegisterAccessor
from .ledger.discovery import EnumerationResult, classify_by_response
from .ledger.effects import (
    AllocateFencingToken,
    AnswerEdr,
    EndFaults,
    EnumerateFunctions,
    GetMonotonicTime,
    GetWallTime,
    InjectAerError,
    KeepDiskClaims,
    ListInjectedFaults,
    ListKernelFunctions,
    PersistEntry,
    QueryAerInjector,
    QueryBlockedFunctions,
    QueryDeviceFacts,
    QueryDeviceUses,
    QueryDrivers,
    QueryIncarnations,
    QueryKernelActivity,
    QueryOtherEscalation,
    QueryPendingChanges,
    QueryRememberedCards,
    QueryResettingDrivers,
    QueryResources,
    QueryVfioFunctions,
    QueryWatchdogHandOvers,
    RecordEvent,
    SyncLedger,
)
from .ledger.entries import EventsPublished, HostInfoUpdated, LeaseGranted, LeaseRetired, LedgerEntry
from .ledger.ledger import Ledger
from .ledger.snapshot import AssignedRanges, list_assigned_ranges
from .ledger.state import EventRecorded, FabricState
from .ledger.storage import LedgerError
from .locks import FabricLocks
from .rules.escalations import EscalationClaims
from .traces import PortTraces
from .use_checks import DeviceUseChecks

_EVENT_ID_BYTES: Final = 12  # unguessable: a forged duplicate would make the stream drop the event


class EffectExecutor:
    """Executes the fabric's effects on the ledger, the registers and the event stream of one host."""

    def __init__(self, context: ServiceContext, hardware: Hardware, ledger: Ledger) -> None:
        self.locks = FabricLocks(lambda: self.state.topology)
        self.registers = RegisterAccessor(hardware)
        self._context = context
        self._hardware = hardware
        self.ledger = ledger
        self.traces = PortTraces(context, lambda: self.state)
        self.before_lease_ends: Callable[[], None] = lambda: None
        self.kernel = hardware.kernel
        self.use_checks = DeviceUseChecks(hardware.kernel)
        self.escalations = EscalationClaims()
        self.ledger_failed: asyncio.Future[LedgerError] = asyncio.get_running_loop().create_future()
        self.host_info_changed = asyncio.Event()
        self._needs_sync = False  # an appended entry must be durable before the next reply
        self._published_count = 0  # events of the state that were handed to NATS; `flush` publishes the rest
        register_topology(context.host, lambda: self.state.topology)

    @property
    def state(self) -> FabricState:
        """The fabric's durable state."""
        return self.ledger.state

    def report_ledger_failure(self, error: LedgerError) -> None:
        """Record that the ledger has failed. Any caller that executes a command may be the first to notice."""
        if not self.ledger_failed.done():
            self.ledger_failed.set_result(error)

    async def refresh_host_info(self, **changes: Any) -> None:
        """Store the hardware's description of the host in the ledger, with `changes` applied."""
        if (host := await self._hardware.read_host_info()) is not None:
            if host.mode is Mode.PROTECT:  # the protected slots are chosen at run time, and outlast a restart
                same_boot_and_mode = (self.state.mode, self.state.boot_id) == (host.mode, host.boot_id)
                changes = {"owned_ports": self.state.owned_ports if same_boot_and_mode else ()} | changes
            entry = HostInfoUpdated(**msgspec.structs.asdict(host) | changes)
            if entry.apply_to(self.state) != self.state:
                self.append_entries(entry)
                self.host_info_changed.set()

    async def keep_leased_ports_awake(self) -> None:
        """Keep the ports that the open leases mask or reset from runtime suspend, and no others."""
        leases = [item.lease for item in self.state.leases if not (item.lease.is_passive or item.from_earlier_boot)]
        await self._hardware.keep_ports_awake({port for lease in leases for port in (lease.port, *lease.masked_ports)})

    async def add_kernel_delays(self, lease_list: LeaseList) -> LeaseList:
        """Add to a lease list the kernel operations that have exceeded the hardware timeout."""
        kernel_lease_ages = {lease.port: lease.age_s for lease in lease_list.leases if lease.role is Role.KERNEL}
        delays = await self.kernel.find_slow_operations(kernel_lease_ages)
        overdue = tuple(delay for delay in delays if delay.seconds > timeouts.HARDWARE_TIMEOUT_S)
        return msgspec.structs.replace(lease_list, delays=overdue) if overdue else lease_list

    async def release_spent_claims(self) -> None:
        """End the claims on disks that no operation needs any more."""
        await self.use_checks.release_spent_claims(self.state)

    async def run_command[R](self, command: EffectCoroutine[R]) -> R:
        """Execute a command's effects in order, and return its result."""
        return await run_with_effects(command, self.execute_effect)

    async def execute_effect(self, effect: Effect[Any]) -> Any:
        """Execute one effect."""
        match effect:
            case PersistEntry():
                self.append_entries(effect.entry, *map(_with_id_and_time, effect.events), sync=effect.sync)
                if effect.sync:
                    self._sync_ledger_if_needed()
                if isinstance(effect.entry, LeaseGranted | LeaseRetired):  # before the mask, and after the unmask
                    await self.keep_leased_ports_awake()
                return self.state
            case RecordEvent():
                self.record_event(effect.event)
                return self.state
            case SyncLedger():
                return self.ledger.sync()
            case AllocateFencingToken():
                return self.state.last_token + 1
            case GetMonotonicTime() | GetWallTime():
                return wall_clock() if isinstance(effect, GetWallTime) else asyncio.get_running_loop().time()
        return await self._execute_bookkeeping_effect(effect)

    async def _execute_bookkeeping_effect(self, effect: Effect[Any]) -> Any:
        match effect:
            case QueryDeviceUses():
                return self.use_checks.take_result_or_start(effect.functions, effect.claim_for)
            case KeepDiskClaims():
                return self.use_checks.keep_claims(effect.lease, effect.functions)
            case QueryRememberedCards():
                return await self.kernel.read_remembered_cards()
            case QueryOtherEscalation():
                now = asyncio.get_running_loop().time()
                return self.escalations.find_conflict(effect.port, effect.escalation, self.state.topology, now)
            case ListInjectedFaults():
                return self.traces.list_injected(effect.port)
            case EndFaults():
                return self.traces.end_faults(effect.port, effect.faults, effect.lease)
        return await self._execute_hardware_effect(effect)

    async def _execute_hardware_effect(self, effect: Effect[Any]) -> Any:
        match effect:
            case EnumerateFunctions():
                return await self.enumerate_functions(effect.behind, effect.owner_of)
            case ListKernelFunctions():
                return await self._hardware.enumerate(effect.behind)
            case QueryResources():
                return await self._hardware.read_resources(effect.function)
            case QueryDeviceFacts():
                return await self._hardware.read_device_facts(effect.function)
            case QueryDrivers():
                return self.kernel.read_drivers(effect.functions)
            case AnswerEdr():
                return await self._hardware.answer_edr(effect.port, effect.status)
            case RunOperations():
                expected = {} if effect.is_read_only else self.state.expected_incarnations
                return await self.registers.execute_operations(effect.operations, self.state.topology, expected)
        return await self._execute_kernel_query(effect)

    async def _execute_kernel_query(self, effect: Effect[Any]) -> Any:
        topology = self.state.topology
        match effect:
            case QueryIncarnations():
                return dict.fromkeys(effect.functions, NO_DEVICE) | self.kernel.read_inodes(effect.functions)
            case QueryVfioFunctions():
                return self.kernel.filter_passthrough(effect.functions)
            case QueryResettingDrivers():
                return await self.kernel.find_resetting_drivers(effect.functions)
            case QueryBlockedFunctions():
                return self.kernel.blocked_functions()
            case QueryPendingChanges():
                return self.kernel.pending_change_ages()
            case QueryWatchdogHandOvers():
                return frozenset(filter(self.kernel.is_watchdog_handing_over, effect.slots))
            case QueryAerInjector():
                return self.kernel.can_inject_errors()
            case InjectAerError():
                return self.kernel.inject_error(effect.error)
            case QueryKernelActivity():
                ports = effect.ports if topology.kernel_recovers or effect.in_any_mode else ()
                return await self.get_recovery_activity(ports)
        raise AssertionError(f"the fabric cannot execute {effect}")

    async def get_recovery_activity(self, ports: Collection[Address]) -> dict[Address, KernelActivity]:
        """Return the kernel's activity at each port. The recovery of a contained one may be queued behind any other."""
        topology = self.state.topology
        activity = dict(await self.kernel.get_recovery_activity(ports, topology))
        for port in filter(None, map(topology.find, ports if self.kernel.has_running_recovery() else ())):
            if activity[port.address] is KernelActivity.IDLE and port.capabilities.dpc:
                status = await self.registers.read(port.address, port.register_offset(DPC_STATUS), DPC_STATUS.width)
                if is_answered(status) and status & DpcStatus.TRIGGER:
                    activity[port.address] = KernelActivity.POSSIBLY_RECOVERING
        return activity

    async def clear_command_completed(self, port: Function) -> None:
        """Clear Command Completed without a lease, unless pciehp may be waiting for it."""
        if self.state.topology.control(port.address).errors is Owner.HOLDFAST:
            await self.registers.clear_command_completed(port)

    async def list_subtree(self, top: Address) -> tuple[Address, ...]:
        """Return a port and the functions below it that are present now."""
        port = self.state.topology.find(top)  # None: the port is gone, and its subtree with it
        addresses = await self._hardware.enumerate(top)
        return tuple(address for address in addresses if address == top or (port and port.routes_to(address)))

    async def enumerate_functions(
        self, behind: Address | None = None, owner_of: str | None = None
    ) -> EnumerationResult:
        """Execute `EnumerateFunctions`."""
        addresses = await (self._hardware.enumerate() if behind is None else self.list_subtree(behind))
        reserved = self.state.list_reserved_functions(except_for=owner_of).intersection(addresses)
        inodes = self.kernel.read_inodes(addresses)  # first, so that no old card's snapshot gets a new card's inode
        ranges = await self._read_assigned_ranges(inodes.keys() - reserved)  # likewise
        images = await self.registers.read_config_images([item for item in addresses if item not in reserved])
        if self.state.topology.has_kernel:  # the simulator has no device memory
            images = await self.registers.add_msix_tables(images)
        result = classify_by_response(images, self.state.acpiphp)
        identities = ((item, self.kernel.read_enumerated_identity(item)) for item in result.unresponsive_functions)
        return msgspec.structs.replace(
            result,
            snapshots=tuple(
                msgspec.structs.replace(
                    item,
                    inode=inodes.get(item.function.address, msgspec.UNSET),
                    ranges=ranges.get(item.function.address, msgspec.UNSET),
                )
                for item in result.snapshots
            ),
            not_ready_functions=result.not_ready_functions | reserved,
            silent_endpoints={item: ids for item, ids in identities if ids},
        )

    async def _read_assigned_ranges(self, functions: Iterable[Address]) -> dict[Address, AssignedRanges]:
        return {item: list_assigned_ranges(await self._hardware.read_resources(item)) for item in sorted(functions)}

    def append_entries(self, *entries: LedgerEntry, sync: bool = True) -> None:
        """Write entries to the ledger. They become durable with the next sync."""
        if any(isinstance(entry, LeaseRetired) for entry in entries):
            self.before_lease_ends()
        self.traces.follow_entries(entries)
        self.ledger.append(*entries)
        self._needs_sync = self._needs_sync or sync

    def record_event(self, event: EventRecorded) -> None:
        """Append an event to the ledger. It survives a process crash at once, and a power loss after the next sync."""
        self.append_entries(_with_id_and_time(event), sync=False)

    def _sync_ledger_if_needed(self) -> None:
        if self._needs_sync:
            self.ledger.sync()
            self._needs_sync = False

    def sync_and_publish(self) -> None:
        """Sync the ledger, publish new events, and drop from the state those that JetStream has stored."""
        if self._published_count and not self._context.bus.statistics().events_pending:
            self.append_entries(EventsPublished(count=self._published_count), sync=False)
            self._published_count = 0
        self._sync_ledger_if_needed()
        for event in self.state.unpublished_events[self._published_count :]:
            self._publish_event(event)
        self._published_count = len(self.state.unpublished_events)
        if self.ledger.needs_compaction:
            self.ledger.compact()

    def _publish_event(self, event: EventRecorded) -> None:
        """Publish an event. After a ledger failure only log it: the lease is closed and published after the repair."""
        if self.ledger.failure is None:
            self._context.events.publish_raw(
                event.event_type,
                event.data,
                event.port,
                lease=event.lease,
                cause=event.cause,
                at=event.at,
                dedup_id=event.id,
                trace_id=event.trace_id,
            )
        else:
            data = msgspec.to_builtins(event.data)
            self._context.log.info(event.event_type, port=str(event.port), lease=event.lease, data=data, recorded=False)


def _with_id_and_time(event: EventRecorded) -> EventRecorded:
    """Return the event with the current time, and with a new id unless it has one."""
    return msgspec.structs.replace(event, id=event.id or random_id(_EVENT_ID_BYTES), at=wall_clock())

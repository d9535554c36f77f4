"""Take the configured ports from a real host's kernel, and return them when they are no longer configured.

The settings name root ports, because error messages arrive there: the owner of a root port owns its whole subtree. The
ledger records a port before it is taken. So the next fabric always knows which ports to return, including one that is
started only for that (`--put-back`).

A port is returned under an ordinary lease. The lease closes on verified devices, so the kernel detects real changes and
no false ones (P3, P4). A port that another lease covers is returned after that lease has closed.

In mode protect only pciehp is taken, and `protection` chooses and returns the slots.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator, MutableMapping
from typing import Final

import structlog

from holdfast.shared.pcie import Address, Function, Owner, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Refused
from holdfast.shared.protocol.config_access import RunOperations, modify_op, read_op, run_operations
from holdfast.shared.protocol.fabric import (
    Close,
    Closed,
    Mode,
    Open,
    Opened,
    Operation,
    PortService,
    Priority,
    Role,
    Scope,
    Verb,
)
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.runtime import cancel_and_wait, make_trace_id

from .executor import EffectExecutor
from .hardware.interface import ResetMechanisms
from .leases.closing import close_lease
from .leases.opening import open_lease
from .ledger.effects import PersistEntry, QueryPendingChanges
from .ledger.entries import PortTakenFromKernel, ResetsDisabled
from .ledger.ledger import Ledger
from .ledger.state import FABRIC_HOLDER_NAME, FabricState
from .locks import SubtreeKey
from .protection import SlotProtection
from .renaming import SlotRenamer
from .rules.masking import is_slot_power_changing

# Bandwidth control is unbound too: since Linux 6.13 it clears the bit that shows that a link was up between two polls.
_SERVICES_TO_UNBIND: Final = PortService.HOTPLUG | PortService.AER | PortService.DPC | PortService.BANDWIDTH
_DPC_TRIGGER_FIELD: Final = reg.DpcControl.TRIGGER_ON_FATAL | reg.DpcControl.TRIGGER_ON_NONFATAL  # both set is reserved
# The fields that the kernel's services clear when they are unbound: register, mask, and the value to set if the field
# is zero. Interrupts stay disabled, because no driver would handle them.
_REPORTING_FIELDS: Final = (
    *((reg.DEVICE_CONTROL, int(bit), int(bit)) for bit in reg.ERROR_REPORTING),
    (reg.DPC_CONTROL, int(_DPC_TRIGGER_FIELD), int(reg.DpcControl.TRIGGER_ON_FATAL)),
)
_RETURN_LEASE_TIMEOUT_S: Final = 10.0  # the lease is closed immediately

_log = structlog.get_logger()


class DisabledResetStore(MutableMapping[Address, tuple[ResetMechanisms, ...]]):
    """The reset methods and VFIO drivers that are temporarily disabled, by port.

    Each change is synced to the ledger.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger

    def _by_port(self) -> dict[Address, tuple[ResetMechanisms, ...]]:
        return {taken.port: taken.mechanisms for taken in self._ledger.state.disabled_resets}

    def __getitem__(self, port: Address) -> tuple[ResetMechanisms, ...]:
        return self._by_port()[port]

    def __setitem__(self, port: Address, methods: tuple[ResetMechanisms, ...]) -> None:
        if self.get(port, ()) != methods:
            self._ledger.append(ResetsDisabled(port=port, mechanisms=methods))
            self._ledger.sync()

    def __delitem__(self, port: Address) -> None:
        self[port] = ()

    def __iter__(self) -> Iterator[Address]:
        return iter(self._by_port())

    def __len__(self) -> int:
        return len(self._by_port())


class PortOwnershipReconciler:
    """Makes the owner of each port match `FabricState.owned_ports`. It does nothing on the simulator."""

    def __init__(self, executor: EffectExecutor, protection: SlotProtection) -> None:
        self._executor = executor
        self.protection = protection
        self._renamer = SlotRenamer(executor, protection)
        self._refused_ports: set[Address] = set()  # to be returned; the refusal has been logged
        self._protection_work_due = asyncio.Event()

    async def reconcile_locked(self) -> None:
        """Take the configured ports from the kernel, and return the others. The caller must hold the host lock."""
        state = self._executor.state
        if not state.topology.has_kernel:
            return
        if state.mode is Mode.PROTECT:
            await self._executor.run_command(_return_error_services(state))
            ports_to_own = await self.protection.reconcile()
        else:
            ports_to_own = frozenset(
                port.address
                for port in state.topology
                if state.topology.control(port.address).hotplug is Owner.HOLDFAST
            )
            if self._executor.ledger.failure is None:  # otherwise no record would show which ports to return
                await self._executor.run_command(_take_ports_from_kernel(state, state.topology))
            await self._executor.run_command(
                _enable_error_reporting(self._executor.state, self._executor.state.topology)
            )
            self.protection.warn_at_risk()
        await self._renamer.rename_slots()
        await self._executor.run_command(_record_returned_ports(self._executor.state, ports_to_own))
        if state.mode is not Mode.PROTECT:
            to_return = await self._executor.run_command(_find_ports_to_return(self._executor.state, ports_to_own))
            self._refused_ports &= to_return.keys()
            for top, ports in to_return.items():
                await self._return_to_kernel(top, ports, ports_to_own)
            if to_return:
                await self._renamer.rename_slots()
                await self._executor.run_command(_record_returned_ports(self._executor.state, ports_to_own))
        self._executor.sync_and_publish()
        self.protection.renew_watchdog()

    @property
    def has_ports_to_manage(self) -> bool:
        """Whether any port is, or is to be, taken from the kernel, or a slot has to get its name back."""
        state = self._executor.state
        return state.mode is Mode.PROTECT or bool(
            state.owned_ports or state.taken_ports or self._renamer.list_renamings()
        )

    async def reconcile(self) -> None:
        """Take the host lock and call `reconcile_locked`, unless there is nothing to do."""
        if self.has_ports_to_manage:
            await self.protection.inspect_slots()
            async with self._executor.locks.lock_host():
                await self.reconcile_locked()

    async def reconcile_subtree(self, root: SubtreeKey) -> None:
        """Follow a change below a root port. The host lock is needed only if a port may have to change its owner."""
        if not self.has_ports_to_manage:
            return
        async with self._executor.locks.lock_subtree(root):
            is_done = root is not None and await self._update_subtree(root)
        if not is_done or self._renamer.list_renamings():
            await self.reconcile()

    async def _update_subtree(self, root: Address) -> bool:
        """Set up the functions below a root port. The caller holds the subtree's lock.

        Return False if a full reconcile is needed instead.
        """
        executor = self._executor
        state = self._executor.state
        if state.topology.find(root) is None:
            return False
        taken = {record.port for record in state.taken_ports if executor.locks.subtree_of(record.port) == root}
        if state.mode is Mode.PROTECT:
            self.protection.renew_watchdog()  # it has to know the new cards
            return await self.protection.is_subtree_settled(root, taken)
        if any(state.topology.control(port).hotplug is Owner.KERNEL for port in taken):
            return False
        if executor.ledger.failure is None:
            await executor.run_command(_take_ports_from_kernel(state, state.topology.subtree(root)))
        await executor.run_command(_enable_error_reporting(executor.state, state.topology.subtree(root)))
        executor.sync_and_publish()
        return True

    async def run(self, hardware_available: asyncio.Event) -> None:
        """In mode protect, follow the hotplug service, take slots and renew the watchdog until cancelled."""
        # The renewals do not wait for the other work, which may wait for a reset.
        renewals = asyncio.create_task(self._renew_watchdog_periodically(hardware_available), name="watchdog")
        renewals.add_done_callback(lambda _: self._protection_work_due.set())
        suspends = asyncio.create_task(self._watch_suspends(hardware_available), name="suspends")
        try:
            while not renewals.done():
                await self._protection_work_due.wait()
                if self.protection.needs_reconcile() or self._renamer.is_retry_due:
                    await self.reconcile()
                if self.protection.has_settled_slots():
                    await self.protection.take_settled_slots()
                self._protection_work_due.clear()
            renewals.result()
        finally:
            await cancel_and_wait(renewals, suspends)

    async def _watch_suspends(self, hardware_available: asyncio.Event) -> None:
        await hardware_available.wait()
        if self._executor.state.mode is Mode.PROTECT:
            await self._executor.kernel.watch_suspends(self._preparing_suspend)

    @contextlib.asynccontextmanager
    async def _preparing_suspend(self) -> AsyncIterator[bool]:
        """Yield whether the host may sleep during the block.

        Waiting for a hold is useless, because systemd has frozen its tool by now, perhaps in the middle of a flash.
        """
        leases = (lease_state.lease for lease_state in self._executor.state.leases)
        if held := [str(lease.port) for lease in leases if lease.priority is Priority.HOLD]:
            _log.warning("refused a suspend of the host", ports=held, why="a hold is open; try again when it has ended")
            yield False
        else:
            async with self.protection.lending_all_slots() as may_sleep:
                yield may_sleep

    async def _renew_watchdog_periodically(self, hardware_available: asyncio.Event) -> None:
        while True:
            await hardware_available.wait()
            if self._executor.state.mode is Mode.PROTECT:
                if not self._executor.locks.is_lock_stuck():  # otherwise the watchdog has to return the slots
                    self.protection.renew_watchdog()
                if self.protection.needs_reconcile() or self.protection.has_settled_slots():
                    self._protection_work_due.set()
            if self._renamer.is_retry_due:
                self._protection_work_due.set()
            await self.protection.wait_for_renewal()

    async def return_all_ports(self) -> None:
        """Return every port that no lease covers to the kernel, at an orderly shutdown."""
        if self._executor.state.taken_ports or self._renamer.list_renamings():
            async with self._executor.locks.lock_host():
                self.protection.give_up_all_slots()
                await self._executor.refresh_host_info(owned_ports=())
                await self.reconcile_locked()
                self.protection.renew_watchdog(is_last=True)

    async def _return_to_kernel(
        self, top: Address, ports: tuple[Address, ...], ports_to_own: frozenset[Address]
    ) -> None:
        """Rebind the kernel's services to a port and to the ports below it. Idempotent."""
        state = self._executor.state
        request = Open(
            id=f"return-{top.token}-{state.last_token}",
            port=top,
            priority=Priority.USER,
            scope=Scope.DRIVER_CALLBACKS,
            cause=Cause.ORPHAN_REPAIR,
            holder=FABRIC_HOLDER_NAME,
            heartbeat_timeout_s=_RETURN_LEASE_TIMEOUT_S,
            trace_id=make_trace_id(),
        )
        reply: Opened | Closed | Refused = await self._executor.run_command(
            open_lease(state, request, Role.COORDINATOR)
        )
        if isinstance(reply, Opened):
            closing = close_lease(self._executor.state, Close(token=reply.lease.token), Role.COORDINATOR)
            reply = await self._executor.run_command(closing)
        if isinstance(reply, Refused):
            if top not in self._refused_ports:
                self._refused_ports.add(top)
                _log.warning("cannot return the port to the kernel yet; will retry", port=str(top), why=reply.message)
            return
        await self._executor.run_command(_bind_other_services(self._executor.state, ports, ports_to_own))


async def _take_ports_from_kernel(state: FabricState, scope: Iterable[Function]) -> None:
    """Unbind the kernel's services from every port in `scope` that Holdfast owns."""
    busy = await QueryPendingChanges()
    owned = [
        candidate
        for candidate in scope
        if candidate.is_port and state.topology.control(candidate.address).hotplug is Owner.HOLDFAST
    ]
    ports = [function.address for function in owned if function.address not in busy]
    bound = await run_operations(Operation(verb=Verb.BOUND_SERVICES, function=port) for port in ports)
    already_taken = {record.port: record.services for record in state.taken_ports}
    for port, services in zip(ports, bound, strict=True):
        taken = PortService(services if is_answered(services) else 0) & _SERVICES_TO_UNBIND
        if taken and not await is_slot_power_changing(state.topology.get(port)):
            await PersistEntry(PortTakenFromKernel(port=port, services=taken | already_taken.get(port, 0)))
            await RunOperations((Operation(verb=Verb.UNBIND, function=port, value=taken),))
            _log.info("kernel port services unbound", port=str(port), services=taken.name)


async def _return_error_services(state: FabricState) -> None:
    """Rebind the kernel's AER and DPC services where a fabric in mode own has left them unbound."""
    for taken in state.taken_ports:
        if others := PortService(taken.services) & ~PortService.HOTPLUG:
            await RunOperations((Operation(verb=Verb.BIND, function=taken.port, value=others),))
            (unbound,) = await run_operations((Operation(verb=Verb.UNBOUND_SERVICES, function=taken.port),))
            if is_answered(unbound) and not unbound & others:
                await PersistEntry(PortTakenFromKernel(port=taken.port, services=taken.services & PortService.HOTPLUG))


async def _enable_error_reporting(state: FabricState, scope: Iterable[Function]) -> None:
    """Enable error reporting, and DPC for fatal errors, on the owned functions in `scope` that no lease covers.

    Do nothing if the firmware owns these registers.
    """
    if state.firmware_first:
        return
    functions = [
        candidate
        for candidate in scope
        if state.topology.control(candidate.address).hotplug is Owner.HOLDFAST
        and not state.leases_covering(candidate.address)
    ]
    fields = [(function, *row) for function in functions for row in _REPORTING_FIELDS if function.has_register(row[0])]
    values = await run_operations(read_op(function, register) for function, register, _, _ in fields)
    missing = tuple(
        modify_op(function, register, mask=field, value=bits)
        for (function, register, field, bits), value in zip(fields, values, strict=True)
        if is_answered(value) and not value & field
    )
    if missing:
        await RunOperations(missing)


async def _bind_other_services(
    state: FabricState, ports: tuple[Address, ...], ports_to_own: frozenset[Address]
) -> None:
    """Rebind the kernel's services other than hotplug, which closing the lease has already rebound."""
    taken = {record.port: PortService(record.services) for record in state.taken_ports}
    for port in (port for port in ports if port in taken):  # the others have left with their switch
        await RunOperations((Operation(verb=Verb.BIND, function=port, value=taken[port] & ~PortService.HOTPLUG),))
    for port, missing in (await _record_returned_ports(state, ports_to_own)).items():
        if port in ports:
            _log.warning("some kernel port services could not be rebound", port=str(port), without=missing.name)


async def _record_returned_ports(state: FabricState, ports_to_own: frozenset[Address]) -> dict[Address, PortService]:
    """Record the ports whose kernel services are all bound again. Return the missing services of the others."""
    busy = await QueryPendingChanges()
    returning = [
        taken
        for taken in state.taken_ports
        if taken.port not in ports_to_own and taken.port not in busy
        # A lease unbinds pciehp again if its port is enumerated anew, and relies on this record for the rebind.
        if all(lease.is_passive for lease in state.leases_covering(taken.port))
    ]
    unbound = await run_operations(Operation(verb=Verb.UNBOUND_SERVICES, function=taken.port) for taken in returning)
    missing_by_port = {}
    for taken, services in zip(returning, unbound, strict=True):
        if missing := PortService(services if is_answered(services) else 0) & taken.services:
            missing_by_port[taken.port] = missing
        else:
            await PersistEntry(PortTakenFromKernel(port=taken.port))
            _log.info("port returned to the kernel", port=str(taken.port), services=PortService(taken.services).name)
    return missing_by_port


async def _find_ports_to_return(
    state: FabricState, ports_to_own: frozenset[Address]
) -> dict[Address, tuple[Address, ...]]:
    """Return the taken ports that are no longer wanted and that no lease covers, grouped by their topmost port.

    Skip a group if the kernel is busy with all of its ports: it may be returning them already.
    """
    busy = await QueryPendingChanges()
    ports = [
        taken.port
        for taken in state.taken_ports
        if taken.port not in ports_to_own and not state.leases_covering(taken.port)
    ]
    by_top: dict[Address, tuple[Address, ...]] = {}
    for port in ports:
        top = next(above for above in reversed(state.topology.path_to_root(port)) if above in ports)
        by_top[top] = (*by_top.get(top, ()), port)
    return {top: ports for top, ports in by_top.items() if not set(ports) <= busy.keys()}

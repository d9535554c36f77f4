"""Follow the hardware: enumerate it after a change, and continue the work that was waiting for it."""

import asyncio

import structlog

from holdfast.shared.pcie import Address

from .executor import EffectExecutor
from .hardware.vectors import DPC_SERVICE, services_on_vector
from .interrupts import InterruptNotifier
from .leases.closing import handle_edr_notification, resume_interrupted_work
from .leases.pending_masks import clear_pending_masks
from .leases.refresh import has_moved_bars, rescan_functions
from .ledger.entries import EdrOpened
from .locks import SubtreeKey
from .port_owner import PortOwnershipReconciler
from .rescan_retries import RescanRetries

_log = structlog.get_logger()


class HardwareChangeHandler:
    """Handles the events of one host's hardware.

    The caller of `on_hardware_available` and `on_edr_notification` holds the host lock. The others take their own.
    """

    def __init__(
        self,
        executor: EffectExecutor,
        port_owner: PortOwnershipReconciler,
        interrupts: InterruptNotifier,
        rescan_retries: RescanRetries,
    ) -> None:
        self.enumerated = asyncio.Event()  # set while the hardware is available and enumerated
        self.hardware_lost = asyncio.Event()  # set from the loss of the hardware to the next enumeration
        self._executor = executor
        self._locks = executor.locks
        self._port_owner = port_owner
        self._interrupts = interrupts
        self._rescan_retries = rescan_retries

    def on_hardware_lost(self) -> None:
        """Record that the hardware no longer responds."""
        self.enumerated.clear()
        self.hardware_lost.set()

    async def on_hardware_available(self) -> None:
        """Enumerate, refresh the snapshots that no lease covers, then finish interrupted closes and masks."""
        machine_id = self._executor.state.topology.machine_id
        await self._executor.refresh_host_info()
        is_other_machine = machine_id != self._executor.state.topology.machine_id
        await self._executor.keep_leased_ports_awake()
        if await self._rescan(None, frozenset()):
            for slot in (port for port in self._executor.state.topology if port.slot_capabilities is not None):
                await self._executor.clear_command_completed(slot)
            await self._executor.run_command(resume_interrupted_work(self._executor.state))
            await self._port_owner.reconcile_locked()
            self.hardware_lost.clear()
            self.enumerated.set()
        self._executor.sync_and_publish()
        for function in self._executor.state.topology:
            if services := services_on_vector(function):  # an interrupt is not raised again after a restart
                await self._interrupts.publish_notification(function, services)
        for function in self._executor.state.topology.functions[:1] if is_other_machine else ():
            await self._interrupts.publish_notification(function, (), topology_changed=True)

    async def on_functions_changed(self, functions: frozenset[Address]) -> None:
        """Enumerate the subtrees of these functions again, and continue the work that may have waited for them."""
        await self._executor.refresh_host_info()
        subtrees = {self._locks.subtree_of(function): function for function in functions}
        for subtree, function in subtrees.items():
            # Without a root port above it, a function may be a new root port itself.
            async with self._locks.lock_host() if subtree is None else self._locks.lock_subtree(subtree):
                changed = frozenset(other for other in functions if self._locks.subtree_of(other) == subtree)
                await self._rescan(None if subtree is None else function, changed)
                self._port_owner.protection.on_functions_changed(functions)
                await self._resume_subtree(subtree)
            await self._port_owner.reconcile_subtree(subtree)
        for subtree in subtrees:
            if subtree is not None and (root := self._executor.state.topology.find(subtree)) is not None:
                async with self._locks.lock_subtree(subtree):
                    await self._interrupts.notify_topology_change(root)

    async def on_driver_changed(self, function: Address) -> None:
        """Take new snapshots if a probe has moved a BAR, and with it perhaps the windows of the bridges above."""
        if await self._executor.run_command(has_moved_bars(self._executor.state, function)):
            await self.on_functions_changed(frozenset({function}))

    async def _rescan(self, below: Address | None, changed: frozenset[Address]) -> bool:
        """Enumerate the subtree of a function, or the host. Return False if no function responds at all."""
        unread: set[Address] = set()
        state = await self._executor.run_command(rescan_functions(self._executor.state, below, unread))
        find = self._executor.state.topology.find
        self._rescan_retries.update(changed, {address for address in unread if address in changed or not find(address)})
        return state is not None

    async def on_service_bound(self, port: Address) -> None:
        """Mask the port again if a lease covers it, and record its return to the kernel otherwise."""
        subtree = self._locks.subtree_of(port)
        async with self._locks.lock_subtree(subtree):
            await self._resume_subtree(subtree)
        await self._port_owner.reconcile_subtree(subtree)

    async def _resume_subtree(self, subtree: SubtreeKey) -> None:
        await self._executor.run_command(
            resume_interrupted_work(self._executor.state, lambda port: self._locks.subtree_of(port) == subtree)
        )
        self._executor.sync_and_publish()

    async def clear_pending_masks(self) -> None:
        """Try the pending masks again. A port can respond again without any event."""
        roots = {record.path[0].address for record in self._executor.state.list_unwanted_masks()}
        for root in sorted(roots):
            async with self._locks.lock_subtree_of(root):
                await self._executor.run_command(clear_pending_masks(self._executor.state, {root}.__contains__))
                self._executor.sync_and_publish()

    async def on_edr_notification(self, port: Address) -> None:
        """Record the firmware's EDR notification, then notify dpc. An unknown port cannot be recovered."""
        if port not in self._executor.state.open_edr_ports:
            self._executor.append_entries(EdrOpened(port=port))
        if self.enumerated.is_set():
            await self._executor.run_command(handle_edr_notification(self._executor.state, port))
        self._executor.sync_and_publish()
        function = self._executor.state.topology.find(port)
        if function is None:
            _log.warning("ignored a firmware notification for an unknown port", port=str(port))
            return
        await self._interrupts.publish_notification(function, (DPC_SERVICE,))

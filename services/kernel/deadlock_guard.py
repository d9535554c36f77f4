"""Monitor removals that are blocked in the kernel, and prevent them from deadlocking the host."""

import asyncio
from dataclasses import dataclass
from typing import Final

from holdfast.shared.linux import (
    HostUnreadableError,
    RemovalBlocker,
    SysfsError,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.runtime import OnOffSetting, cancel_and_wait, start_tracked_task
from holdfast.shared.runtime.service import ServiceContext

from .deadlock import DeadlockAction, choose_deadlock_action, make_deadlock_finding
from .interface import HostKernel
from .leases import KernelActivityLeases

_REPORT_DELAY_S: Final = 3.0  # a program needs a moment to release its card, which is not worth reporting


@dataclass
class BlockedRemoval:
    """A removal that pciehp has started and cannot finish, and the action chosen for it."""

    action: DeadlockAction
    blocked_since: float  # loop time
    vfio_driver_by_function: dict[Address, str]
    reported: bool = False


class DeadlockGuard:
    """Detects pciehp removals that are blocked, and reports them or unbinds the VFIO driver before they deadlock."""

    def __init__(self, context: ServiceContext, kernel: HostKernel, leases: KernelActivityLeases) -> None:
        self._context = context
        self._kernel = kernel
        self._leases = leases
        self._blocked_removal_by_port: dict[Address, BlockedRemoval] = {}
        self._ports_with_leaving_card: set[Address] = set()  # ports whose card is gone or being powered off
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Stop waiting. An unbind that has started continues in the kernel."""
        await cancel_and_wait(*self._tasks)

    def set_slot_leaving(self, port: Address, *, leaving: bool) -> None:
        """Record whether the port's registers show that its card is gone or is being powered off."""
        (self._ports_with_leaving_card.add if leaving else self._ports_with_leaving_card.discard)(port)

    def has_vfio_driver(self, port: Address) -> bool:
        """Return whether a function below the port has a VFIO driver, or may have one."""
        try:
            return bool(self._kernel.find_vfio_drivers(port))
        except HostUnreadableError:
            return True

    def guard_removal_in_progress(self, port: Address) -> bool:
        """Return whether the kernel is removing a slot's card. If that could deadlock the host, prevent it."""
        try:
            return self._guard_removal(port)
        except HostUnreadableError:
            return port in self._blocked_removal_by_port  # the last known state

    def _guard_removal(self, port: Address) -> bool:
        removal = self._kernel.find_removal_blocker(port)
        if removal is None:
            self._blocked_removal_by_port.pop(port, None)
            return False
        self._leases.set_slot_operation(port, in_progress=True)
        now = asyncio.get_running_loop().time()
        settings = self._context.settings
        may_write = settings.mode is not Mode.OBSERVE and settings.rescue is OnOffSetting.ON
        # On a shared interrupt the removal may be another port's, and an unbind would take a healthy card from its
        # guest.
        confirmed = port in self._ports_with_leaving_card or not self._kernel.shares_interrupt(port)
        action = choose_deadlock_action(
            waits_for_lock=removal is RemovalBlocker.RESCAN_REMOVE_LOCK and confirmed, may_write=may_write
        )
        blocked = self._blocked_removal_by_port.get(port)
        if blocked is None or blocked.action is not action:
            self._blocked_removal_by_port[port] = blocked = self._start_tracking(action, port, now)
        if not blocked.reported and now - blocked.blocked_since >= _REPORT_DELAY_S:
            start_tracked_task(self._tasks, self._publish_finding(blocked, port))
            blocked.reported = True
        return True

    def _start_tracking(self, action: DeadlockAction, port: Address, now: float) -> BlockedRemoval:
        vfio_driver_by_function = self._kernel.find_vfio_drivers(port)
        if action is DeadlockAction.UNBIND:  # at once: the program may exit at any moment
            for function, driver in vfio_driver_by_function.items():
                start_tracked_task(self._tasks, self._unbind_vfio_driver(function, driver))
        return BlockedRemoval(action, now, vfio_driver_by_function)

    async def _publish_finding(self, blocked: BlockedRemoval, port: Address) -> None:
        """Publish which processes block the removal."""
        try:
            programs = await self._kernel.describe_vfio_users(blocked.vfio_driver_by_function)
        except HostUnreadableError:
            blocked.reported = False
            return
        if programs:
            finding = make_deadlock_finding(blocked.action, blocked.vfio_driver_by_function, programs)
            self._context.events.publish(
                finding, port, lease=self._leases.slot_lease_id(port), cause=Cause.ORPHAN_REPAIR
            )

    async def _unbind_vfio_driver(self, function: Address, driver: str) -> None:
        try:
            await self._kernel.unbind_vfio_driver(function, driver)
        except SysfsError as error:
            self._context.log.warning("driver unbind failed", function=str(function), why=str(error))

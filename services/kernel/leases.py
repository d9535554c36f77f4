"""Represent the kernel's own operations as leases, so that Holdfast waits for them and users can see them.

Such a lease masks nothing and has no pending cleanup. If one of Holdfast's leases covers the port, the fabric refuses
the kernel's, and the kernel's operation is published as happening inside that lease.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Refused
from holdfast.shared.protocol.fabric import Open, Opened, Priority, Role, Scope
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.runtime import BusError, cancel_and_wait, random_id, start_tracked_task, wait_for_first
from holdfast.shared.runtime.ports import FabricClient, FencedError, LeaseHandle, RefusedError, keep_alive
from holdfast.shared.runtime.service import ServiceContext

from .traces import KernelTraces

KERNEL_HOLDER_NAME: Final = "kernel"
LEASE_ID_SUFFIX_BYTES: Final = 4
_RETRY_DELAY_S: Final = 0.1


class KernelActivityLeases:
    """Opens and closes the leases of the host's kernel, and holds one for each of its slot operations."""

    def __init__(self, context: ServiceContext) -> None:
        self.next_close = asyncio.Event()  # set, and replaced, when this process has stopped holding a lease
        self._context = context
        self.fabric: Final = FabricClient(context.bus, context.host, Role.KERNEL, KERNEL_HOLDER_NAME)
        self.traces: Final = KernelTraces(context)
        self._slot_operations: dict[Address, tuple[str, asyncio.Future[None]]] = {}  # (lease id, finished)
        self._tasks: set[asyncio.Task[None]] = set()
        self._own_lease_ids: set[str] = set()

    async def close_leftover_leases(self) -> None:
        """Close the leases that this process does not hold. A scan finds the kernel's current operations."""
        for lease in (await self.fabric.list_leases()).leases:
            if lease.role is Role.KERNEL and lease.id not in self._own_lease_ids:
                try:
                    await self.fabric.close_lease(await self.fabric.take_over(lease.id))
                except (RefusedError, FencedError) as error:
                    self._context.log.info("leftover lease not closed", lease=lease.id, why=str(error))

    async def close(self) -> None:
        """Stop sending heartbeats. Open leases then expire, or the next process closes them."""
        await cancel_and_wait(*self._tasks)

    def set_slot_operation(self, port: Address, *, in_progress: bool) -> None:
        """Hold a lease while the kernel is enabling or disabling a slot, and close it afterwards."""
        if in_progress and port not in self._slot_operations:
            finished = asyncio.get_running_loop().create_future()
            command = self.make_open_command(port, Priority.SLOT_OPERATION, Cause.SLOT_OPERATION)
            self._slot_operations[port] = command.id, finished
            start_tracked_task(self._tasks, self._track_slot_operation(command, finished))
        elif not in_progress and port in self._slot_operations:
            self._slot_operations.pop(port)[1].set_result(None)

    def clear_switched_off(self, port: Address) -> None:
        """Have the fabric forget that a slot is off on request. If that fails, the next scan repeats it."""
        start_tracked_task(self._tasks, self.refresh_slot(port, clears_switched_off=True))

    async def refresh_slot(self, port: Address, *, clears_switched_off: bool = False) -> None:
        """Open and close a lease, which makes the fabric read the slot's card again. A busy slot is skipped."""
        reply = await self.try_open(self.make_open_command(port, Priority.SLOT_OPERATION, Cause.SLOT_OPERATION))
        if isinstance(reply, Opened):
            async with self.hold(reply) as handle:
                if clears_switched_off:
                    await self.fabric.execute(handle, (), switched_off=False)

    def slot_lease_id(self, port: Address) -> str | None:
        """Return the id of the lease for the kernel's current operation on a slot, or None."""
        return self._slot_operations[port][0] if port in self._slot_operations else None

    def make_open_command(
        self, port: Address, priority: Priority, cause: str, lease_id: str = "", trace_of: str = ""
    ) -> Open:
        """Return the request for a lease; without `lease_id`, with a new id. It has the trace of lease `trace_of`."""
        lease_id = lease_id or make_lease_id(port, random_id(LEASE_ID_SUFFIX_BYTES))
        return Open(
            id=lease_id,
            trace_id=self._context.traces.of_lease(trace_of) or self.assign_trace(lease_id, port, priority),
            port=port,
            priority=priority,
            scope=Scope.NO_MASK,
            cause=cause,
            holder=KERNEL_HOLDER_NAME,
            heartbeat_timeout_s=self._context.settings.allowed_s,
        )

    def assign_trace(self, lease_id: str, port: Address, priority: Priority) -> str:
        """Return the trace of a lease. Its events may be published before it is opened."""
        traces = self._context.traces
        begin = self.traces.begin_error if priority is Priority.RECOVERY else self.traces.begin_slot_operation
        trace_id = traces.of_lease(lease_id) or begin(port)
        traces.note_lease(lease_id, trace_id)
        return trace_id

    async def try_open(self, command: Open) -> Opened | Refused | None:
        """Request a lease. Return None if the fabric does not respond; the kernel proceeds in any case."""
        self._own_lease_ids.add(command.id)
        try:
            reply = await self.fabric.open_lease(command)
        except BusError as error:
            self._context.log.warning(
                "cannot open a lease for a kernel operation", port=str(command.port), why=str(error)
            )
            return None
        if isinstance(reply, Refused):
            self._own_lease_ids.discard(command.id)
        return reply

    @contextlib.asynccontextmanager
    async def hold(self, opened: Opened) -> AsyncIterator[LeaseHandle]:
        """Send heartbeats while the block runs. Then close the lease, unless `handle.lost` is set."""
        handle = LeaseHandle(opened.lease)
        try:
            async with keep_alive(self.fabric, handle):
                yield handle
                if not handle.lost.is_set():
                    await self.fabric.close_lease(handle)
        except (BusError, FencedError, RefusedError) as error:
            self._context.log.warning("lease not closed, it will expire", lease=handle.id, why=str(error))
        finally:
            self._own_lease_ids.discard(handle.id)
            self.next_close.set()
            self.next_close = asyncio.Event()

    async def abandon(self, lease_id: str) -> None:
        """Close a lease whose request got no reply. A fabric that was waiting for its disk opens it later."""
        self._own_lease_ids.discard(lease_id)
        with contextlib.suppress(BusError, RefusedError):  # it then expires
            await self.close_leftover_leases()

    async def _track_slot_operation(self, command: Open, finished: asyncio.Future[None]) -> None:
        while _is_held_by_kernel(reply := await self.try_open(command)):  # a recovery may end before the operation
            await wait_for_first(finished, timeout_s=_RETRY_DELAY_S)
            if finished.done():
                return
        if isinstance(reply, Opened):
            async with self.hold(reply) as handle:
                await wait_for_first(finished, handle.lost.wait())


def _is_held_by_kernel(reply: Opened | Refused | None) -> bool:
    blocker = reply.lease if isinstance(reply, Refused) else None
    return blocker is not None and blocker.holder == KERNEL_HOLDER_NAME and blocker.cause != Cause.SLOT_OPERATION


def make_lease_id(port: Address, suffix: str) -> str:
    """Return the id of a lease of the kernel."""
    return f"k-{port.token}-{suffix}"

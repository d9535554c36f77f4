"""The fabric's server: route each request, take the lock that it needs, execute it, and reply.

On the simulator everything goes through this actor's mailbox. On a real host only events about the whole host do.
Requests about a port go through the mailbox of its subtree, and heartbeats and queries need neither a mailbox nor a
lock.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final, cast

import structlog

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Message, Reason, Refused, fabric, make_refusal
from holdfast.shared.protocol.events import LeaseRefused
from holdfast.shared.protocol.fabric import Priority, Role
from holdfast.shared.protocol.procedures import ApplyReset, RollForward
from holdfast.shared.protocol.released_names import released_name
from holdfast.shared.runtime import Actor, cancel_and_wait, start_tracked_task, timeouts, wait_for_first
from holdfast.shared.runtime.metrics import GaugeSample
from holdfast.shared.runtime.metrics import _gauges as gauges
from holdfast.shared.runtime.service import ServiceContext, actor_gauges

from .executor import EffectExecutor
from .expiry import LeaseExpiry
from .gauges import lease_gauges
from .hardware.interface import (
    EdrNotified,
    FunctionsChanged,
    Hardware,
    HardwareAvailable,
    HardwareEvent,
    HardwareLost,
    HotplugIgnored,
    InterruptRaised,
    PortServiceBound,
)
from .hardware.vectors import DPC_SERVICE, services_on_vector
from .hold_clients import HoldClientTracker
from .interrupts import InterruptNotifier
from .leases.acknowledge import clear_acknowledged_errors
from .leases.closing import close_lease, handle_edr_notification, resume_interrupted_work
from .leases.commands import (
    find_closed_by_holder,
    handle_revoke,
    set_pending_callbacks,
    take_over_lease,
    validate_fencing_token,
)
from .leases.execute import execute_command
from .leases.opening import open_lease, preview_lease
from .leases.queries import (
    build_topology_reply,
    covering_ports_filter,
    list_leases,
    read_port_states,
    read_registers,
    with_lease_list_fields,
)
from .leases.refresh import rescan_functions
from .ledger.effects import make_event
from .ledger.entries import EdrOpened
from .ledger.ledger import Ledger
from .ledger.state import FabricState
from .ledger.storage import LedgerError
from .locks import SubtreeKey
from .mailbox import FabricMessage, PortReadBatch, PortReadBatcher, RequestWithRole
from .orphan_watch import OrphanMaskMonitor
from .polling import InterruptPoller
from .port_owner import PortOwnershipReconciler
from .procedure_runner import ProcedureRunner
from .protection import SlotProtection
from .rescan_retries import RescanRetries
from .rules.heartbeats import HeartbeatTracker, client_activity_key, heartbeat_age, quarantine_activity_key
from .subtree_mailboxes import SubtreeMailboxes, functions_in_request
from .topology_replies import TopologyReplyFilter
from .use_checks import UseCheckPendingError

_OPEN_LEASES_POLL_S: Final = 0.1  # between two checks for open leases after a ledger failure
_MAX_CONCURRENT_QUERIES: Final = 256
_STOPPING_REFUSAL: Final = make_refusal(Reason.STOPPING, "the fabric service is stopping; retry the request")
_USE_CHECK_REFUSAL: Final = make_refusal(
    Reason.USE_CHECK_PENDING, "the check for processes that use the device is still running"
)
_log = structlog.get_logger()


class FabricServer(Actor[FabricMessage]):
    """The authority on one host's leases. Once `ledger_failed` is set, it accepts no more commands."""

    def __init__(self, context: ServiceContext, hardware: Hardware, ledger: Ledger) -> None:
        super().__init__("fabric")
        self._context = context
        self._hardware = hardware
        self._executor = EffectExecutor(context, hardware, ledger)
        self._activity = HeartbeatTracker()
        self.ledger_failed = self._executor.ledger_failed
        self.enumerated = asyncio.Event()  # set while the hardware is available and enumerated
        self.hardware_lost = asyncio.Event()  # set from the loss of the hardware to the next enumeration
        self._procedures = ProcedureRunner(self._executor, self._activity)
        grace_s = context.settings.grace_s
        self._hold_clients = HoldClientTracker(self._executor, self._activity)
        self._expiry = LeaseExpiry(self._executor, self._procedures, self._activity, self._hold_clients, grace_s)
        self._orphan_watch = OrphanMaskMonitor(self._executor)
        self._interrupts = InterruptNotifier(context, self._executor, partial(self.enqueue, urgent=True))
        self._protection = SlotProtection(
            self._executor, hardware.kernel, context.settings, self._interrupts.notify_topology_change
        )
        self.port_owner = PortOwnershipReconciler(self._executor, self._protection)
        self._polling = InterruptPoller(self._executor, self._interrupts.publish_notification)
        self._deferred_replies: set[asyncio.Task[None]] = set()  # for example, waiting for a use check
        self._read_batcher = PortReadBatcher(partial(self.enqueue, urgent=True))
        self._locks = self._executor.locks
        self._mailboxes = SubtreeMailboxes(
            self.receive, self.refuse_message, partial(self.enqueue, HardwareAvailable())
        )
        self._query_tasks: set[asyncio.Task[None]] = set()
        self._rescan_retries = RescanRetries(self.on_hardware_event)
        self._topology_replies = TopologyReplyFilter()
        self._open_refusal_by_lease: dict[str, Refused] = {}  # leases closed at once because masking failed

    def submit(self, role_request: RequestWithRole) -> bool:
        """Accept a request. Return False if too many are queued."""
        is_port_read = isinstance(role_request.request.message, fabric.ReadPortState)
        if not self._locks.is_split or not self.enumerated.is_set():  # a request must not overtake the start
            return (
                self._read_batcher.add_request(role_request.request)
                if is_port_read
                else self.enqueue(role_request, urgent=role_request.is_urgent)
            )
        if not self.ledger_failed.done() and self._accept_heartbeat(role_request):
            start_tracked_task(self._deferred_replies, role_request.request.respond(fabric.HeartbeatAck()))
            return True
        subtrees = self._subtrees_of_request(role_request.request.message)
        if len(subtrees) == 1:
            mailbox = self._mailboxes[subtrees.pop()]
            return (
                mailbox.read_batcher.add_request(role_request.request)
                if is_port_read
                else mailbox.enqueue(role_request, urgent=role_request.is_urgent)
            )
        # A progress report gets here only if a lock is stuck. Reject it, so that the slots return to pciehp.
        if isinstance(role_request.request.message, fabric.HotplugProgress):
            return False
        if len(self._query_tasks) >= _MAX_CONCURRENT_QUERIES:
            return False
        start_tracked_task(self._query_tasks, self._run_query(role_request))
        return True

    def _accept_heartbeat(self, role_request: RequestWithRole) -> bool:
        """Accept a valid heartbeat without a lock. If its lock is stuck it has to queue, so that its sender notices."""
        message = role_request.request.message
        if isinstance(message, fabric.HotplugProgress) and not self._locks.is_lock_stuck():
            self._protection.on_progress()
            return True
        if not isinstance(message, fabric.Heartbeat | fabric.ClientHeartbeat) or role_request.role is None:
            return False
        if any(map(self._locks.is_lock_stuck, functions_in_request(message, self._executor.state))):
            return False
        if isinstance(message, fabric.ClientHeartbeat):
            return self._hold_clients.accept_heartbeat_without_lock(message)
        lease_state = validate_fencing_token(self._executor.state, message.token, role_request.role)
        if isinstance(lease_state, Refused):
            return False
        self._activity.record_heartbeat(lease_state.lease.id, asyncio.get_running_loop().time())
        return True

    def _subtrees_of_request(self, message: Message) -> set[SubtreeKey]:
        return set(map(self._locks.subtree_of, functions_in_request(message, self._executor.state)))

    def _lock_for_request(self, message: Message) -> AbstractAsyncContextManager[None]:
        """Return the lock that a request needs. A request about no open lease is only refused or answered again."""
        subtrees = self._subtrees_of_request(message) if self._locks.is_split else set()
        if len(subtrees) == 1:
            return self._locks.lock_subtree(subtrees.pop())
        return (
            self._locks.lock_host()
            if subtrees and isinstance(message, fabric.AcknowledgeErrors)
            else self._locks.lock_for_reading()
        )

    async def _run_query(self, role_request: RequestWithRole) -> None:
        try:
            await self.receive(role_request)
        except Exception as crash:  # noqa: BLE001 - as an actor's supervisor does; the requester repeats its request
            _log.error("request crashed", request=released_name(type(role_request.request.message)), exc_info=crash)

    async def on_start(self) -> None:
        """Enumerate the hardware, and finish any interrupted work."""
        now = asyncio.get_running_loop().time()
        for key in _heartbeat_keys_in_use(self._executor.state):
            self._activity.record_heartbeat(key, now)
        await self._run_locked(self._on_hardware_available(), self._locks.lock_host())
        if (failure := self._executor.ledger.failure) is not None:
            self._executor.report_ledger_failure(failure)

    async def receive(self, message: FabricMessage) -> None:
        """Handle one request, interrupt or notification, or the return or loss of the hardware."""
        match message:
            case RequestWithRole() | PortReadBatch() if self.ledger_failed.done():
                await self.refuse_message(message)
            case RequestWithRole():
                await self._run_locked(self._handle_request(message), self._lock_for_request(message.request.message))
            case PortReadBatch():
                await self._run_locked(self._read_port_states(message), self._lock_for_batch(message))
            case InterruptRaised():
                await self._run_locked(
                    self._interrupts.handle_interrupt(message), self._locks.lock_subtree_of(message.function)
                )
            case EdrNotified():
                await self._run_locked(self._on_edr_notification(message.port), self._locks.lock_host())
            case HardwareAvailable():
                await self._run_locked(self._on_hardware_available(), self._locks.lock_host())
            case FunctionsChanged():
                await self._run_locked(self._on_functions_changed(message.functions), contextlib.nullcontext())
            case PortServiceBound():
                await self._run_locked(self._on_service_bound(message.port), contextlib.nullcontext())
            case HardwareLost():
                self.enumerated.clear()
                self.hardware_lost.set()

    async def refuse_message(self, message: FabricMessage) -> None:
        """Refuse a request that is still in the mailbox at shutdown."""
        if isinstance(message, RequestWithRole):
            await message.request.respond(_STOPPING_REFUSAL)
        elif isinstance(message, PortReadBatch):
            for request in (message.batcher or self._read_batcher).take_requests(message):
                await request.respond(_STOPPING_REFUSAL)

    async def run(self) -> None:
        """Run the mailbox and the background tasks until cancelled. If any of them exits, the fabric stops."""
        tasks = [
            asyncio.create_task(super().run(), name="mailbox"),
            asyncio.create_task(self._expiry.run(self.enumerated), name="lease expiry"),
            asyncio.create_task(self._run_periodically(self._orphan_watch.scan), name="orphans"),
        ]
        if self._hardware.kernel is not None:
            tasks.append(asyncio.create_task(self._run_periodically(self.port_owner.reconcile), name="owner"))
            tasks.append(asyncio.create_task(self._polling.run(self.enumerated), name="polling"))
            tasks.append(asyncio.create_task(self._run_slot_protection(), name="protection"))
        try:
            await wait_for_first(*tasks)
            for task in tasks:
                if task.done():
                    task.result()
        finally:
            await cancel_and_wait(*tasks, *self._deferred_replies, *self._query_tasks)
            self._rescan_retries.stop()
            await self._mailboxes.stop()
            await self._polling.stop()
            if self._executor.use_checks is not None:
                await self._executor.use_checks.stop()
            self._hold_clients.close()
            await self._procedures.stop()

    async def _run_periodically(self, check: Callable[[], Awaitable[None]]) -> None:
        """Call `check` at every reconcile interval while the hardware is available, until the ledger fails."""
        try:
            while True:
                await self.enumerated.wait()
                await check()
                await asyncio.sleep(self._context.settings.reconcile_s)
        except LedgerError as error:
            self._executor.report_ledger_failure(error)

    async def _run_slot_protection(self) -> None:
        try:
            await self.port_owner.run(self.enumerated)
        except LedgerError as error:
            self._executor.report_ledger_failure(error)

    async def drain_leases_after_ledger_failure(self) -> None:
        """Wait until no lease is open. Call this only after the ledger has failed and serving has stopped.

        No holder gets a reply, so each considers its lease lost. Lease expiry then closes them, with the state kept in
        memory.
        """
        await self._procedures.stop()
        self._executor.ledger.switch_to_memory()
        while self._executor.state.leases:
            self._expiry.expire_overdue_leases()
            await asyncio.sleep(_OPEN_LEASES_POLL_S)

    def read_gauges(self) -> Iterator[GaugeSample]:
        """Yield the current metrics of the leases, the ledger and the mailboxes."""
        host = self._context.host
        yield from lease_gauges(self._executor.state, self._activity, host, asyncio.get_running_loop().time())
        yield gauges.ORPHAN_MASKS_GAUGE.make_sample(len(self._orphan_watch.orphans), host)
        yield gauges.LEDGER_BYTES_GAUGE.make_sample(self._executor.ledger.size, host)
        yield from actor_gauges(
            host,
            self.name,
            (self.statistics(), *(mailbox.statistics() for mailbox in self._mailboxes.started_mailboxes)),
        )

    async def _run_locked(self, work: Coroutine[Any, Any, None], lock: AbstractAsyncContextManager[None]) -> None:
        """Run `work` under a lock. Set `ledger_failed` if the ledger fails."""
        try:
            async with lock:
                await work
        except LedgerError as error:
            self._executor.report_ledger_failure(error)
        finally:
            work.close()  # if cancelled while waiting for the lock, it was never started

    async def _handle_request(self, role_request: RequestWithRole) -> None:
        if role_request.request.is_expired and not role_request.is_fenced_command:
            # A requester that times out repeats its request. If expired requests were executed first on a host that is
            # briefly slow, every later reply would be late too. An expired acknowledgement would also clear errors that
            # were latched in between.
            _log.debug("dropped an expired request", request=released_name(type(role_request.request.message)))
            return
        try:
            reply = await self._dispatch_request(role_request)
        except UseCheckPendingError as pending:
            start_tracked_task(self._deferred_replies, self._reply_after_use_check(role_request, pending))
            return
        if reply is None:
            self._executor.sync_and_publish()
            return  # a procedure, which replies when it finishes
        if isinstance(reply, Refused):
            self._record_refusal(role_request, reply)
        self._executor.sync_and_publish()
        await role_request.request.respond(reply)

    async def _reply_after_use_check(self, role_request: RequestWithRole, pending: UseCheckPendingError) -> None:
        """Wait for a use check without the lock, and execute the request again. Ask for a retry if the check is slow.

        The requester must get a reply before it gives up on the fabric, and the coordinator handles no other request
        for the port until then.
        """
        message = role_request.request.message
        timeout_s = min(
            timeouts.FABRIC_REPLY_TIMEOUT_S,
            message.heartbeat_timeout_s if isinstance(message, fabric.Open) else math.inf,
        )
        await wait_for_first(
            pending.check, timeout_s=pending.started + timeout_s / 2 - asyncio.get_running_loop().time()
        )
        if role_request.request.is_expired:  # the result is left for the repetition of this request
            return
        if pending.check.done():
            await self.receive(role_request)
        else:
            await role_request.request.respond(_USE_CHECK_REFUSAL)

    def _lock_for_batch(self, batch: PortReadBatch) -> AbstractAsyncContextManager[None]:
        """Return the lock for a batch of port reads. A batch from the main mailbox may span the host."""
        return (
            self._locks.lock_host()
            if batch.batcher in {None, self._read_batcher}
            else self._lock_for_request(batch.requests[0].message)
        )

    async def _read_port_states(self, batch: PortReadBatch) -> None:
        """Answer a batch of ReadPortState requests with one pass over the hardware."""
        batcher = batch.batcher or self._read_batcher
        requests = batcher.take_requests(batch)
        state = self._executor.state
        now = asyncio.get_running_loop().time()
        queries = [cast("fabric.ReadPortState", request.message) for request in requests]
        protection = {query.port: await self._protection.describe_port(query.port) for query in queries}
        replies = await self._executor.run_command(read_port_states(state, queries, self._activity, now))
        batcher.record_duration(started=now)
        self._executor.sync_and_publish()
        for request, query, reply in zip(requests, queries, replies, strict=True):
            if isinstance(reply, Refused):
                self._record_refusal(RequestWithRole(request, None), reply)
            await request.respond(with_lease_list_fields(reply, protection[query.port]))

    async def _dispatch_request(self, role_request: RequestWithRole) -> Message | None:
        """Execute a request on the current state. Return its reply, or None if a procedure will reply later."""
        message = role_request.request.message
        role = role_request.role
        state = self._executor.state
        if isinstance(message, fabric.DumpConfigSpace):
            return await self._dump_config_space(message)
        if isinstance(message, fabric.ListLeases):
            self._hold_clients.count_live_processes_as_heartbeats()
            now = asyncio.get_running_loop().time()
            return await self._executor.add_kernel_delays(
                list_leases(state, self._activity, now, covering_ports_filter(state, message.port))
            )
        if isinstance(message, fabric.GetTopology):
            topology_reply = build_topology_reply(state)
            topology_reply = (
                await self._protection.add_mode_support(topology_reply)
                if message.include_support is True
                else topology_reply
            )
            topology_reply = (
                await self._executor.add_device_names(topology_reply)
                if message.include_names is True
                else topology_reply
            )
            return self._topology_replies.narrow_reply(topology_reply, message)
        if isinstance(message, fabric.ReadRegisters):
            return await self._executor.run_command(read_registers(state, message))
        if isinstance(message, fabric.PreviewLease):
            return await self._executor.run_command(preview_lease(state, message))
        if isinstance(message, fabric.AcknowledgeErrors):
            return await self._executor.run_command(clear_acknowledged_errors(state, message))
        assert role is not None, "commands are served by role"
        if isinstance(message, fabric.ClientHeartbeat):
            return await self._hold_clients.accept_or_refuse_heartbeat(message)
        if isinstance(message, ApplyReset | RollForward):
            procedure_reply: Message | None = await self._procedures.start_or_join(role_request.request, message, role)
            return procedure_reply
        reply: Message = await self._execute_command(message, role)
        self._count_as_heartbeat(message, reply)
        return reply

    async def _execute_command(self, message: Message, role: Role) -> Message:
        state = self._executor.state
        match message:
            case fabric.Open():
                return await self._open_lease(message, role)
            case fabric.Execute():
                return await self._executor.run_command(execute_command(state, message, role))
            case fabric.TakeOver():
                now = asyncio.get_running_loop().time()
                heartbeat_age_s = heartbeat_age(self._activity.get_times(message.id, now), now)
                return await self._executor.run_command(
                    take_over_lease(state, message, role, heartbeat_age_s=heartbeat_age_s)
                )
            case fabric.Close():
                closed = await self._executor.run_command(close_lease(state, message, role))
                self._protection.renew_watchdog()
                return closed
            case fabric.SetPendingCallbacks():
                return await self._executor.run_command(set_pending_callbacks(state, message, role))
            case fabric.RevokeClient():
                if not isinstance(revoked := validate_fencing_token(state, message.token, role), Refused):
                    self._hold_clients.stop_tool(revoked.lease)  # first: the revocation erases the secret
                return await self._executor.run_command(handle_revoke(state, message, role))
            case fabric.HandOver() | fabric.HotplugProgress() | fabric.HotplugHeartbeat():
                return await self._protection.handle_command(message)
            case fabric.Heartbeat():
                lease_state = validate_fencing_token(state, message.token, role)
                return lease_state if isinstance(lease_state, Refused) else fabric.HeartbeatAck()
        raise AssertionError(f"{type(message).__name__} is served, but not handled")

    async def _open_lease(self, request: fabric.Open, role: Role) -> Message:
        """Open a lease. If a new lease cannot mask one of its slots, close it again and refuse the request."""
        if (refused := self._open_refusal_by_lease.get(request.id)) is not None:
            return refused  # a duplicate, sent because masking was slow: `fenced` would stop the requester from waiting
        was_open = self._executor.state.lease_by_id(request.id) is not None  # a tool may be running under it
        reply = await self._executor.run_command(open_lease(self._executor.state, request, role))
        self._protection.renew_watchdog()  # before the holder can start a reset that pciehp must not see
        lease_state = self._executor.state.lease_by_id(request.id)
        if not isinstance(reply, Refused) or reply.reason is not Reason.NOT_MASKED or lease_state is None or was_open:
            return reply
        await self._executor.run_command(
            close_lease(self._executor.state, fabric.Close(token=lease_state.lease.token), role)
        )
        refused = make_refusal(Reason.LEASE_CONFLICT, reply.message)
        closed_ids = {closed.retired.lease.id for closed in self._executor.state.ended_leases}
        self._open_refusal_by_lease = {
            lease: why for lease, why in self._open_refusal_by_lease.items() if lease in closed_ids
        } | {request.id: refused}
        return refused

    def _count_as_heartbeat(self, message: Message, reply: Message) -> None:
        """Record that the holder is alive: every accepted command counts as a heartbeat."""
        state, now = self._executor.state, asyncio.get_running_loop().time()
        token = getattr(message, "token", None)
        if isinstance(reply, fabric.Opened | fabric.TakenOver):
            self._activity.record_heartbeat(reply.lease.id, now)
        elif not isinstance(reply, Refused) and token is not None:
            lease_state = state.lease_by_token(token)
            if lease_state is not None:
                self._activity.record_heartbeat(lease_state.lease.id, now)
        for quarantine in state.quarantines:
            self._activity.record_heartbeat(quarantine_activity_key(quarantine.port), now)
        self._activity.retain_only(_heartbeat_keys_in_use(state))

    def _record_refusal(self, role_request: RequestWithRole, refused: Refused) -> None:
        """Publish an event for a refused command. A refused query or hand-over is only logged.

        A heartbeat that was in flight while its own holder closed the lease is harmless, and is not reported.
        """
        message, state = role_request.request.message, self._executor.state
        if (
            isinstance(message, fabric.Heartbeat)
            and role_request.role
            and find_closed_by_holder(state, message.token, role_request.role)
        ):
            _log.debug("heartbeat received for a closed lease", token=message.token)
            return
        port = getattr(message, "port", None)
        if refused.lease is not None:
            port = Address.parse(refused.lease.port)
        command = released_name(type(message)).lower()
        if port is None or role_request.role is None or isinstance(message, fabric.HandOver):
            self._context.log.info("refused", command=command, reason=str(refused.reason), why=refused.message)
            return
        event = LeaseRefused(command=command, reason=str(refused.reason), why=refused.message, role=role_request.role)
        lease = None if refused.lease is None else refused.lease.id
        self._executor.record_event(make_event(event, port, lease, getattr(message, "cause", None)))

    async def _dump_config_space(self, request: fabric.DumpConfigSpace) -> Message:
        if self._executor.state.topology.find(request.function) is None:
            return make_refusal(Reason.UNKNOWN_PORT, f"no function at {request.function}")
        (config,) = (await self._executor.registers.read_config_images((request.function,))).values()
        return fabric.ConfigSpaceDump(function=request.function, config=config)

    # --- Hardware ---

    async def _on_hardware_available(self) -> None:
        """Enumerate, refresh the snapshots that no lease covers, then finish interrupted closes and masks."""
        await self._executor.refresh_host_info()
        if await self._rescan(None, frozenset()):
            for slot in (port for port in self._executor.state.topology if port.slot_capabilities is not None):
                await self._executor.clear_command_completed(slot)
            await self._executor.run_command(resume_interrupted_work(self._executor.state))
            await self.port_owner.reconcile_locked()
            self.hardware_lost.clear()
            self.enumerated.set()
        self._executor.sync_and_publish()
        for function in self._executor.state.topology:
            if services := services_on_vector(function):  # an interrupt is not raised again after a restart
                await self._interrupts.publish_notification(function, services)

    async def _on_functions_changed(self, functions: frozenset[Address]) -> None:
        """Enumerate the subtrees of these functions again, and continue the work that may have waited for them."""
        await self._executor.refresh_host_info()
        subtrees = {self._locks.subtree_of(function): function for function in functions}
        for subtree, function in subtrees.items():
            # Without a root port above it, a function may be a new root port itself.
            async with self._locks.lock_host() if subtree is None else self._locks.lock_subtree(subtree):
                changed = frozenset(other for other in functions if self._locks.subtree_of(other) == subtree)
                await self._rescan(None if subtree is None else function, changed)
                self._protection.on_functions_changed(functions)
                await self._resume_subtree(subtree)
            await self.port_owner.reconcile_subtree(subtree)
        for subtree in subtrees:
            if subtree is not None and (root := self._executor.state.topology.find(subtree)) is not None:
                async with self._locks.lock_subtree(subtree):
                    await self._interrupts.notify_topology_change(root)

    async def _rescan(self, below: Address | None, changed: frozenset[Address]) -> bool:
        """Enumerate the subtree of a function, or the host. Return False if no function responds at all."""
        unread: set[Address] = set()
        state = await self._executor.run_command(rescan_functions(self._executor.state, below, unread))
        find = self._executor.state.topology.find
        self._rescan_retries.update(changed, {address for address in unread if address in changed or not find(address)})
        return state is not None

    async def _on_service_bound(self, port: Address) -> None:
        """Mask the port again if a lease covers it, and record its return to the kernel otherwise."""
        subtree = self._locks.subtree_of(port)
        async with self._locks.lock_subtree(subtree):
            await self._resume_subtree(subtree)
        await self.port_owner.reconcile_subtree(subtree)

    async def _resume_subtree(self, subtree: SubtreeKey) -> None:
        await self._executor.run_command(
            resume_interrupted_work(self._executor.state, lambda port: self._locks.subtree_of(port) == subtree)
        )
        self._executor.sync_and_publish()

    def on_hardware_event(self, event: HardwareEvent) -> bool:
        """Accept an event from the hardware. Return False if a mailbox is full."""
        match event:
            case InterruptRaised():
                self._interrupts.on_interrupt(event)
                return True
            case HotplugIgnored():
                self._protection.on_hotplug_ignored()
                return True
            case FunctionsChanged() if self._locks.is_split and self.enumerated.is_set():
                by_subtree: dict[SubtreeKey, set[Address]] = {}
                for function in event.functions:
                    by_subtree.setdefault(self._locks.subtree_of(function), set()).add(function)
                queued = [
                    self._mailboxes[subtree].enqueue(FunctionsChanged(frozenset(functions)))
                    for subtree, functions in by_subtree.items()
                ]
                return all(queued)
            case PortServiceBound() if self.enumerated.is_set():
                return self._mailboxes[self._locks.subtree_of(event.port)].enqueue(event)
        return self.enqueue(event)

    async def _on_edr_notification(self, port: Address) -> None:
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


def _heartbeat_keys_in_use(state: FabricState) -> frozenset[str]:
    return frozenset(
        (
            *(lease_state.lease.id for lease_state in state.leases),
            *(
                client_activity_key(lease_state.lease.id)
                for lease_state in state.leases
                if lease_state.lease.priority is Priority.HOLD
            ),
            *(quarantine_activity_key(record.port) for record in state.quarantines),
        )
    )

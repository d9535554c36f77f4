"""The fabric's server: put each message in its mailbox, take the lock that it needs, and pass it to its handler.

Requests and events about a port go through the mailbox of its subtree. Events about the whole host go through this
actor's own. Heartbeats, and queries that span subtrees, need neither a mailbox nor a lock.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final

import structlog

from holdfast.shared.health import LEDGER_COMPONENT
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason, fabric, make_refusal
from holdfast.shared.protocol.released_names import released_name
from holdfast.shared.runtime import (
    Actor,
    cancel_and_wait,
    report_crash,
    start_tracked_task,
    timeouts,
    wait_for_first,
    wall_clock,
)
from holdfast.shared.runtime.metrics import GaugeSample
from holdfast.shared.runtime.metrics import _gauges as gauges
from holdfast.shared.runtime.service import ServiceContext, actor_gauges

from .executor import EffectExecutor
from .expiry import LeaseExpiry
from .gauges import lease_gauges
from .hardware.interface import (
    DriverChanged,
    EdrNotified,
    FaultInjected,
    FunctionsChanged,
    Hardware,
    HardwareAvailable,
    HardwareEvent,
    HardwareLost,
    HotplugIgnored,
    InterruptRaised,
    PortServiceBound,
)
from .hardware_changes import HardwareChangeHandler
from .hold_clients import HoldClientTracker
from .interrupts import InterruptNotifier
from .ledger.ledger import Ledger
from .ledger.storage import LedgerError
from .locks import SubtreeKey
from .mailbox import FabricMessage, PortReadBatch, RequestWithRole
from .orphan_watch import OrphanMaskMonitor
from .polling import InterruptPoller
from .port_owner import PortOwnershipReconciler
from .procedure_runner import ProcedureRunner
from .protection import SlotProtection
from .request_handler import RequestHandler, heartbeat_keys_in_use
from .rescan_retries import RescanRetries
from .routing import RequestKind, RequestRoute, route_request
from .rules.heartbeats import HeartbeatTracker
from .subtree_mailboxes import SubtreeMailboxes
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
        self._executor = executor = EffectExecutor(context, hardware, ledger)
        self._locks = executor.locks
        self._activity = activity = HeartbeatTracker()
        activity.restore_quarantine_ages(executor.state.quarantines, asyncio.get_running_loop().time(), wall_clock())
        self._procedures = ProcedureRunner(executor, activity)
        self._hold_clients = HoldClientTracker(executor, activity)
        self._orphan_watch = OrphanMaskMonitor(executor)
        self._interrupts = InterruptNotifier(context, executor, self._enqueue_interrupt)
        self._protection = SlotProtection(executor, context.settings, self._interrupts.notify_topology_change)
        grace_s = context.settings.grace_s
        renew_watchdog = self._protection.renew_watchdog
        self._expiry = LeaseExpiry(executor, self._procedures, activity, self._hold_clients, grace_s, renew_watchdog)
        self.port_owner = PortOwnershipReconciler(executor, self._protection)
        self._polling = InterruptPoller(
            executor, hardware, self._interrupts.publish_notification, self._protection.on_slot_event
        )
        self._rescan_retries = RescanRetries(self.on_hardware_event)
        self._changes = HardwareChangeHandler(executor, self.port_owner, self._interrupts, self._rescan_retries)
        self._requests = RequestHandler(
            context, executor, activity, self._procedures, self._hold_clients, self._protection
        )
        self._mailboxes = SubtreeMailboxes(
            self._receive_after_start, self.refuse_message, partial(self.enqueue, HardwareAvailable())
        )
        self._started = asyncio.Event()
        self._query_tasks: set[asyncio.Task[None]] = set()
        self._deferred_replies: set[asyncio.Task[None]] = set()  # for example, waiting for a use check
        self.ledger_failed = executor.ledger_failed
        self.enumerated = self._changes.enumerated
        self.hardware_lost = self._changes.hardware_lost

    # --- Into the mailboxes ---

    def submit(self, role_request: RequestWithRole) -> bool:
        """Accept a request. Return False if too many are queued."""
        route = self._route(role_request)
        subtrees = self._subtrees_of(route)
        if route.kind is RequestKind.HEARTBEAT and not self.ledger_failed.done():
            # If its lock is stuck, a heartbeat has to queue, so that its sender notices. A progress report concerns
            # every lock and has no queue. It is rejected, so that the slots return to pciehp.
            is_stuck = self._locks.is_lock_stuck(*route.functions)
            if not is_stuck and self._requests.accept_heartbeat(role_request):
                start_tracked_task(self._deferred_replies, role_request.request.respond(fabric.HeartbeatAck()))
                return True
            if is_stuck and not subtrees:
                return False
        if len(subtrees) == 1:
            mailbox = self._mailboxes[subtrees.pop()]
            if route.kind is RequestKind.PORT_READ:
                return mailbox.read_batcher.add_request(role_request.request)
            return mailbox.enqueue(role_request, urgent=route.kind.is_urgent)
        if len(self._query_tasks) >= _MAX_CONCURRENT_QUERIES:
            return False
        start_tracked_task(self._query_tasks, self._run_query(role_request))
        return True

    def on_hardware_event(self, event: HardwareEvent) -> bool:
        """Accept an event from the hardware. Return False if a mailbox is full."""
        match event:
            case InterruptRaised() | DriverChanged():
                self._interrupts.on_interrupt(event)
                return True
            case FaultInjected():
                self._executor.traces.on_injection(event)
                return True
            case HotplugIgnored():
                self._protection.on_hotplug_ignored()
                return True
            case FunctionsChanged():
                by_subtree: dict[SubtreeKey, set[Address]] = {}
                for function in sorted(event.functions):
                    by_subtree.setdefault(self._locks.subtree_of(function), set()).add(function)
                queued = [
                    self._mailboxes[subtree].enqueue(FunctionsChanged(frozenset(functions)))
                    for subtree, functions in by_subtree.items()
                ]
                return all(queued)
            case PortServiceBound():
                return self._mailboxes[self._locks.subtree_of(event.port)].enqueue(event)
        return self.enqueue(event)

    def _enqueue_interrupt(self, interrupt: InterruptRaised | DriverChanged) -> bool:
        mailbox = self._mailboxes[self._locks.subtree_of(interrupt.function)]
        return mailbox.enqueue(interrupt, urgent=isinstance(interrupt, InterruptRaised))

    def _route(self, role_request: RequestWithRole) -> RequestRoute:
        return route_request(role_request.request.message, self._executor.state)

    def _subtrees_of(self, route: RequestRoute) -> set[SubtreeKey]:
        return set(map(self._locks.subtree_of, route.functions))

    # --- Out of the mailboxes ---

    async def on_start(self) -> None:
        """Enumerate the hardware, and finish any interrupted work."""
        now = asyncio.get_running_loop().time()
        for key in heartbeat_keys_in_use(self._executor.state):
            self._activity.record_heartbeat(key, now)
        await self.receive(HardwareAvailable())
        await self._expiry.close_unguarded_leases()
        if (failure := self._executor.ledger.failure) is not None:
            self._executor.report_ledger_failure(failure)
        self._started.set()

    async def _receive_after_start(self, message: FabricMessage) -> None:
        await self._started.wait()
        await self.receive(message)

    async def _run_query(self, role_request: RequestWithRole) -> None:
        try:
            await self._receive_after_start(role_request)
        except Exception as crash:  # noqa: BLE001 - as an actor's supervisor does; the requester repeats its request
            report_crash("request crashed", crash, request=released_name(type(role_request.request.message)))

    async def receive(self, message: FabricMessage) -> None:
        """Handle one request or hardware event under its lock. Set `ledger_failed` if the ledger fails."""
        try:
            match message:
                case RequestWithRole() | PortReadBatch() if self.ledger_failed.done():
                    await self.refuse_message(message)
                case RequestWithRole():
                    await self._handle_request(message)
                case PortReadBatch():
                    async with self._lock_for(route_request(message.requests[0].message, self._executor.state)):
                        await self._requests.handle_port_reads(message)
                case _:
                    await self._handle_hardware_event(message)
        except LedgerError as error:
            self._executor.report_ledger_failure(error)

    async def refuse_message(self, message: FabricMessage) -> None:
        """Refuse a request that is still in a mailbox at shutdown."""
        if isinstance(message, RequestWithRole):
            await message.request.respond(_STOPPING_REFUSAL)
        elif isinstance(message, PortReadBatch):
            for request in message.batcher.take_requests(message):
                await request.respond(_STOPPING_REFUSAL)

    def _lock_for(self, route: RequestRoute) -> AbstractAsyncContextManager[None]:
        """Return the lock that a request needs. A command about no open lease is only refused or answered again."""
        if len(self._subtrees_of(route)) == 1:
            return self._locks.lock_subtree_of(route.functions[0])
        if route.functions and route.kind is RequestKind.UNLEASED_WRITE:
            return self._locks.lock_host()
        return contextlib.nullcontext()

    async def _handle_request(self, role_request: RequestWithRole) -> None:
        route = self._route(role_request)
        async with self._lock_for(route):
            is_useful_late = route.kind.is_fenced and not isinstance(role_request.request.message, fabric.Open)
            if role_request.request.is_expired and not is_useful_late:
                # A requester that times out repeats its request. If expired requests were executed first on a host
                # that is briefly slow, every later reply would be late too. An expired acknowledgement would also
                # clear errors that were latched in between, and a lease that nobody holds would block its port.
                _log.debug("dropped an expired request", request=released_name(type(role_request.request.message)))
                return
            try:
                await self._requests.handle_request(role_request)
            except UseCheckPendingError as pending:
                start_tracked_task(self._deferred_replies, self._reply_after_use_check(role_request, pending))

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

    async def _handle_hardware_event(self, event: HardwareEvent) -> None:
        if isinstance(event, DriverChanged | FunctionsChanged):
            await self._executor.release_spent_claims()
        match event:
            case InterruptRaised():
                async with self._locks.lock_subtree_of(event.function):
                    await self._interrupts.handle_interrupt(event)
            case DriverChanged():
                async with self._locks.lock_subtree_of(event.function):
                    await self._interrupts.handle_driver_change(event)
                await self._changes.on_driver_changed(event.function)
            case EdrNotified():
                async with self._locks.lock_host():
                    await self._changes.on_edr_notification(event.port)
            case HardwareAvailable():
                async with self._locks.lock_host():
                    await self._changes.on_hardware_available()
            case FunctionsChanged():
                await self._changes.on_functions_changed(event.functions)
            case PortServiceBound():
                await self._changes.on_service_bound(event.port)
            case HardwareLost():
                self._changes.on_hardware_lost()

    # --- Background work ---

    async def run(self) -> None:
        """Run the mailbox and the background tasks until cancelled. If any of them exits, the fabric stops."""
        tasks = [
            asyncio.create_task(super().run(), name="mailbox"),
            asyncio.create_task(self._expiry.run(self.enumerated), name="lease expiry"),
            asyncio.create_task(self._run_periodically(self._orphan_watch.scan), name="orphans"),
            asyncio.create_task(self._run_periodically(self._changes.clear_pending_masks), name="pending masks"),
            asyncio.create_task(self._run_periodically(self.port_owner.reconcile), name="owner"),
            asyncio.create_task(self._polling.run(self.enumerated), name="polling"),
            asyncio.create_task(self._run_slot_protection(), name="protection"),
        ]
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
        """Close the open leases from memory. Call this only after the ledger has failed and serving has stopped.

        No holder gets a reply, so each considers its lease lost, and the lease expires. A hold may last for hours, and
        no port recovers until this fabric has exited. Holds are therefore left to a successor, which finds them in the
        ledger, as soon as it could write there.
        """
        await self._procedures.stop()
        self._executor.ledger.switch_to_memory()
        while self._executor.state.leases:
            if self._executor.ledger.is_disk_writable and self._hold_clients.are_all_leases_live_holds():
                return
            self._expiry.expire_overdue_leases()
            await asyncio.sleep(_OPEN_LEASES_POLL_S)

    def read_gauges(self) -> Iterator[GaugeSample]:
        """Yield the current metrics of the leases, the ledger and the mailboxes."""
        host = self._context.host
        yield from lease_gauges(self._executor.state, self._activity, host, asyncio.get_running_loop().time())
        yield gauges.ORPHAN_MASKS_GAUGE.make_sample(len(self._orphan_watch.orphans), host)
        yield gauges.LEDGER_BYTES_GAUGE.make_sample(self._executor.ledger.size, host)
        yield gauges.DISK_FAULT_GAUGE.make_sample(self._executor.ledger.is_disk_full, host, LEDGER_COMPONENT)
        yield from actor_gauges(
            host,
            self.name,
            (self.statistics(), *(mailbox.statistics() for mailbox in self._mailboxes.started_mailboxes)),
        )

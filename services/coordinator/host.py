"""Coordinate one host: route requests to the port actors, and scan for leases that have no session.

The first scan runs before any request is accepted, so that a client that releases its hold finds it already taken over.
After that the scan repeats at a third of the heartbeat timeout, and takes over every lease that has exceeded it.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Final

from holdfast.shared.pcie import Address, timing
from holdfast.shared.protocol import Message, Reason, Refused, make_refusal, subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import LeaseList, Priority, Role
from holdfast.shared.protocol.log_diagnosis import DiagnoseLog
from holdfast.shared.protocol.records import RecoveryRecord, RecoveryState
from holdfast.shared.protocol.requests import (
    BreakLease,
    Cause,
    ClaimCard,
    Hold,
    PlanReset,
    ReadCard,
    Recover,
    ReleaseHold,
    ReleaseQuarantine,
    Repair,
    Reset,
    SecondStage,
)
from holdfast.shared.runtime import (
    Actor,
    BusError,
    Request,
    StartupWaitLogger,
    Subscription,
    cancel_and_wait,
    sleep_until_tick,
    wait_for_first,
)
from holdfast.shared.runtime.metrics import GaugeSample
from holdfast.shared.runtime.ports import FabricClient, RefusedError
from holdfast.shared.runtime.service import ServiceContext, actor_gauges

from .commands import find_breakable_lease
from .diagnosis import DiagnosisActor
from .port_actor import STOPPING_REFUSAL, PortTask, RecoveryActor, refusal_from_error
from .sessions.registry import SessionTable
from .sessions.start import finish_pending_callbacks, restore_storm_count, resume_or_close_journal, take_over_lease

# Keyed by the last token of the subject, as in `pcie.<host>.recover`. `port_actor` handles the first request type, and
# `commands` all others.
_REQUEST_TYPE_BY_SUBJECT_TOKEN: Final[dict[str, type[Message] | tuple[type[Message], ...]]] = {
    Recover.subject: Recover,
    SecondStage.subject: SecondStage,
    "reset": (ClaimCard, Reset),
    "plan": (ReadCard, PlanReset),
    "hold": Hold,
    "release": ReleaseHold,
    "break": BreakLease,
    "repair": Repair,
    "lift": ReleaseQuarantine,
}
SHUTDOWN_GRACE_S: Final = 4.0  # for running sessions to finish; shorter than the process's shutdown timeout
# Each failover of a lease waits twice as long as the previous one. The backoff is capped and failovers never stop,
# because every mask must be removed (P2).
_MAX_FAILOVER_BACKOFF_DOUBLINGS: Final = 6
_IDLE_SCAN_FACTOR: Final = timing.HEARTBEATS_PER_TIMEOUT  # a new lease is still seen by the time that it can expire
_TOPOLOGY_REQUEST_TIMEOUT_S: Final = 1.0  # short, so that a fabric that does not respond cannot delay shutdown
_STARTUP_RETRY_S: Final = 0.2  # between attempts to reach the fabric at startup


async def serve_host(context: ServiceContext) -> None:
    """Coordinate one host until the service stops."""
    fabric = FabricClient(context.bus, context.host, Role.COORDINATOR, context.settings.instance)
    startup = StartupWaitLogger("the fabric service")
    while not context.stopping.is_set():
        try:
            sessions = SessionTable(context, fabric, await fabric.read_topology(timeout_s=_TOPOLOGY_REQUEST_TIMEOUT_S))
        except (BusError, RefusedError) as error:
            startup.log_failed_attempt(host=context.host, error=str(error) or repr(error))
            await _wait_before_retry(context)
            continue
        await HostCoordinator(sessions).run_host()


async def _wait_before_retry(context: ServiceContext) -> None:
    """Sleep until the next attempt to reach the fabric, or until the service stops."""
    await wait_for_first(context.stopping.wait(), timeout_s=_STARTUP_RETRY_S)


class HostCoordinator(Actor[Request]):
    """Actor that routes a host's requests to its port actors."""

    def __init__(self, sessions: SessionTable) -> None:
        super().__init__(f"coordinator of {sessions.context.host}")
        self._sessions = sessions
        self._context = sessions.context
        self._fabric = sessions.fabric
        self._actor_and_task_by_port: dict[Address, tuple[RecoveryActor, asyncio.Task[None]]] = {}
        self._failover_count_by_lease: Counter[str] = Counter()
        self._diagnosis = DiagnosisActor(sessions.context.host)
        self._is_first_scan = True
        self._is_idle = False  # the last scan has found nothing open
        self._lease_ended = False
        self._next_journal_read_time = 0.0  # loop time
        sessions.on_session_end = self._on_session_ended

    async def run_host(self) -> None:
        """Scan for orphaned leases, serve requests, and shut down within a bounded time."""
        while not await self._scan_for_orphans() and not self._context.stopping.is_set():
            await _wait_before_retry(self._context)
        subscriptions = await self._subscribe_endpoints()
        routing = asyncio.create_task(self.run(), name=self.name)
        scanning = asyncio.create_task(self._scan_for_orphans_periodically(), name=f"orphan scan {self._context.host}")
        diagnosing = asyncio.create_task(self._diagnosis.run(), name=self._diagnosis.name)
        self._context.set_ready()
        try:
            with self._context.metrics.temporary_gauge_source(self._read_gauges):
                await wait_for_first(routing, scanning, self._context.stopping.wait())
            if scanning.done():
                scanning.result()
            await self._sessions.shut_down(SHUTDOWN_GRACE_S)
        finally:
            for subscription in subscriptions:
                await subscription.close()
            port_tasks = (task for _, task in self._actor_and_task_by_port.values())
            await cancel_and_wait(routing, scanning, diagnosing, *port_tasks)
            await self._sessions.shut_down(0.0)

    def _read_gauges(self) -> Iterator[GaugeSample]:
        host = self._context.host
        actors = tuple(actor.statistics() for actor, _ in self._actor_and_task_by_port.values())
        yield from actor_gauges(host, "coordinator", (self.statistics(),))
        yield from actor_gauges(host, "recovery", actors)

    async def _subscribe_endpoints(self) -> tuple[Subscription, ...]:
        bus = self._context.bus
        name = self._context.host
        endpoints = {
            subjects.coordinator(name, request): (kind, self.enqueue)
            for request, kind in _REQUEST_TYPE_BY_SUBJECT_TOKEN.items()
        }
        endpoints[subjects.coordinator(name, DiagnoseLog.subject)] = (DiagnoseLog, self._diagnosis.enqueue)
        return (
            await bus.serve(self._context.service, endpoints),
            await bus.watch_events(subjects.event(name, "*", EventType.LEASE_CLOSED), self._on_lease_closed),
        )

    def _on_lease_closed(self, event: Event) -> None:
        """Note that a closed lease may have left an open journal. `_on_session_ended` covers our own leases."""
        if event.cause != Cause.SLOT_OPERATION and not self._sessions.is_lease_of_this_instance(event.lease):
            self._lease_ended = True
        self._retry_queued_recoveries()

    def _on_session_ended(self, finished: bool) -> None:
        if not finished:  # its journal may still be open
            self._lease_ended = True
        self._retry_queued_recoveries()

    def _retry_queued_recoveries(self) -> None:
        for actor, _ in self._actor_and_task_by_port.values():
            actor.retry_queued_recovery()

    # --- Routing ---

    async def on_start(self) -> None:
        """Do nothing: the lease scan does all reconciliation."""

    async def receive(self, message: Request) -> None:
        """Pass a request to the actor of its port, or refuse it."""
        if self._context.stopping.is_set():
            await self.refuse_message(message)
            return
        if not self._sessions.owns_host:
            await message.respond(
                make_refusal(Reason.NOT_OWNER, "this coordinator does not own the host now; retry the request")
            )
            return
        port = await self._port_for_request(message.message)
        if isinstance(port, Refused):
            await message.respond(port)
        elif not self._get_or_start_actor(port).enqueue(message):
            await message.respond(
                make_refusal(Reason.STOPPING, f"too many requests are queued for {port}; retry later")
            )

    async def refuse_message(self, message: Request) -> None:
        """Refuse a request because the coordinator is stopping."""
        await message.respond(STOPPING_REFUSAL)

    async def _port_for_request(self, request: Message) -> Address | Refused:
        """Return the port whose actor handles the request."""
        await self._follow_simulator(request)
        match request:
            case Recover() | SecondStage():
                return await self._resolve_lease_port(request.port, allow_portless=True)
            case PlanReset(function=address) | ReadCard(card=address) | ClaimCard(card=address):
                return await self._resolve_lease_port(address, allow_portless=True)
            case Hold():
                return await self._resolve_lease_port(request.port)
            case ReleaseQuarantine() | Repair():
                port = await self._resolve_lease_port(request.port)
                if port == request.port or isinstance(port, Refused):
                    return port
                return make_refusal(Reason.UNKNOWN_PORT, f"{request.port} is not a port: use its port, {port}")
            case Reset():
                port = await self._resolve_lease_port(request.function, allow_portless=True)
                hold = self._sessions.find_session(request.lease)
                return hold.port if hold is not None and isinstance(port, Address) else port
            case ReleaseHold(lease=lease) | BreakLease(lease=lease):
                # Also None while the port's actor is about to take it over.
                session = self._sessions.find_session(lease)
                return await self._resolve_port_of_lease(lease) if session is None else session.port
            case _:
                raise AssertionError(f"{type(request).__name__} is not served here")

    async def _follow_simulator(self, request: Message) -> None:
        """Read a simulator's topology again: it may have restarted with other functions at the same addresses."""
        topology = self._sessions.topology
        port = topology.find(request.port) if isinstance(request, Recover) else None
        needs_no_lookup = isinstance(request, ReleaseHold | BreakLease) or (port and port.is_port)
        if topology.machine_id and not needs_no_lookup:
            with contextlib.suppress(BusError, RefusedError, TimeoutError):
                await asyncio.wait_for(self._sessions.refresh_topology(), _TOPOLOGY_REQUEST_TIMEOUT_S)

    async def _resolve_port_of_lease(self, lease_id: str) -> Address | Refused:
        """Return the port of a lease that has no session here. The journals come first, as the fabric may be down."""
        try:
            for record in await self._sessions.read_journals():
                if record.lease == lease_id and record.state is RecoveryState.OPEN:
                    return record.port
            lease = await find_breakable_lease(self._sessions, lease_id)
        except (BusError, RefusedError) as error:
            return refusal_from_error(error)
        return lease if isinstance(lease, Refused) else lease.port

    async def _resolve_lease_port(self, address: Address, *, allow_portless: bool = False) -> Address | Refused:
        """Return the port on which a lease for `address` is opened.

        If no port is above the function, return `address` itself with `allow_portless`, and a refusal otherwise.
        """
        if self._sessions.topology.find(address) is None:
            with contextlib.suppress(BusError, RefusedError):
                await self._sessions.refresh_topology()
        if self._sessions.topology.find(address) is None:
            return make_refusal(
                Reason.UNKNOWN_PORT,
                f"there is no function {address} on this host; `holdfast topology` lists the functions",
            )
        port = self._sessions.topology.lease_port(address)
        if port is not None:
            return port.address
        if allow_portless:
            return address
        return make_refusal(Reason.UNSUPPORTED, f"{address} has no port above it: it can only be reset by FLR")

    def _get_or_start_actor(self, port: Address) -> RecoveryActor:
        if port not in self._actor_and_task_by_port:
            actor = RecoveryActor(port, self._sessions)
            self._actor_and_task_by_port[port] = (actor, asyncio.create_task(actor.run(), name=actor.name))
        actor, _ = self._actor_and_task_by_port[port]
        return actor

    # --- Scan for orphaned leases ---

    async def _scan_for_orphans_periodically(self) -> None:
        while True:
            interval_s = self._context.settings.allowed_s / timing.HEARTBEATS_PER_TIMEOUT
            if self._is_idle:
                interval_s *= _IDLE_SCAN_FACTOR
            await sleep_until_tick(interval_s)
            if await self._scan_for_orphans():
                self._context.set_ready()

    async def _read_journals_if_due(self, lease_list: LeaseList) -> tuple[RecoveryRecord, ...]:
        """Read the journals if one may be open without a lease.

        That is at startup, after a lease has closed, while callbacks are pending, and once per reconcile interval.
        """
        now = asyncio.get_running_loop().time()
        is_urgent = self._is_first_scan or self._lease_ended or lease_list.pending_callbacks.functions
        if not is_urgent and now < self._next_journal_read_time:
            return ()
        self._lease_ended = False
        self._next_journal_read_time = now + self._context.settings.reconcile_s
        return await self._sessions.read_journals()

    async def _scan_for_orphans(self) -> bool:
        """Find leases without a session and open journals without a lease, and queue each at its port's actor.

        Return False if they could not be read. The coordinator is not ready until they can, because it could not take
        over an expired lease.
        """
        self._is_idle = False
        try:
            lease_list = await self._fabric.list_leases()
            journals = await self._read_journals_if_due(lease_list)
        except (BusError, RefusedError) as error:
            self._context.log.warning("lease scan failed; will retry", error=str(error) or repr(error))
            self._context.set_not_ready("cannot read the leases and journals")
            return False
        self._is_idle = not (lease_list.leases or lease_list.pending_callbacks.functions or journals)
        self._queue_failovers(lease_list)
        open_lease_ids = {lease.id for lease in lease_list.leases}
        leaseless = [record for record in journals if record.lease not in open_lease_ids]
        for record in leaseless:
            self._handle_journal_without_lease(record, lease_list)
        # The recoveries that resume these journals finish the pending callbacks themselves.
        recoveries = (record for record in leaseless if record.priority is Priority.RECOVERY)
        ports_with_open_journal = {record.port for record in recoveries if record.state is RecoveryState.OPEN}
        topology = self._sessions.topology
        for port in {topology.lease_address(function) for function in lease_list.pending_callbacks.functions}:
            if ports_with_open_journal.isdisjoint(topology.path_to_root(port)):
                self._get_or_start_actor(port).enqueue(
                    PortTask(partial(finish_pending_callbacks, self._sessions, port))
                )
        self._is_first_scan = False
        return True

    def _queue_failovers(self, lease_list: LeaseList) -> None:
        """Have the port actors take over the leases without a session: at startup all, and later the overdue ones."""
        for lease in lease_list.leases:
            if lease.role is not Role.COORDINATOR or self._sessions.find_session(lease.id) is not None:
                continue
            doublings = min(self._failover_count_by_lease[lease.id], _MAX_FAILOVER_BACKOFF_DOUBLINGS)
            is_overdue = lease.heartbeat_age_s > lease.heartbeat_timeout_s * 2**doublings
            if self._is_first_scan or is_overdue:
                self._failover_count_by_lease[lease.id] += 1
                self._get_or_start_actor(lease.port).enqueue(PortTask(partial(take_over_lease, self._sessions, lease)))

    def _handle_journal_without_lease(self, record: RecoveryRecord, lease_list: LeaseList) -> None:
        """Count a predecessor's finished recovery for storm detection, or resume one that lost its lease."""
        if record.state is RecoveryState.CLOSED:
            if self._is_first_scan and record.lease in lease_list.retired_age_s:
                restore_storm_count(
                    self._sessions, record, record.details.duration_s + lease_list.retired_age_s[record.lease]
                )
        elif self._sessions.find_session(record.lease) is None:
            self._get_or_start_actor(record.port).enqueue(
                PortTask(partial(resume_or_close_journal, self._sessions, record))
            )

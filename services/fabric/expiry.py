"""Expire leases whose holders have died, so that every mask is removed (P2). This needs no other process.

If a holder misses its heartbeat timeout, a restarted or standby coordinator takes the lease over. If none has done so
after the grace period, the fabric takes the lease over itself, rolls forward and closes it. It also publishes the
result. The ledger keeps the drivers' pending callbacks until a coordinator returns.

The fabric itself may stall, because its disk hangs or it is frozen. It cannot receive heartbeats then, so the time by
which this task wakes late does not count. Otherwise it would take leases from live holders.

A hold continues without a coordinator while its client sends heartbeats or its tool is running (see `hold_clients`).
The client is revoked before the lease is changed, so a frozen client that resumes starts no further program.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from holdfast.shared.protocol import Refused
from holdfast.shared.protocol.fabric import Close, Lease, Open, Scope, TakeOver
from holdfast.shared.protocol.procedures import RollForward, RollForwardResult
from holdfast.shared.runtime import cancel_and_wait, report_crash, seconds_until_tick

from .executor import EffectExecutor
from .hold_clients import HoldClientTracker
from .leases.abandoned import record_dropped_links, record_unhandled_error
from .leases.closing import close_lease
from .leases.commands import revoke_client, take_over_lease
from .leases.opening import open_lease
from .ledger.state import FABRIC_HOLDER_NAME
from .ledger.storage import LedgerError
from .procedure_runner import ProcedureRunner
from .rules.heartbeats import HeartbeatTracker

_MAX_CHECK_INTERVAL_S: Final = 1.0  # between two checks for expired leases

_log = structlog.get_logger()


class LeaseExpiry:
    """Takes over and closes the leases whose heartbeat timeout and grace period have passed."""

    def __init__(
        self,
        executor: EffectExecutor,
        procedures: ProcedureRunner,
        activity: HeartbeatTracker,
        clients: HoldClientTracker,
        grace_s: float,
        on_closed: Callable[[], None],
    ) -> None:
        self._executor = executor
        self._procedures = procedures
        self._activity = activity
        self._clients = clients
        self._grace_s = grace_s
        self._on_closed = on_closed
        self._expiry_tasks: dict[str, asyncio.Task[None]] = {}

    async def run(self, hardware_available: asyncio.Event) -> None:
        """Check for expired leases periodically until cancelled."""
        loop = asyncio.get_running_loop()
        interval_s = min(_MAX_CHECK_INTERVAL_S, self._grace_s)
        try:
            while True:
                await hardware_available.wait()
                self.expire_overdue_leases()
                delay_s = seconds_until_tick(interval_s)
                wake_time = loop.time() + delay_s
                await asyncio.sleep(delay_s)
                self._activity.exclude_fabric_stall(max(loop.time() - wake_time, 0.0), loop.time())
                await self._executor.release_spent_claims()
        finally:
            await cancel_and_wait(*self._expiry_tasks.values())

    async def close_unguarded_leases(self) -> None:
        """Close the leases whose claims on disks have died with the last fabric, before their drivers were unbound.

        A disk may have been mounted since. Nothing has been reset yet, and a new lease passes the gate again.
        """
        read_binding = self._executor.kernel.read_binding
        for lease in [lease_state.lease for lease_state in self._executor.state.leases]:
            if any(binding and read_binding(function) == binding for function, binding in lease.guarded_bindings):
                _log.warning("closing a lease whose disks were not guarded during a restart", lease=lease.id)
                try:
                    async with self._executor.locks.lock_subtree_of(lease.port):
                        await self._executor.run_command(
                            close_lease(self._executor.state, Close(token=lease.token), lease.role, is_abandoned=True)
                        )
                        self._executor.sync_and_publish()
                except LedgerError as error:
                    self._executor.report_ledger_failure(error)

    def expire_overdue_leases(self) -> None:
        """Start an expiry task for each overdue lease that has none."""
        self._expiry_tasks = {lease_id: task for lease_id, task in self._expiry_tasks.items() if not task.done()}
        for lease in self._find_overdue_leases():
            if lease.id not in self._expiry_tasks:
                self._expiry_tasks[lease.id] = asyncio.create_task(
                    self._try_expire_lease(lease), name=f"lease expiry {lease.id}"
                )

    def _find_overdue_leases(self) -> tuple[Lease, ...]:
        self._clients.count_live_processes_as_heartbeats()
        now = asyncio.get_running_loop().time()
        leases = (lease_state.lease for lease_state in self._executor.state.leases)
        return tuple(lease for lease in leases if self._is_overdue(lease, now))

    def _is_overdue(self, lease: Lease, now: float) -> bool:
        return self._activity.is_expired(lease, now, self._grace_s)

    async def _try_expire_lease(self, lease: Lease) -> None:
        """Expire one lease. A crash must prevent neither the expiry of other leases nor a retry of this one."""
        try:
            await self._expire_lease(lease)
        except LedgerError as error:
            self._executor.report_ledger_failure(error)
        except Exception as crash:  # noqa: BLE001 - as an actor's supervisor does: log every crash, start over
            report_crash("lease expiry task crashed", crash, lease=lease.id, port=str(lease.port))

    async def _expire_lease(self, lease: Lease) -> None:
        """Take over, roll forward and close. If the hardware prevents that, retry when the lease expires again."""
        async with self._executor.locks.lock_subtree_of(lease.port):
            if lease.id not in {overdue.id for overdue in self._find_overdue_leases()}:
                return  # a heartbeat arrived, or the lease ended, while this waited for the lock
            now = asyncio.get_running_loop().time()
            heartbeat_age_s = self._activity.lease_heartbeat_age(lease, now)
            command = take_over_lease(
                self._executor.state,
                TakeOver(id=lease.id, holder=FABRIC_HOLDER_NAME),
                lease.role,
                heartbeat_age_s=heartbeat_age_s,
            )
            taken_over = await self._executor.run_command(command)
            if isinstance(taken_over, Refused):
                return  # the lease was closed meanwhile
            await self._executor.run_command(revoke_client(taken_over.lease))
            await self._executor.run_command(record_unhandled_error(self._executor.state, taken_over.lease))
            self._activity.record_heartbeat(lease.id, now)
            self._executor.sync_and_publish()
        token = taken_over.lease.token
        roll_reply = None
        if not lease.is_passive:
            widened = await self._widen_scope(taken_over.lease)
            roll_reply = await self._procedures.run_to_completion(
                widened, RollForward(token=token, sequence=widened.last_sequence + 1)
            )
            if isinstance(roll_reply, Refused):
                _log.warning("cannot roll an expired lease forward", lease=lease.id, why=roll_reply.message)
        async with self._executor.locks.lock_subtree_of(lease.port):
            if isinstance(roll_reply, RollForwardResult):
                await self._executor.run_command(record_dropped_links(self._executor.state, widened, roll_reply))
            closing = close_lease(self._executor.state, Close(token=token), lease.role, is_abandoned=True)
            closed = await self._executor.run_command(closing)
            self._executor.sync_and_publish()
            self._on_closed()
        if isinstance(closed, Refused):
            _log.warning(
                "cannot close an expired lease; will retry", lease=lease.id, reason=closed.reason, why=closed.message
            )

    async def _widen_scope(self, lease: Lease) -> Lease:
        """Widen the scope to RESET: a port may be contained although the lease was only for driver callbacks."""
        if lease.scope is not Scope.DRIVER_CALLBACKS:
            return lease
        command = Open(
            id=lease.id,
            port=lease.port,
            priority=lease.priority,
            cause=lease.cause,
            holder=FABRIC_HOLDER_NAME,
            heartbeat_timeout_s=lease.heartbeat_timeout_s,
        )
        async with self._executor.locks.lock_subtree_of(lease.port):
            reply = await self._executor.run_command(open_lease(self._executor.state, command, lease.role))
            self._executor.sync_and_publish()
        return lease if isinstance(reply, Refused) else reply.lease

"""Track the clients of holds: by heartbeats and, on this host, by their processes (`shared.keeper.watch`).

A running process counts as a heartbeat. The hold therefore outlasts NATS, the other services, its own client and its
keeper, and the next fabric finds it again through the ledger (P2, P7).
"""

import asyncio

import msgspec

from holdfast.shared.keeper.sockets import LivenessProbe, request_tool_stop
from holdfast.shared.keeper.watch import HoldProcesses
from holdfast.shared.protocol.fabric import ClientHeartbeat, HeartbeatAck, HeartbeatReply, Lease, LeaseList

from .executor import EffectExecutor
from .leases.commands import answer_client_heartbeat, record_exit_code, register_hold_client
from .ledger.state import FABRIC_HOLDER_NAME
from .rules.heartbeats import HeartbeatTracker, client_activity_key


class HoldClientTracker:
    """The clients of all open holds."""

    def __init__(self, executor: EffectExecutor, activity: HeartbeatTracker) -> None:
        self._executor = executor
        self._activity = activity
        self._processes_by_lease: dict[str, HoldProcesses] = {}
        # Holds whose client was revoked, with the loop time at which to kill what is left of them; None once done.
        self._kill_time_by_lease: dict[str, float | None] = {}

    async def accept_or_refuse_heartbeat(self, heartbeat: ClientHeartbeat) -> HeartbeatReply:
        """Accept or refuse a heartbeat, and record its timeout and exit code. The caller holds the lease's lock."""
        state = self._executor.state
        reply = answer_client_heartbeat(state, heartbeat)
        if not isinstance(reply, HeartbeatAck):
            return reply
        self._activity.record_heartbeat(client_activity_key(heartbeat.lease), asyncio.get_running_loop().time())
        lease_state = state.lease_by_id(heartbeat.lease)
        if lease_state is not None and isinstance(heartbeat.timeout_s, float):
            await self._executor.run_command(
                register_hold_client(lease_state.lease, heartbeat.timeout_s, self._find_client_uid(lease_state.lease))
            )
        if lease_state is not None and heartbeat.exit_code is not msgspec.UNSET:
            await self._executor.run_command(record_exit_code(lease_state.lease, heartbeat.exit_code))
            return HeartbeatAck(has_exit_code=True)
        return reply

    def accept_heartbeat_without_lock(self, heartbeat: ClientHeartbeat) -> bool:
        """Accept a heartbeat that needs no ledger entry, and so no lock. Return False for any other."""
        lease_state = self._executor.state.lease_by_id(heartbeat.lease)
        if lease_state is None or not lease_state.lease.matches_client_key(heartbeat.key):
            return False
        if lease_state.lease.holder == FABRIC_HOLDER_NAME:  # it has expired, and its client is about to be revoked
            return False
        if isinstance(heartbeat.timeout_s, float) and heartbeat.timeout_s != lease_state.lease.client_timeout_s:
            return False
        if heartbeat.exit_code is not msgspec.UNSET:
            return False
        self._activity.record_heartbeat(client_activity_key(heartbeat.lease), asyncio.get_running_loop().time())
        return True

    def count_live_processes_as_heartbeats(self) -> None:
        """Count a heartbeat for every hold whose processes exist. Call it before testing a client for timeout."""
        state = self._executor.state
        now = asyncio.get_running_loop().time()
        leases = [lease_state.lease for lease_state in state.leases]
        local_holds = {lease.id: lease for lease in leases if lease.client_key_digest and lease.client_uid is not None}
        if self._kill_time_by_lease:
            self._kill_overdue_tools(now)
        for lease_id in self._processes_by_lease.keys() - local_holds.keys() - self._kill_time_by_lease.keys():
            self._stop_watching(lease_id)
        for lease in local_holds.values():
            if self._has_live_processes(lease):
                self._activity.record_heartbeat(client_activity_key(lease.id), now)

    def are_all_leases_live_holds(self) -> bool:
        """Return whether every open lease is a hold whose tool is running, or may be running on another host."""
        leases = (lease_state.lease for lease_state in self._executor.state.leases)
        return all(
            lease.client_key_digest and (lease.client_uid is None or self._has_live_processes(lease))
            for lease in leases
        )

    def stop_tool(self, lease: Lease) -> None:
        """Have the keeper kill the tool of a hold that is being broken. Only a break revokes a live client.

        The keeper may be dead or frozen. It gets half the time until the lease ends, and then the fabric kills.
        """
        if not lease.client_key_digest or lease.client_uid is None:
            return
        self.count_live_processes_as_heartbeats()
        if self._has_live_processes(lease):
            request_tool_stop(lease.client_key_digest)
        self._kill_time_by_lease[lease.id] = asyncio.get_running_loop().time() + lease.heartbeat_timeout_s / 2

    def add_tool_states(self, lease_list: LeaseList) -> LeaseList:
        """Report for each closed hold whose client was revoked whether its processes are still running."""
        watched = self._kill_time_by_lease.keys() & self._processes_by_lease.keys()
        retired = (
            msgspec.structs.replace(closed, tool_running=self._processes_by_lease[closed.lease.id].are_running())
            if closed.lease.id in watched
            else closed
            for closed in lease_list.retired
        )
        return msgspec.structs.replace(lease_list, retired=tuple(retired)) if watched else lease_list

    def _kill_overdue_tools(self, now: float) -> None:
        state = self._executor.state
        closed = {ended.retired.lease.id for ended in state.ended_leases}
        for lease_id, kill_time in tuple(self._kill_time_by_lease.items()):
            processes = self._processes_by_lease.get(lease_id)
            if processes is None or not (lease_id in closed or state.lease_by_id(lease_id)):
                del self._kill_time_by_lease[lease_id]
            elif kill_time is not None and now >= kill_time:
                self._kill_time_by_lease[lease_id] = None
                if processes.are_running():
                    processes.kill()

    def close(self) -> None:
        """Close all connections."""
        for lease in tuple(self._processes_by_lease):
            self._stop_watching(lease)

    def _find_client_uid(self, lease: Lease) -> int | None:
        """Return the user that owns the hold's liveness socket; None if the client is on another host."""
        if lease.client_uid is not None:
            return lease.client_uid
        try:
            probe = LivenessProbe(lease.client_key_digest)
        except OSError:
            return None
        self._stop_watching(lease.id)
        self._processes_by_lease[lease.id] = HoldProcesses(lease.client_key_digest, probe.uid, (lease.port,), probe)
        return probe.uid

    def _has_live_processes(self, lease: Lease) -> bool:
        if lease.id not in self._processes_by_lease:
            assert lease.client_uid is not None, "the client is on this host"
            self._processes_by_lease[lease.id] = HoldProcesses(lease.client_key_digest, lease.client_uid, (lease.port,))
        return self._processes_by_lease[lease.id].are_running()

    def _stop_watching(self, lease: str) -> None:
        if (processes := self._processes_by_lease.pop(lease, None)) is not None:
            processes.close()

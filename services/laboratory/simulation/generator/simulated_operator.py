"""A simulated operator, who injects faults, resets devices, powers slots, and holds ports as `holdfast hold` does."""

import asyncio
import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from holdfast.shared.base.errors import Failure
from holdfast.shared.client import HostClient
from holdfast.shared.protocol import decode, requests, subjects
from holdfast.shared.protocol.fabric import (
    ClientHeartbeat,
    HeartbeatAck,
    HeartbeatReply,
    LeaseList,
    LeasesReply,
    ListLeases,
    Role,
    hash_client_key,
)
from holdfast.shared.protocol.records import RecoveryRecord, Step
from holdfast.shared.runtime import Bus, BusError, cancel_and_wait, random_id
from holdfast.shared.settings.target import BusTarget

from .plan import OperatorRequest

_REQUEST_TIMEOUT_S: Final = 5.0
_HEARTBEAT_INTERVAL_S: Final = 1.0
_RETRY_S: Final = 0.2
_CLIENT_TIMEOUT_S: Final = 30.0  # shorter than that of `holdfast hold`, so that runs with a dead client end sooner
_CLIENT_KEY: Final = "the key of the only client"
_CLIENT_KEY_BYTES: Final = 16
_STEPS_BEFORE_READY: Final = frozenset({Step.OPENED, requests.DriverStep.UNBIND})


class SimulatedOperator:
    """Sends an operator's requests, and ignores refusals. `join` waits for all its background tasks."""

    def __init__(self, bus: Bus, host: str) -> None:
        self.request_count = 0  # without holds, whose requests name their holder
        self._bus = bus
        self._host = host
        self._context = contextvars.copy_context()
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn_task(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` as a task on the operator's node, even if called from a service that is being stopped."""
        task = asyncio.get_running_loop().create_task(work, context=self._context.copy())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard, context=self._context)

    async def wait_for_tasks(self) -> None:
        """Wait until all spawned tasks have finished."""
        while self._tasks:
            await asyncio.wait(tuple(self._tasks))

    async def inject(self, inject: requests.Inject) -> bool:
        """Send an injection to the simulator. Return whether it was accepted."""
        reply = await self.request(subjects.inject(self._host), inject, requests.InjectReply)
        return isinstance(reply, requests.Injected)

    async def perform_request(self, action: OperatorRequest) -> None:
        """Carry out one planned operator request."""
        if action.operation != "hold":
            self.request_count += 1
        match action.operation:
            case "reset":
                request = requests.Reset(function=action.target, method=action.method, whole_subtree=True)
                await self.request(subjects.coordinator(self._host, "reset"), request, requests.AcceptReply)
            case "escalate":
                client = HostClient(self._bus, BusTarget("memory", self._host), on_warning=lambda _: None)
                with contextlib.suppress(Failure, BusError):
                    await client.reset(str(action.target), escalate=True)
            case "hold":
                await self._run_hold(action)
            case power_request:
                subject = subjects.slot(self._host, action.target, power_request)
                await self.request(subject, requests.SlotRequest(), requests.SlotReply)

    async def _run_hold(self, action: OperatorRequest) -> None:
        request = requests.Hold(port=action.target, client=hash_client_key(_CLIENT_KEY))
        reply = await self.request(subjects.coordinator(self._host, "hold"), request, requests.AcceptReply)
        if not isinstance(reply, requests.Accepted):
            return
        deadline = asyncio.get_running_loop().time() + action.for_s
        while asyncio.get_running_loop().time() < deadline:
            heartbeat = ClientHeartbeat(lease=reply.lease, key=_CLIENT_KEY)
            await self.request(subjects.command(self._host, Role.OPERATOR, "beat"), heartbeat, HeartbeatReply)
            await asyncio.sleep(_HEARTBEAT_INTERVAL_S)
        if not action.client_dies:
            release = requests.ReleaseHold(lease=reply.lease, key=_CLIENT_KEY)
            await self.request(subjects.coordinator(self._host, "release"), release, requests.AcceptReply)

    async def run_tool_under_hold(self, action: OperatorRequest, tool: Callable[[], Awaitable[None]]) -> bool | None:
        """Start `tool` once the hold is ready for it, as `holdfast hold` does.

        Return whether the lease was still open when the tool had finished; None if the tool was not started.
        """
        key = random_id(_CLIENT_KEY_BYTES)
        request = requests.Hold(port=action.target, client=hash_client_key(key), drivers=action.drivers)
        reply = await self.request(subjects.coordinator(self._host, "hold"), request, requests.AcceptReply)
        if not isinstance(reply, requests.Accepted):
            return None
        heartbeat = ClientHeartbeat(lease=reply.lease, key=key, timeout_s=_CLIENT_TIMEOUT_S)
        heartbeats = asyncio.create_task(self._send_heartbeats(heartbeat))
        was_kept = None
        if await self._wait_until_ready(action, heartbeat):
            await tool()
            was_kept = await self._is_acknowledged(heartbeat)
        await cancel_and_wait(heartbeats)
        if not action.client_dies:
            release = requests.ReleaseHold(lease=reply.lease, key=key)
            await self.request(subjects.coordinator(self._host, "release"), release, requests.AcceptReply)
        return was_kept

    async def _send_heartbeats(self, heartbeat: ClientHeartbeat) -> None:
        while await self._is_acknowledged(heartbeat):  # noqa: ASYNC110 - each is a request
            await asyncio.sleep(_HEARTBEAT_INTERVAL_S)

    async def _is_acknowledged(self, heartbeat: ClientHeartbeat) -> bool:
        """Send a heartbeat until it is answered, or the client's timeout has passed."""
        subject = subjects.command(self._host, Role.OPERATOR, "beat")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLIENT_TIMEOUT_S):
                while (reply := await self.request(subject, heartbeat, HeartbeatReply)) is None:  # noqa: ASYNC110
                    await asyncio.sleep(_RETRY_S)
                return isinstance(reply, HeartbeatAck)
        return False

    async def _wait_until_ready(self, action: OperatorRequest, heartbeat: ClientHeartbeat) -> bool:
        """Wait until the journal shows that the drivers are unbound. Return False if the tool must not start."""
        deadline = asyncio.get_running_loop().time() + _CLIENT_TIMEOUT_S
        while asyncio.get_running_loop().time() < deadline and await self._is_acknowledged(heartbeat):
            if action.drivers is not requests.HoldDriverPolicy.UNBIND:
                return await self._has_same_devices(heartbeat.lease)
            with contextlib.suppress(BusError):
                entry = await self._bus.get(subjects.recovery_key(self._host, action.target))
                record: RecoveryRecord | None = None if entry is None else decode(entry.value, RecoveryRecord)
                if record is not None and record.lease == heartbeat.lease and record.step not in _STEPS_BEFORE_READY:
                    votes = record.get_votes(requests.DriverStep.UNBIND).values()
                    is_unbound = record.details.unbinds_drivers and requests.Vote.DISCONNECT not in votes
                    return is_unbound and await self._has_same_devices(heartbeat.lease)
            await asyncio.sleep(_RETRY_S)
        return False

    async def _has_same_devices(self, lease_id: str) -> bool:
        reply = await self.request(subjects.fabric(self._host, "leases"), ListLeases(), LeasesReply)
        leases = reply.leases if isinstance(reply, LeaseList) else ()
        return any(lease.id == lease_id and not lease.stale_functions for lease in leases)

    async def request(self, subject: str, message: Any, reply_type: Any) -> Any:
        """Send a request and return the reply, or None if there is none."""
        with contextlib.suppress(BusError):
            return await self._bus.request(subject, message, reply_type, timeout_s=_REQUEST_TIMEOUT_S)
        return None

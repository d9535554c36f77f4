"""A test bench for a recovery session: scripted registers and drivers, and one ordered transcript."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import structlog

from holdfast.services.coordinator.sessions.journal import new_journal_record
from holdfast.services.coordinator.sessions.recovery import RecoverySession
from holdfast.services.coordinator.sessions.session import HostAccess
from holdfast.services.fabric.leases.procedures import RunLeaseCommand, make_procedure_logic
from holdfast.services.fabric.ledger.effects import ListKernelFunctions, QueryIncarnations, QueryKernelActivity
from holdfast.shared.decisions.effects import run_with_effects
from holdfast.shared.pcie import Address, RegisterValue, Topology
from holdfast.shared.protocol import Message, Reason, Refused
from holdfast.shared.protocol.config_access import AnnounceRestore, EmitEvent, Pause, RunOperations
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.fabric import (
    Closed,
    FunctionOutcome,
    FunctionResult,
    HolderReport,
    LeaseList,
    Opened,
    Operation,
    PendingCallbacks,
    Precondition,
    Priority,
    Scope,
    Verb,
    hash_client_key,
)
from holdfast.shared.protocol.procedures import ApplyReset, ResetApplied, RollForward, RollForwardResult
from holdfast.shared.protocol.records import RecoveryRecord
from holdfast.shared.protocol.requests import (
    Cause,
    DeviceReport,
    DriverCall,
    DriverResult,
    DriverStep,
    ReadDevice,
    ResetMethod,
    Vote,
)
from holdfast.shared.recovery import CheckedCard, decide_result
from holdfast.shared.runtime import NoReply, Settings, WrongRevision, get_trace_book
from holdfast.shared.runtime.ports import FencedError, LeaseHandle
from holdfast.shared.runtime.service import EventPublisher
from tests.unit.fabric.fake_hardware import DPC_STATUS, LINK_CONTROL
from tests.unit.recovery.scripted_hardware import DISABLE, TRIGGER, ScriptedHardware

HANGS = "hangs"
CLIENT_KEY = "the key of a hold's client"


class SessionBench:
    """A fake for the bus, the fabric client and the service context at once. It records a `transcript`."""

    host = "lab"

    def __init__(self, *, cause: Cause = Cause.DPC, reach: Scope = Scope.LINK_RESET) -> None:
        self.bench = ScriptedHardware()
        self.started = asyncio.get_running_loop().time()
        self.settings = Settings(instance="test", driver_s=10.0, ready_s=5.0)
        self.log = structlog.get_logger()
        self.events = EventPublisher(self, "coordinator", "lab")  # type: ignore[arg-type]
        self.bus = self
        self.traces = get_trace_book(self, "lab")
        self.transcript: list[str] = []
        self.published: list[tuple[str, dict[str, Any]]] = []
        self.records: list[RecoveryRecord] = []
        self.calls: list[DriverCall] = []
        self.answers: dict[DriverCall, DriverResult] = {}
        self.votes: dict[tuple[Address, DriverStep], Vote | str] = {}
        self.read_device: Callable[[ReadDevice], Message] = lambda _: DeviceReport(condition="working", driver="test")
        self.before_call: Callable[[DriverCall], None] = lambda _: None
        self.stop_before = ""  # a journalled step at which the coordinator dies
        self.journal_writes_to_drop = 0  # this many journal writes get no reply
        self.fenced = False
        self._last_client_heartbeat = self.started
        self.before_revoke: Callable[[], None] = lambda: None
        self.degraded: set[Address] = set()
        self.rebound: tuple[Address, ...] = ()  # as passed to close
        self.lease = msgspec.structs.replace(
            self.bench.lease(scope=reach), cause=cause, pending_callbacks=PendingCallbacks()
        )
        if cause is Cause.HOLD:
            self.lease = msgspec.structs.replace(
                self.lease, priority=Priority.HOLD, client_key_digest=hash_client_key(CLIENT_KEY)
            )

    @property
    def host_access(self) -> HostAccess:
        return HostAccess(self, self, self.bench.topology)  # type: ignore[arg-type]

    def session(self, record: RecoveryRecord | None = None) -> RecoverySession:
        return RecoverySession(self.host_access, LeaseHandle(self.lease), record or new_journal_record(self.lease))

    def called(self, step: DriverStep) -> list[Address]:
        return [call.function for call in self.calls if call.step is step]

    # --- Context ---

    async def put_if_owner(self, _key: str, record: Message, event: Event | None = None) -> None:
        assert isinstance(record, RecoveryRecord)
        await asyncio.sleep(0)
        if record.step == self.stop_before:
            raise WrongRevision("the coordinator dies here")
        if self.journal_writes_to_drop:
            self.journal_writes_to_drop -= 1
            raise NoReply("the bus changes its leader")
        if not self.records or record.step != self.records[-1].step:
            self.transcript.append(f"journal {record.step}")
        self.records.append(record)
        if event is not None:
            self.events.publish_prepared(event, "")

    def publish_event(self, event: Any, _identity: str = "") -> None:
        self.published.append((event.what, event.data))

    # --- Bus: only driver calls are sent here ---

    async def request(
        self, _subject: str, message: DriverCall | ReadDevice, _reply: Any, *, timeout_s: float
    ) -> Message:
        if isinstance(message, ReadDevice):
            return self.read_device(message)
        if (cached := self.answers.get(message)) is not None:
            return cached  # calls with the same lease, step and channel are one call
        self.calls.append(message)
        self.transcript.append(f"{message.step} {message.function} {message.channel}")
        self.before_call(message)
        vote = self._vote(message)
        if vote == HANGS:
            await asyncio.sleep(timeout_s)
            raise NoReply
        await asyncio.sleep(0.001)
        assert isinstance(vote, Vote)
        self.answers[message] = DriverResult(vote=vote, driver="test", has_callbacks=vote is not Vote.NO_HANDLER)
        return self.answers[message]

    def _vote(self, message: DriverCall) -> Any:
        return self.votes.get((message.function, message.step), self._default_vote(message.step))

    @staticmethod
    def _default_vote(step: DriverStep) -> Vote:
        defaults = {
            DriverStep.ERROR_DETECTED: Vote.NEED_RESET,
            DriverStep.SLOT_RESET: Vote.RECOVERED,
            DriverStep.RESET: Vote.RECOVERED,
        }
        return defaults.get(step, Vote.NONE)

    # --- Fabric client ---

    async def read_topology(self) -> Topology:
        return self.bench.topology

    async def execute(
        self, handle: LeaseHandle, operations: Sequence[Operation], provided: Sequence[Precondition] = ()
    ) -> tuple[RegisterValue, ...]:
        del provided
        if self.fenced:
            handle.lost.set()
            raise FencedError(handle.id, "absorbed")
        await asyncio.sleep(0)
        self.bench.now = asyncio.get_running_loop().time() - self.started
        for operation in operations:
            if operation.verb is not Verb.READ:
                self.transcript.append(f"write {operation.function} {operation.offset:#x} {operation.value:#x}")
        return tuple(self.bench._access(operation) for operation in operations)

    async def reset_targets(
        self,
        handle: LeaseHandle,
        targets: Sequence[Address],
        method: ResetMethod,
        *,
        after_s: float = 0.0,
        **flags: bool,
    ) -> ResetApplied:
        command = ApplyReset(
            token=handle.token, sequence=1, targets=tuple(targets), method=method, delay_s=after_s, **flags
        )
        result = await self._procedure(handle, command)
        assert isinstance(result, ResetApplied)
        return result

    async def roll_forward(self, handle: LeaseHandle, **bounds: Any) -> RollForwardResult:
        result = await self._procedure(handle, RollForward(token=handle.token, sequence=1, **bounds))
        assert isinstance(result, RollForwardResult)
        return result

    async def _procedure(
        self, handle: LeaseHandle, command: ApplyReset | RollForward
    ) -> ResetApplied | RollForwardResult:
        """Run a procedure as the fabric does, on the bench's registers."""

        restored: list[Address] = []

        async def execute_effect(effect: Any) -> Any:
            match effect:
                case QueryKernelActivity() | QueryIncarnations():
                    return {}
                case ListKernelFunctions():
                    return tuple(function.address for function in self.bench.topology)
                case AnnounceRestore():
                    return restored.extend(effect.functions)
                case RunLeaseCommand():  # no card here changes its layout
                    return CheckedCard(handle.lease, self.bench.topology)
                case RunOperations():
                    return await self.execute(handle, effect.operations, effect.preconditions)
                case Pause():
                    await asyncio.sleep(effect.seconds)
                    return asyncio.get_running_loop().time()
                case EmitEvent():
                    self.events.publish(effect.data, effect.port)
                    return None

        logic = make_procedure_logic(handle.lease, self.bench.topology, command)
        result = await run_with_effects(logic, execute_effect)
        return msgspec.structs.replace(result, restored=tuple(restored)) if restored else result

    async def read(self, operations: Sequence[Operation], **_: str | None) -> tuple[RegisterValue, ...]:
        return await self.execute(LeaseHandle(self.lease), operations)

    async def send_heartbeat(self, handle: LeaseHandle) -> None:
        await asyncio.sleep(0)
        if self.fenced:
            handle.lost.set()
            raise FencedError(handle.id, "absorbed")

    async def confirm_lease(self, handle: LeaseHandle) -> None:
        """Do nothing: the holder is never frozen here."""

    async def set_pending_callbacks(self, handle: LeaseHandle, drivers: PendingCallbacks) -> None:
        await self.send_heartbeat(handle)
        if handle.lease.pending_callbacks is not None:  # otherwise the fabric is of an earlier release
            pending = (
                f"{step} {function}" for step in drivers.__struct_fields__ for function in getattr(drivers, step)
            )
            self.transcript.append(f"owe {', '.join(pending)}")
            self.lease = msgspec.structs.replace(self.lease, pending_callbacks=drivers)
        handle.pending_callbacks = drivers

    def client_heartbeat(self) -> None:
        """Simulate a heartbeat of the hold's client at the fabric."""
        self._last_client_heartbeat = asyncio.get_running_loop().time()

    async def revoke_client(self, _handle: LeaseHandle) -> None:
        self.transcript.append("revoke")
        self.before_revoke()

    async def list_leases(self, _port: Address | None = None) -> LeaseList:
        silent_s = asyncio.get_running_loop().time() - self._last_client_heartbeat
        return LeaseList(leases=(msgspec.structs.replace(self.lease, client_heartbeat_age_s=silent_s),))

    async def open_lease(self, command: Any) -> Opened | Refused:
        self.transcript.append(f"open {command.scope}")
        if command.id != self.lease.id:
            return Refused(reason=Reason.LEASE_CONFLICT, message="held")
        self.lease = msgspec.structs.replace(self.lease, scope=command.scope)
        return Opened(lease=self.lease)

    async def close_lease(
        self,
        handle: LeaseHandle,
        quarantine: tuple[Address, ...] = (),
        why: str = "",
        rebound: tuple[Address, ...] = (),
        report: HolderReport | None = None,
    ) -> Closed | Refused:
        self.rebound = rebound
        self.transcript.append(f"close, quarantine {', '.join(map(str, quarantine))}: {why}" if quarantine else "close")
        if not all(self._is_held_down(port) for port in quarantine):
            return Refused(reason=Reason.POLICY, message="the link could not be held down")
        down = {function.address for port in quarantine for function in self.bench.topology.descendants(port)}
        outcomes = tuple(
            FunctionOutcome(
                function=saved.address,
                result=FunctionResult.QUARANTINED if saved.address in down else FunctionResult.RECOVERED,
                degraded=saved.address in self.degraded,
            )
            for saved in handle.lease.functions
        )
        duration_s = asyncio.get_running_loop().time() - self.started
        result = decide_result(outcomes, report, handle.lease.reset_targets, duration_s)
        return Closed(lease=handle.lease.ref, outcomes=outcomes, result=result)

    def _is_held_down(self, port: Address) -> bool:
        contained = self.bench.get(port, DPC_STATUS) & TRIGGER
        return bool(contained or self.bench.get(port, LINK_CONTROL) & DISABLE)

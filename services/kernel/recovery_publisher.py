"""Publish the start and the end of each kernel recovery, hold its lease meanwhile, and request its second stage.

A recovery is known from the log before any of this begins, so nothing here can lose one. Each step may be
repeated after a restart: an event has the same id then, and the coordinator decides about a second stage
from the card's registers.

JetStream remembers an id for only 10 minutes, and a service may not read events back. So each event is marked as sent
before it is published, and the mark is withdrawn while NATS is slow to confirm it. A successor that comes too late
for JetStream trusts the mark.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.health.device_state import (
    BLOCKED_STATE,
    SELF_UNBINDING_DRIVERS,
    Condition,
    DeviceFacts,
    DeviceState,
    describe_failures,
    explain_failure,
    judge_device,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.events import ContainmentReleased, EventData, RecoveryClosed, RecoveryStarted
from holdfast.shared.protocol.fabric import Mode, Opened, Priority, Verdict
from holdfast.shared.protocol.requests import UNKNOWN_CAUSE, Cause
from holdfast.shared.runtime import OnOffSetting, wait_for_first, wall_clock
from holdfast.shared.runtime.logs import RECOVERY_OBSERVED_LOG_EVENT
from holdfast.shared.runtime.service import ServiceContext

from .interface import HostKernel
from .leases import KERNEL_HOLDER_NAME, LEASE_ID_SUFFIX_BYTES, KernelActivityLeases, make_lease_id
from .recovery_parser import KernelRecovery
from .recovery_store import RecoveryStore
from .second_stage import request_second_stage
from .swaps import find_swapped_functions, read_known_functions

_DEDUP_ID_BYTES: Final = 12
_RECENT_S: Final = 2.0  # an older recovery may have run before the lease that covers its port now
_POLL_S: Final = 0.25
_MAX_RESEND_AGE_S: Final = 540.0  # within JetStream's window for duplicates
_MAX_RETRY_DELAY_S: Final = 2.0
_IDLE_CHECK_INTERVAL_S: Final = 2.0
_IDLE_CHECKS_TO_END: Final = 2  # consecutive
_BLIND_TIMEOUT_S: Final = 600.0  # if the kernel's threads cannot be inspected


@dataclass
class _Progress:
    """How far the report of one recovery has got in this process."""

    sequence: int
    lease_id: str  # in its events
    is_resumed: bool  # an earlier process may have used that id for a lease
    settled: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    first_reply: asyncio.Future[Opened | Refused | None] = field(default_factory=asyncio.Future)


class RecoveryPublisher:
    """Runs the tasks of each recovery. `catch_up` reads the log, and returns why it could not read to its end."""

    def __init__(
        self,
        context: ServiceContext,
        kernel: HostKernel,
        leases: KernelActivityLeases,
        recoveries: RecoveryStore,
        catch_up: Callable[[], str],
    ) -> None:
        self._context = context
        self._kernel = kernel
        self._leases = leases
        self._recoveries = recoveries
        self._catch_up = catch_up
        self._progress_by_sequence: dict[int, _Progress] = {}
        self._last_sequence_by_port: dict[Address, int] = {}
        self._last_sequence_by_function: dict[Address, int] = {}
        self._open_locks = defaultdict[Address, asyncio.Lock](asyncio.Lock)
        self._new: asyncio.Queue[_Progress] = asyncio.Queue()
        self._unconfirmed: asyncio.Queue[tuple[int, str]] = asyncio.Queue()  # the sequence and the event type
        settings = context.settings
        self._has_second_stage = settings.mode is Mode.PROTECT and settings.second_stage is not OnOffSetting.OFF
        for recovery in recoveries.state.recoveries:
            self.on_change(recovery, is_resumed=True)

    def on_change(self, recovery: KernelRecovery, *, is_resumed: bool = False) -> None:
        """Handle the start or the end of a recovery, or the line that settles it."""
        last = self._last_sequence_by_port
        last[recovery.port] = max(recovery.sequence, last.get(recovery.port, 0))
        for function in recovery.functions:
            earlier = self._last_sequence_by_function.get(function, 0)
            self._last_sequence_by_function[function] = max(recovery.sequence, earlier)
        progress = self._progress_by_sequence.get(recovery.sequence)
        if progress is None:
            suffix = self._recoveries.make_id(recovery, "lease", LEASE_ID_SUFFIX_BYTES)
            progress = _Progress(recovery.sequence, make_lease_id(recovery.port, suffix), is_resumed)
            self._context.traces.note_lease(progress.lease_id, recovery.trace_id)
            self._leases.assign_trace(progress.lease_id, recovery.port, Priority.RECOVERY)
            self._progress_by_sequence[recovery.sequence] = progress
            self._new.put_nowait(progress)
        if recovery.is_settled and not progress.settled.is_set():
            progress.settled.set()
            if not (is_resumed or recovery.is_published or recovery.is_skipped):
                self._context.log.info(
                    RECOVERY_OBSERVED_LOG_EVENT,
                    port=str(recovery.port),
                    lease=progress.lease_id,
                    cause=recovery.cause or UNKNOWN_CAUSE,
                    text=(recovery.text,),
                )
            if recovery.containment is not None and not recovery.is_published:
                self._publish(recovery, recovery.containment)
        if not recovery.is_running:
            progress.ended.set()

    async def run(self) -> None:
        """Report recoveries until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._withdraw_unconfirmed_marks())
            while True:
                tasks.create_task(self._report(await self._new.get()))

    async def _report(self, progress: _Progress) -> None:
        recovery = self._recoveries.state.find(progress.sequence)
        assert recovery is not None
        self._recoveries.record_progress(progress.sequence, trace_id=self._context.traces.of_lease(progress.lease_id))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._hold_leases(progress, recovery))
            if not recovery.is_published:
                tasks.create_task(self._publish_start_and_end(progress, recovery))
            await self._wait_for_end(progress)
        self._recoveries.record_progress(progress.sequence, may_need_repair=False)
        # Until the device records are written, a successor would have to write them.
        while self._recoveries.channel_changes and self._is_last_at_port(recovery):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        self._recoveries.forget(progress.sequence)
        del self._progress_by_sequence[progress.sequence]

    async def _wait_for_end(self, progress: _Progress) -> None:
        """Wait for the result. If its record was lost, end the recovery once the kernel's threads are idle."""
        idle_checks = 0
        blind_s = 0.0
        while not progress.ended.is_set():
            await wait_for_first(progress.ended.wait(), timeout_s=_IDLE_CHECK_INTERVAL_S)
            is_recovering = progress.ended.is_set() or await self._kernel.is_recovering()
            idle_checks = idle_checks + 1 if is_recovering is False else 0
            blind_s += _IDLE_CHECK_INTERVAL_S if is_recovering is None else 0.0
            # An idle kernel has logged the result by now, if it ever does.
            if (idle_checks >= _IDLE_CHECKS_TO_END and not self._catch_up()) or blind_s >= _BLIND_TIMEOUT_S:
                self._recoveries.end_without_result(progress.sequence)

    # --- Events ---

    async def _publish_start_and_end(self, progress: _Progress, recovery: KernelRecovery) -> None:
        may_unbind = [item for item in recovery.functions if self._kernel.driver_name(item) in SELF_UNBINDING_DRIVERS]
        reply = await progress.first_reply
        blocker = None
        if isinstance(reply, Refused) and not (_is_temporary(reply) or _is_below(reply, recovery)):
            blocker = reply.lease
        inside = blocker.id if blocker is not None and (recovery.is_running or _is_recent(recovery)) else None
        await progress.settled.wait()  # the event has the cause, and readers count outages by it
        recovery = self._recoveries.state.find(progress.sequence) or recovery
        if not recovery.is_skipped:
            started = RecoveryStarted(functions=recovery.functions, holder=KERNEL_HOLDER_NAME, enclosing_lease=inside)
            self._publish(recovery, started, progress.lease_id)
            known = await read_known_functions(self._leases.fabric, recovery.functions)
            await progress.ended.wait()
            recovery = self._recoveries.state.find(progress.sequence) or recovery
            if recovery.cause is Cause.DPC and recovery.result is Verdict.KEPT:
                self._publish(recovery, ContainmentReleased(released="dpc"))
            if self._kernel.has_watchdog_removed_card(recovery.port):  # the kernel logs a success all the same
                recovery = replace(recovery, verdicts=dict.fromkeys(recovery.functions, Verdict.REMOVED))
            kept = [function for function in known if recovery.verdicts.get(function.address) is Verdict.KEPT]
            if swapped := await find_swapped_functions(self._leases.fabric, kept, progress.lease_id):
                recovery = replace(recovery, verdicts={**recovery.verdicts, **dict.fromkeys(swapped, Verdict.REPLACED)})
            failures = recovery.driver_failures
            if failures is None:  # a successor must publish the same result, whatever the drivers have done since
                failures = await self._find_failed_drivers(recovery, may_unbind)
                recovery = replace(recovery, unverified=await self._find_unverified(recovery, failures))
                self._recoveries.record_progress(
                    progress.sequence, driver_failures=failures, unverified=recovery.unverified
                )
            self._publish(recovery, _make_closed_event(recovery, failures), progress.lease_id)
        while self._context.bus.statistics().events_pending:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        self._recoveries.record_progress(progress.sequence, is_published=True)

    async def _find_failed_drivers(
        self, recovery: KernelRecovery, may_unbind: Collection[Address]
    ) -> dict[Address, str]:
        """Return the functions that do not work although the kernel has logged a success, each with the reason."""
        loop = asyncio.get_running_loop()
        failures = dict[Address, str]()
        deadline = loop.time() + self._context.settings.driver_s
        for function in (item for item, verdict in recovery.verdicts.items() if verdict is Verdict.KEPT):
            # After a later recovery, also of a port above, the state is the result of that one.
            while self._last_sequence_by_function.get(function, 0) <= recovery.sequence:
                facts = await self._kernel.drivers.read_device(function)
                state = BLOCKED_STATE if facts is None else _judge_after_recovery(facts)
                if state.condition is not Condition.STARTING or loop.time() >= deadline:
                    had_driver = function in may_unbind and function not in self._kernel.drivers.unbound_functions
                    why = _explain_false_success(state, had_driver=had_driver)
                    failures[function] = "" if why and self._was_enumerated_since(recovery, function) else why
                    break
                await asyncio.sleep(_POLL_S)
        return {function: why for function, why in failures.items() if why}

    def _was_enumerated_since(self, recovery: KernelRecovery, function: Address) -> bool:
        """Return whether the device is a newer one (saved run `switch-is-removed-while-a-success-is-checked`)."""
        self._catch_up()
        found_at = self._recoveries.found_at.get(function)
        return found_at is not None and recovery.ended_at is not None and found_at > recovery.ended_at

    async def _find_unverified(self, recovery: KernelRecovery, failed: Collection[Address]) -> frozenset[Address]:
        """Return the functions whose present state does not show that their driver has survived a logged success.

        If the log is read late, a dead driver may have been replaced, or may have died only in a later recovery. Test:
        test_late_reader.py.
        """
        unverified = set()
        kept = (item for item, verdict in recovery.verdicts.items() if verdict is Verdict.KEPT and item not in failed)
        for function in kept:
            if recovery.bindings.get(function) not in {None, self._kernel.binding_id(function)}:
                unverified.add(function)
            elif self._last_sequence_by_function.get(function, 0) > recovery.sequence:
                facts = await self._kernel.drivers.read_device(function)
                if facts is not None and _judge_after_recovery(facts).condition is Condition.GAVE_UP:
                    unverified.add(function)
        return frozenset(unverified)

    def _publish(self, recovery: KernelRecovery, data: EventData, lease: str | None = None) -> None:
        sent = (self._recoveries.state.find(recovery.sequence) or recovery).sent_at_by_event
        if data.event_type not in sent:
            self._recoveries.record_progress(
                recovery.sequence, sent_at_by_event={**sent, data.event_type: wall_clock()}
            )
            self._unconfirmed.put_nowait((recovery.sequence, data.event_type))
        elif (wall_clock() - sent[data.event_type]).total_seconds() > _MAX_RESEND_AGE_S:
            return
        self._context.events.publish(
            data,
            recovery.port,
            lease=lease,
            cause=lease and (recovery.cause or UNKNOWN_CAUSE),
            at=recovery.ended_at if isinstance(data, ContainmentReleased | RecoveryClosed) else recovery.started_at,
            dedup_id=self._recoveries.make_id(recovery, data.event_type, _DEDUP_ID_BYTES),
        )

    async def _withdraw_unconfirmed_marks(self) -> None:
        withdrawn: dict[tuple[int, str], datetime] = {}
        while True:
            marks = [] if withdrawn else [await self._unconfirmed.get()]
            await asyncio.sleep(_POLL_S)
            marks += (self._unconfirmed.get_nowait() for _ in range(self._unconfirmed.qsize()))
            if self._context.bus.statistics().events_pending:
                withdrawn |= {mark: at for mark in marks if (at := self._swap_mark(*mark, None)) is not None}
            else:
                for mark, sent_at in withdrawn.items():
                    self._swap_mark(*mark, sent_at)
                withdrawn = {}

    def _swap_mark(self, sequence: int, event_type: str, sent_at: datetime | None) -> datetime | None:
        """Store when an event was sent, or with None that it was not. Return the previous value."""
        if (recovery := self._recoveries.state.find(sequence)) is None:
            return None
        marks = {name: at for name, at in {**recovery.sent_at_by_event, event_type: sent_at}.items() if at is not None}
        self._recoveries.record_progress(sequence, sent_at_by_event=marks)
        return recovery.sent_at_by_event.get(event_type)

    # --- Leases ---

    async def _hold_leases(self, progress: _Progress, recovery: KernelRecovery) -> None:
        """Hold a lease while the recovery runs, and until the coordinator has decided about its second stage."""
        lease_id = "" if progress.is_resumed else progress.lease_id
        backoff = Backoff(_POLL_S, _MAX_RETRY_DELAY_S)

        def is_needed() -> bool:
            # Closing a lease makes the fabric read the port again, which must follow the last recovery of a series.
            return self._needs_lease(progress) or (self._is_last_at_port(recovery) and not recovery.is_skipped)

        while is_needed():
            cause = (recovery.cause if recovery.is_settled else None) or UNKNOWN_CAUSE
            command = self._leases.make_open_command(
                recovery.port, Priority.RECOVERY, cause, lease_id, progress.lease_id
            )
            async with self._open_locks[recovery.port]:  # or a series would queue up while the fabric is down
                if not is_needed():
                    break
                next_close = self._leases.next_close
                reply = await self._leases.try_open(command)
            if not progress.first_reply.done():
                progress.first_reply.set_result(reply)
            lease_id = command.id
            if isinstance(reply, Opened):
                lease_id = ""
                if await self._hold_until_decided(progress, recovery.port, reply):
                    return
                # Hotplug gets time to enumerate the card again, which any lease of the kernel defers.
                await self._pause(progress, self._context.settings.reconcile_s if progress.ended.is_set() else _POLL_S)
            elif reply is None or _is_temporary(reply) or (_is_below(reply, recovery) and self._needs_lease(progress)):
                # Until this lease is open, a hold or a reset could take the port from the recovery.
                await wait_for_first(self._pause(progress, backoff.next_delay_s()), next_close.wait())
                if reply is None and not is_needed():
                    await self._leases.abandon(command.id)
            else:  # as a rule inside a hold or a reset, whose holder restores the card
                return
        if not progress.first_reply.done():
            progress.first_reply.set_result(None)

    async def _hold_until_decided(self, progress: _Progress, port: Address, opened: Opened) -> bool:
        """Return whether the recovery needs no further lease."""

        def is_due() -> bool:
            self._catch_up()
            running = (other.port for other in self._recoveries.state.recoveries if other.is_running)
            return self._needs_lease(progress) and port not in running

        is_decided = False
        async with self._leases.hold(opened) as handle:
            await wait_for_first(progress.ended.wait(), handle.lost.wait())
            if progress.ended.is_set() and is_due():
                is_decided = await request_second_stage(self._context, handle, is_due)
        return is_decided or not self._needs_lease(progress)

    def _is_last_at_port(self, recovery: KernelRecovery) -> bool:
        return self._last_sequence_by_port[recovery.port] == recovery.sequence

    def _needs_lease(self, progress: _Progress) -> bool:
        recovery = self._recoveries.state.find(progress.sequence)
        return recovery is not None and (recovery.is_running or (recovery.may_need_repair and self._has_second_stage))

    async def _pause(self, progress: _Progress, duration_s: float) -> None:
        """Wait before the next attempt, but not beyond the end of the recovery."""
        if progress.ended.is_set():
            await asyncio.sleep(duration_s)
        else:
            await wait_for_first(progress.ended.wait(), timeout_s=duration_s)


def _judge_after_recovery(facts: DeviceFacts) -> DeviceState:
    """Prefer a driver that has given up to the silence of its function: no driver has waited for it to be ready."""
    of_driver = judge_device(replace(facts, responds=True))
    return of_driver if of_driver.condition is Condition.GAVE_UP else judge_device(facts)


def _explain_false_success(state: DeviceState, *, had_driver: bool) -> str:
    """Return why a function does not work after a recovery that the kernel calls successful; empty if it may.

    No lease kept the port meanwhile. If the function is gone or silent, the next fault has begun.
    """
    is_next_fault = state.condition in {Condition.ABSENT, Condition.SILENT, Condition.UNASSIGNED}
    return "" if is_next_fault else explain_failure(state, had_driver=had_driver)


def _make_closed_event(recovery: KernelRecovery, failures: Mapping[Address, str]) -> RecoveryClosed:
    why = next(iter(recovery.doubts.values()), None)
    if recovery.is_skipped:
        why = "the recovery of a port above has included it"
    elif recovery.result is None:
        why = "its result is not in the kernel log"
    elif recovery.result is Verdict.FAILED and not (why or recovery.was_reset or recovery.cause is None):
        why = "the kernel has given up, and has reset nothing"
    elif recovery.failed_by_other:
        why = "a driver was not resumed, and the kernel log does not show by which of two overlapping recoveries"
    elif recovery.unverified:
        why = "the kernel has logged a success, but a driver was replaced or had given up before its state was read"
    unknown = recovery.failed_by_other | recovery.unverified
    verdicts = {str(function): verdict for function, verdict in recovery.verdicts.items() if function not in unknown}
    verdicts |= dict.fromkeys(map(str, failures), Verdict.FAILED)
    return RecoveryClosed(verdicts=verdicts, duration_s=recovery.duration_s, why=describe_failures(failures) or why)


def _is_recent(recovery: KernelRecovery) -> bool:
    return (wall_clock() - recovery.started_at).total_seconds() < _RECENT_S


def _is_below(refusal: Refused, recovery: KernelRecovery) -> bool:
    """Return whether the lease in the way has only a part of the subtree. Its holder then does not restore the rest."""
    return refusal.lease is not None and Address.parse(refusal.lease.port).bus > recovery.port.bus


def _is_temporary(refusal: Refused) -> bool:
    """Return whether the fabric is stopping, or another kernel recovery or its second stage is in the way."""
    if (blocker := refusal.lease) is None:
        return refusal.reason in {Reason.STOPPING, Reason.NOT_OWNER}
    is_recovery = blocker.holder == KERNEL_HOLDER_NAME and blocker.cause != Cause.SLOT_OPERATION
    return is_recovery or blocker.cause == Cause.SECOND_STAGE

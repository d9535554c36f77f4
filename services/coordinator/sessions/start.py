"""Start a session, under a newly opened lease or under one taken over from a dead holder.

Both cases use the same code: a session is built from the lease and its journal, and starts at the journaled step. The
journal lists the driver callbacks that were already made, so they are not repeated.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

import msgspec

from holdfast.services.coordinator.decisions.plan import PLAN_BY_CAUSE
from holdfast.services.coordinator.decisions.votes import decide_verdicts, list_surviving_functions
from holdfast.shared.health.device_state import Condition
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.events import EventData, RecoveryBroken, RecoveryClosed, RecoveryProgress
from holdfast.shared.protocol.fabric import (
    FunctionOutcome,
    FunctionResult,
    Lease,
    Opened,
    Priority,
    RetiredLease,
    Scope,
)
from holdfast.shared.protocol.records import BROKEN_BY_HOLDFAST, RecoveryRecord, RecoveryState, Step
from holdfast.shared.protocol.requests import Accepted, Cause, DriverStep, ResetStep
from holdfast.shared.runtime.ports import LeaseHandle, RefusedError

from .devices import read_device_state, record_device_states
from .enumeration import EnumerationSession
from .hold import HELD_STEP, HoldSession
from .journal import Journal, new_journal_record
from .recovery import RecoverySession
from .registry import SessionTable
from .reset import ResetSession, describe_reset_intent
from .second_stage import SecondStageSession
from .session import HostAccess, LeaseSession

_RESUMABLE_STEPS: Final = frozenset(str(step) for step in Step if step is not Step.CLOSED)  # as spelled in a journal
_ID_PREFIX_BY_PRIORITY: Final = {Priority.RECOVERY: "r", Priority.USER: "u"}
_OPENING_AND_CLOSING_CALLBACKS: Final = (
    (DriverStep.ERROR_DETECTED, DriverStep.RESUME),
    (DriverStep.RESET_PREPARE, DriverStep.RESET_DONE),
)


async def start_session(sessions: SessionTable, opened: Opened, record: RecoveryRecord, event: EventData) -> Accepted:
    """Start the session of a newly opened lease, after stopping the sessions that it preempted."""
    async with sessions.start_lock:
        handle = LeaseHandle(opened.lease)
        await sessions.cancel_preempted_sessions(opened.preempted, handle)
        sessions.start_session_task(create_session(sessions, handle, record), event)
    return Accepted(lease=record.lease, risks=opened.risks)


def create_session(sessions: SessionTable, handle: LeaseHandle, record: RecoveryRecord) -> LeaseSession:
    """Create the session for a journal record, and restore the record's storm count.

    This must succeed for any journal content. Otherwise the lease would be taken over again and again without progress.
    Causes and steps from another release are therefore closed like a hold.
    """
    restore_storm_count(sessions, record, handle.lease.age_s)
    # A client is revoked as soon as it is known to be gone, so a lease that still has one may have a running tool.
    tool_may_run = record.step == HELD_STEP and bool(handle.lease.client_key_digest)
    failure = sessions.find_repeated_failure(record.lease)
    if failure is not None and not tool_may_run:
        return ForcedCloseSession(sessions, handle, record, failure)
    if record.priority is Priority.RECOVERY and record.cause in PLAN_BY_CAUSE and record.step in _RESUMABLE_STEPS:
        return RecoverySession(sessions, handle, record)
    if record.cause == Cause.SECOND_STAGE:
        return SecondStageSession(sessions, handle, record)
    details = record.details
    resets_empty_port = details.reset_step and details.function == record.port and record.scope is Scope.LINK_RESET
    if details.reset_step is ResetStep.ENUMERATION or resets_empty_port:
        return EnumerationSession(sessions, handle, record)
    session_class = ResetSession if record.priority is Priority.USER else HoldSession
    return session_class(sessions, handle, record)


def restore_storm_count(sessions: SessionTable, record: RecoveryRecord, last_start_age_s: float) -> None:
    """Restore a predecessor's count of the port's recent recoveries.

    The last of them started `last_start_age_s` seconds ago by the fabric's clock.
    """
    ages = tuple(age + last_start_age_s for age in record.recent_starts_s)
    sessions.storms.restore_counts(record.port, ages, asyncio.get_running_loop().time())


# --- Taking over from a dead holder ---


async def take_over_lease(sessions: SessionTable, lease: Lease) -> None:
    """Take over an open lease and resume its session. Raises RefusedError if the lease has closed."""
    if sessions.find_session(lease.id) is not None:
        return
    # Read the journal first. Only the host's owner writes it, and a coordinator that cannot read it must let the
    # lease expire.
    inner_reset = await _find_inner_reset(sessions, lease)
    record = await read_lease_record(sessions, lease)
    records = (record,) if inner_reset is None else (msgspec.structs.replace(record, step=HELD_STEP), inner_reset)
    await sessions.refresh_topology()  # some functions may have been removed since the lease was opened
    handle = await sessions.fabric.take_over(lease.id)
    for unfinished in records:
        event = RecoveryProgress(taken_over=True, step=unfinished.step)
        sessions.start_session_task(create_session(sessions, handle, unfinished), event)


async def _find_inner_reset(sessions: SessionTable, lease: Lease) -> RecoveryRecord | None:
    """Return the journal of an unfinished reset inside this hold. It replaces the hold's own journal."""
    record = await sessions.read_journal(lease.port)
    if record is None or record.details.enclosing_lease != lease.id:
        return None
    if sessions.find_repeated_failure(lease.id) is not None:  # resuming it has failed too often
        return None
    # An old session has lost the lease, but may not have noticed yet.
    if (old_session := sessions.find_session(record.lease)) is not None:
        await sessions.cancel_session(old_session)
    return record if record.state is RecoveryState.OPEN else None


async def read_lease_record(sessions: SessionTable, lease: Lease) -> RecoveryRecord:
    """Return a lease's journal record, or an empty one if its holder died before writing any."""
    record = await sessions.read_journal(lease.port)
    return record if record is not None and record.lease == lease.id else new_journal_record(lease)


async def resume_under_new_lease(sessions: SessionTable, record: RecoveryRecord, retired: RetiredLease | None) -> None:
    """Resume a session whose lease the fabric has closed, or close its journal if no work remains."""
    if sessions.find_session(record.lease) is not None or await sessions.read_journal(record.port) != record:
        return  # it was closed or resumed since the scan read it
    successor = retired.preempted_by if retired else None
    if _needs_new_lease(record, retired):
        lease_id = sessions.new_lease_id(_ID_PREFIX_BY_PRIORITY[record.priority], record.port)
        command = sessions.make_open_command(lease_id, record.port, record.priority, record.cause, record.scope)
        if record.cause == Cause.USER_RESET:
            intent = msgspec.structs.replace(describe_reset_intent(record.details), is_continuation=True)
            command = msgspec.structs.replace(command, overrides=record.details.overrides, intent=intent)
        command = msgspec.structs.replace(command, incarnations=record.details.incarnations)
        reply = await sessions.fabric.open_lease(command)
        if isinstance(reply, Opened):
            closed_event = RecoveryClosed(verdicts={}, preempted_by=lease_id)
            sessions.context.events.publish(closed_event, record.port, lease=record.lease, cause=record.cause)
            resumed_record = msgspec.structs.replace(record, lease=lease_id)
            if sessions.topology.has_kernel:
                resumed_record = _without_stale_preparation(resumed_record, retired)
            await start_session(sessions, reply, resumed_record, RecoveryProgress(taken_over=True, step=record.step))
            return
        if reply.reason not in {
            Reason.UNKNOWN_PORT,
            Reason.STALE_DEVICE,
        }:  # otherwise the card was removed, along with its drivers
            return  # another lease covers the port: the next scan retries, or finds a new journal
    journal = Journal(sessions.context, record)
    if retired is not None and _has_unfinished_work(record, retired):
        await _check_devices_after_expiry(sessions, journal, retired)
    function_verdicts = decide_verdicts(retired.outcomes if retired else (), journal.record)
    await journal.close(RecoveryClosed(verdicts=function_verdicts, preempted_by=successor))


def _has_unfinished_work(record: RecoveryRecord, retired: RetiredLease | None) -> bool:
    """Return whether a session lost its lease before it was done, and no other lease has inherited its work."""
    if retired is not None and retired.preempted_by is not None:
        return False
    if retired is not None and retired.from_earlier_boot:  # the error is gone, and nothing waits for a reset
        return False
    return record.step != Step.CLOSE


def _needs_new_lease(record: RecoveryRecord, retired: RetiredLease | None) -> bool:
    """Return whether a session is resumed. A hold ends when its lease does, and so does any reset inside the hold."""
    is_recovery_or_reset = record.priority in _ID_PREFIX_BY_PRIORITY
    is_inside_hold = record.details.enclosing_lease is not None
    return is_recovery_or_reset and not is_inside_hold and _has_unfinished_work(record, retired)


async def _check_devices_after_expiry(sessions: SessionTable, journal: Journal, retired: RetiredLease) -> None:
    """Record the functions that do not work. The port's actor cannot wait for those that are starting."""
    functions = []
    for address in list_surviving_functions(retired.outcomes, journal.record):
        function = sessions.topology.find(address)
        if function is not None and not function.kind.is_bridge:
            functions.append(address)
    states = await asyncio.gather(*(read_device_state(sessions.context, address) for address in functions))
    settled = {
        address: state
        for address, state in zip(functions, states, strict=True)
        if state.condition is not Condition.STARTING
    }
    record_device_states(journal, sessions.context, settled)


def _without_stale_preparation(record: RecoveryRecord, retired: RetiredLease | None) -> RecoveryRecord:
    """Return a journal whose reset prepares the drivers again: Linux may have bound them while no lease was open.

    A card that has been replaced or removed meanwhile is not the one that the user wanted to reset. A second stage
    searches for its functions again, because hotplug may have enumerated them.
    """
    if record.cause == Cause.SECOND_STAGE:
        return msgspec.structs.replace(record, details=msgspec.structs.replace(record.details, failed_functions=()))
    if record.details.method is None or record.step not in {DriverStep.RESET_PREPARE, Step.RESET}:
        return record
    results = {outcome.result for outcome in (retired.outcomes if retired else ())}
    is_same_card = results.isdisjoint({FunctionResult.REPLACED, FunctionResult.REMOVED})
    return msgspec.structs.replace(
        record,
        votes_by_step={step: votes for step, votes in record.votes_by_step.items() if step != DriverStep.RESET_PREPARE},
        details=record.details if is_same_card else msgspec.structs.replace(record.details, method=None),
    )


async def finish_pending_callbacks(sessions: SessionTable, port: Address) -> None:
    """Make the callbacks that drivers below a port still expect, when no lease or journal covers them.

    This runs as a `ResetSession` without a method, which only rolls forward and calls `finish_all_callbacks`.
    """
    function = sessions.topology.find(port)
    scope = Scope.LINK_RESET if function is not None and function.kind.is_bridge else Scope.NO_MASK
    command = sessions.make_open_command(
        sessions.new_lease_id("u", port), port, Priority.USER, Cause.ORPHAN_REPAIR, scope
    )
    reply = await sessions.fabric.open_lease(command)
    if isinstance(reply, Opened):  # otherwise another lease covers the port, and the next scan checks again
        await start_session(
            sessions, reply, new_journal_record(reply.lease), RecoveryProgress(taken_over=True, step=Step.OPENED)
        )


# --- Sessions that cannot be resumed ---


class ForcedCloseSession(LeaseSession):
    """Release a port without calling any driver, after its session has repeatedly failed in the same way.

    Otherwise the lease would be taken over forever and its mask never removed (P2). Drivers that got error_detected but
    not resume stay frozen: their functions count as failed until hotplug or an operator brings them up. `failure`
    describes how the previous session failed.
    """

    def __init__(self, host: HostAccess, handle: LeaseHandle, record: RecoveryRecord, failure: str) -> None:
        super().__init__(host, handle, record)
        self._failure = failure

    async def run_steps(self) -> None:
        """Mark the session as broken, then roll forward."""
        by = f"{BROKEN_BY_HOLDFAST}: aborted after repeated identical failures: {self._failure}"
        self.publish_event(RecoveryBroken(by=by, step=self.journal.record.step))
        self.journal.update_record(broken_by=BROKEN_BY_HOLDFAST, quarantine=())
        await self.begin_step(Step.RELEASE)
        try:
            await self.roll_forward()
        except RefusedError as refused:  # the same failure again: close whatever the fabric allows
            self.publish_event(RecoveryProgress(step=Step.RELEASE, why=refused.refused.message))

    async def check_devices(self) -> None:
        """Check the devices, unless that is what keeps failing."""
        with contextlib.suppress(Exception):
            await super().check_devices()

    async def record_verdicts(self, outcomes: Sequence[FunctionOutcome]) -> None:
        """Record the verdicts. A function whose driver is still frozen or prepared for a reset has failed."""
        frozen: set[Address] = set()
        for first_step, last_step in _OPENING_AND_CLOSING_CALLBACKS:
            frozen.update(self.notified_functions(first_step).difference(self.votes_in_step(last_step)))
        final_outcomes = []
        for outcome in outcomes:
            if outcome.result is FunctionResult.RECOVERED and outcome.function in frozen:
                final_outcomes.append(FunctionOutcome(function=outcome.function, result=FunctionResult.FAILED))
            else:
                final_outcomes.append(outcome)
        await super().record_verdicts(final_outcomes)

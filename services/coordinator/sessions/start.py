"""Start a session, under a newly opened lease or under one taken over from a dead holder.

Both cases use the same code: a session is built from the lease and its journal, and starts at the journaled step. The
journal lists the driver callbacks that were already made, so they are not repeated.
"""

import asyncio
import contextlib
from typing import Final

import msgspec

from holdfast.services.coordinator.decisions.plan import ERROR_CAUSES, PLAN_BY_CAUSE
from holdfast.services.coordinator.decisions.votes import make_report
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.events import EventData, RecoveryBroken, RecoveryProgress
from holdfast.shared.protocol.fabric import (
    DriverVerdict,
    HolderReport,
    Lease,
    LeaseResult,
    Opened,
    Priority,
    RetiredLease,
    Scope,
    Verdict,
)
from holdfast.shared.protocol.records import BROKEN_BY_HOLDFAST, HELD_STEP, RecoveryRecord, RecoveryState, Step
from holdfast.shared.protocol.requests import Accepted, Cause, DriverStep, ResetStep
from holdfast.shared.recovery import decide_result
from holdfast.shared.runtime.ports import LeaseHandle, RefusedError

from .enumeration import EnumerationSession
from .hold import HoldSession
from .journal import Journal, new_journal_record
from .recovery import RecoverySession
from .registry import SessionTable
from .reset import ResetSession, make_interrupted_result
from .second_stage import SecondStageSession
from .session import HostAccess, LeaseSession

_RESUMABLE_STEPS: Final = frozenset(str(step) for step in Step if step is not Step.CLOSED)  # as spelled in a journal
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
    try:
        handle = await sessions.fabric.take_over(lease.id)
    except RefusedError as error:
        if error.refused.reason in {Reason.UNKNOWN_LEASE, Reason.FENCED}:  # it has just ended
            await resume_or_close_journal(sessions, records[-1])  # before the next operation overwrites the journal
        raise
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


async def resume_or_close_journal(sessions: SessionTable, record: RecoveryRecord) -> None:
    """Handle an open journal whose lease has ended. Only a recovery is resumed, under a new lease.

    The user of a reset or a hold has had its result, and may have passed the card on. Its drivers get their pending
    callbacks from `finish_pending_callbacks`.
    """
    if sessions.find_session(record.lease) is not None or await sessions.read_journal(record.port) != record:
        return  # it was closed or resumed since the scan read it
    ended = (await sessions.fabric.list_leases(record.port)).retired
    retired = next((candidate for candidate in ended if candidate.lease.id == record.lease), None)
    if record.priority is Priority.RECOVERY and _has_unfinished_work(record, retired):
        lease_id = sessions.new_lease_id("r", record.port)
        command = sessions.make_open_command(lease_id, record.port, record.priority, record.cause, record.scope)
        reply = await sessions.fabric.open_lease(
            msgspec.structs.replace(command, incarnations=record.details.incarnations, trace_id=record.trace_id)
        )
        if isinstance(reply, Opened):
            resumed = RecoveryProgress(taken_over=True, step=record.step, continues=record.lease)
            await start_session(sessions, reply, msgspec.structs.replace(record, lease=lease_id), resumed)
            return
        if reply.reason not in {Reason.UNKNOWN_PORT, Reason.STALE_DEVICE}:  # otherwise its drivers are gone
            return  # another lease covers the port: the next scan retries, or finds a new journal
    await Journal(sessions.context, record).close(_find_result(record, retired))


def _has_unfinished_work(record: RecoveryRecord, retired: RetiredLease | None) -> bool:
    """Return whether a session lost its lease before it was done, and no other lease has inherited its work."""
    if retired is not None and retired.preempted_by is not None:
        return False
    if retired is not None and retired.from_earlier_boot:  # the error is gone, and nothing waits for a reset
        return False
    # The card may have been reset again since its drivers set it up, and the fabric's roll forward has hidden that.
    # So their pending callbacks get a whole recovery.
    return record.step not in {Step.RESUME, Step.CLOSE} and not record.get_votes(DriverStep.SLOT_RESET)


def _find_result(record: RecoveryRecord, retired: RetiredLease | None) -> LeaseResult | None:
    """Return the result of a journal whose lease has ended; None if the fabric has published and not kept it."""
    if record.details.enclosing_lease is not None:
        return make_interrupted_result(record, "its hold has ended")
    target = record.details.function
    if retired is None:
        unknown = LeaseResult(
            verdicts={str(target or record.port): Verdict.FAILED}, why="its result is no longer known"
        )
        return unknown if record.step == Step.CLOSE else None
    if retired.result or retired.preempted_by:
        return retired.result
    # Release 0.10.0 has closed it, and has stored neither a result nor whether the reset was made.
    report = msgspec.structs.replace(make_report(record), was_reset=record.step == Step.CLOSE)
    return decide_result(retired.outcomes, report, [target] if target else (), None)


async def finish_pending_callbacks(sessions: SessionTable, port: Address) -> None:
    """Make the callbacks that drivers below a port still expect, when no lease or journal covers them.

    After an error, that is a whole recovery. Otherwise it is a `ResetSession` without a method, which only rolls
    forward and calls `finish_all_callbacks`.
    """
    topology = sessions.topology
    lease_list = await sessions.fabric.list_leases()
    if all(topology.lease_address(function) != port for function in lease_list.pending_callbacks.functions):
        return  # an earlier task has made them
    path = set(map(str, topology.path_to_root(port)))
    last = next((retired for retired in lease_list.retired if retired.result and retired.lease.port in path), None)
    abandoned = last.lease if last and last.result and last.result.is_abandoned else None
    function = topology.find(port)
    scope = Scope.LINK_RESET if function is not None and function.kind.is_bridge else Scope.NO_MASK
    if abandoned is not None and abandoned.cause in ERROR_CAUSES:
        command = sessions.make_open_command(
            sessions.new_lease_id("r", port), port, Priority.RECOVERY, abandoned.cause, scope
        )
    else:
        command = sessions.make_open_command(
            sessions.new_lease_id("u", port), port, Priority.USER, Cause.ORPHAN_REPAIR, scope
        )
    trace_id = last.trace_id if last and abandoned else None
    reply = await sessions.fabric.open_lease(msgspec.structs.replace(command, trace_id=trace_id))
    if isinstance(reply, Opened):  # otherwise another lease covers the port, and the next scan checks again
        resumed = RecoveryProgress(taken_over=True, step=Step.OPENED, continues=abandoned.id if abandoned else None)
        await start_session(sessions, reply, new_journal_record(reply.lease), resumed)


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

    def make_report(self) -> HolderReport:
        """Return the report. A function whose driver is still frozen or prepared for a reset has failed."""
        frozen: set[Address] = set()
        for first_step, last_step in _OPENING_AND_CLOSING_CALLBACKS:
            frozen.update(self.notified_functions(first_step).difference(self.votes_in_step(last_step)))
        report = super().make_report()
        failed = dict.fromkeys(sorted(frozen), DriverVerdict(Verdict.FAILED))
        return msgspec.structs.replace(report, drivers=report.drivers | failed)

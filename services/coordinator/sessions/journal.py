"""A session's write-ahead journal: the state that the fabric lacks (docs/design/guarantees.md#the-journal).

There is one key per port, and each write is conditional on this instance owning the host. Driver votes are recorded in
memory at once and saved with the next write. If a vote is lost in a crash, the successor calls the driver again under a
new fencing token.
"""

import asyncio
from collections.abc import Collection
from typing import Any, Final

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import RecoveryClosed
from holdfast.shared.protocol.fabric import Lease, LeaseResult, PendingCallbacks
from holdfast.shared.protocol.records import RecoveryRecord, RecoveryState, SessionDetails, Step
from holdfast.shared.protocol.requests import Vote
from holdfast.shared.runtime import BusUnreachable, NoReply
from holdfast.shared.runtime.service import ServiceContext

_WRITE_RETRY_S: Final = 0.2  # before a failed journal write is retried


class Journal:
    """The journal record of one lease, including changes that are not saved yet."""

    def __init__(self, context: ServiceContext, record: RecoveryRecord) -> None:
        self.record = record
        self._context = context
        self._key = subjects.recovery_key(context.host, record.port)
        self._saved: RecoveryRecord | None = None

    def record_vote(self, step: str, function: Address, vote: Vote, *, answered: bool = True) -> None:
        """Record a driver's vote in memory; `save` makes it durable.

        A driver that did not answer is never called again, because it may still be in the first call.
        """
        self.update_record(
            votes_by_step={**self.record.votes_by_step, step: {**self.record.get_votes(step), function: vote}}
        )
        if not answered:
            self.update_record_details(timed_out_drivers=(*self.record.details.timed_out_drivers, function))

    def forget_votes(self, functions: Collection[Address], *steps: str) -> None:
        """Delete votes in memory, so that these drivers are called again."""
        votes_by_step = dict(self.record.votes_by_step)
        for step, votes in self.record.votes_by_step.items():
            if step in steps:
                votes_by_step[step] = {function: vote for function, vote in votes.items() if function not in functions}
        self.update_record(votes_by_step=votes_by_step)

    def update_record_details(self, **details: Any) -> None:
        """Replace fields of the record's details in memory; `save` makes them durable."""
        self.update_record(details=msgspec.structs.replace(self.record.details, **details))

    def update_record(self, **fields: Any) -> None:
        """Replace fields of the record in memory; `save` makes them durable."""
        self.record = msgspec.structs.replace(self.record, **fields)

    async def begin_step(self, step: str, **changes: Any) -> None:
        """Durably record that a step begins. The step must not start before this returns."""
        self.update_record(step=step, **changes)
        await self.save()

    async def save(self, closed_event: RecoveryClosed | None = None) -> None:
        """Write the record if it has changed, together with `closed_event` if given.

        Raises WrongRevision if another instance owns the host.

        During a leader election NATS does not respond for several seconds, while heartbeats keep the lease alive. So a
        write is retried for as long as this instance owns the host; if the lease is lost meanwhile, the session is
        cancelled. Each attempt writes the current record, so that an older state never overwrites a newer one.
        """
        record = self.record
        event = None
        if closed_event is not None:
            event = self._context.events.prepare_event(
                closed_event, record.port, lease=record.lease, cause=record.cause
            )
        while self.record is not self._saved:
            record = self.record
            try:
                await self._context.put_if_owner(self._key, record, event)
            except (BusUnreachable, NoReply) as error:
                self._context.log.debug("journal write failed; retrying", lease=record.lease, error=str(error))
                await asyncio.sleep(_WRITE_RETRY_S)
            else:
                self._saved = record
                event = None

    async def close(self, result: LeaseResult | None = None) -> None:
        """Mark the journal as closed, and store and publish the result. The fabric publishes an abandoned lease's."""
        self.update_record(step=Step.CLOSED, state=RecoveryState.CLOSED, verdicts=result.verdicts if result else {})
        if result is not None:
            self.update_record_details(duration_s=result.duration_s or 0.0, why=result.why)
        await self.save(None if result is None or result.is_abandoned else RecoveryClosed.from_result(result))


def new_journal_record(lease: Lease, /, **fields: Any) -> RecoveryRecord:
    """Return the initial journal record of a lease, with `fields` already set.

    If drivers still expect the end of an earlier reset or recovery, its progress is unknown, so the record asks for
    another reset. So it does if the lease has preempted a user's reset.
    """
    pending = lease.pending_callbacks or PendingCallbacks()
    record = RecoveryRecord(
        lease=lease.id,
        port=lease.port,
        cause=lease.cause,
        priority=lease.priority,
        scope=lease.scope,
        trace_id=lease.trace_id,
        state=RecoveryState.OPEN,
        step=Step.OPENED,
        details=SessionDetails(escalated=bool(pending.reset_prepare or pending.error_detected or lease.reset_targets)),
    )
    return msgspec.structs.replace(record, **fields)

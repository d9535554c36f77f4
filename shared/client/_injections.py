"""Read the events that follow an injection, and wait for the recovery that it has caused."""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.error_recoveries import ERROR_CAUSES, is_abandoned_recovery
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, IgnoreReason
from holdfast.shared.protocol.requests import Cause, Inject, Injected

from ._outcome import Outcome
from ._session import Session

_KERNEL_SERVICE: Final = "kernel"  # it may not know the cause of a recovery


async def read_events_since(
    session: Session, ports: Iterable[Address | str], at: datetime, *, follow: bool
) -> AsyncGenerator[Event]:
    """Iterate over the events from a time on, which is by the host's clock."""
    first = end = await session.bus.read_last_event_sequence() + 1
    async for sequence, event in session.read_events_newest_first(before_sequence=end, stored_after=at):
        first = sequence if event.at >= at else first
    async for event in session.read_events(ports, since_sequence=first, follow=follow):
        if event.at >= at:  # an earlier event may be stored later
            yield event


async def wait_until_due(injection: Inject, elapsed_s: float = 0.0) -> Inject:
    """Wait out an injection's delay, and return it without one. Only then can its reply say what it has caused."""
    await asyncio.sleep(injection.after_s - elapsed_s)
    return replace(injection, after_s=0.0)


async def wait_for_recovery(session: Session, injected: Injected) -> Outcome:
    """Return the result of the recovery that an injection has caused. Raises Failure after the session's timeout."""
    if not injected.needs_recovery or injected.at is None:
        return _make_no_recovery(injected, injected.note or "")
    related = await session.related_addresses(str(injected.target), up_to_root=True)
    ports = related[: related.index(injected.target) + 1]  # a recovery further down is that of another fault
    follower = _RecoveryFollower(injected)
    try:
        async with (
            asyncio.timeout(session.timeout_s),
            aclosing(read_events_since(session, ports, injected.at, follow=True)) as stream,
        ):
            while (outcome := follower.add_event(await anext(stream))) is None:
                pass
            return outcome
    except TimeoutError as error:
        raise Failure(
            ExitCode.UNREACHABLE,
            f"the recovery after {injected.what} at {injected.target} has no result after {session.timeout_s:g} s; "
            "run `holdfast doctor`",
        ) from error


class _RecoveryFollower:
    """Finds the result of an injection among the later events of its ports. No I/O."""

    def __init__(self, injected: Injected) -> None:
        self._injected = injected
        self._trace_ids = {injected.trace_id}  # its own, and those of the errors that have taken over
        self._leases: set[str] = set()  # that have taken its error on, and are still open
        self._running: set[str] = set()  # the operations that have taken a step since, and are still open
        self._why_no_recovery: str | None = None  # once the recovery that was queued for it has found nothing to do
        self._interrupted: Outcome | None = None  # the result of a recovery that a new error has taken over

    def add_event(self, event: Event) -> Outcome | None:
        """Return the result, if this event has it. Raises Failure if it shows that the result is not known."""
        data = event.read(EVENT_DATA_CLASSES[event.what])
        if event.lease and self._takes_error_on(event, data):
            self._leases.add(event.lease)
        if event.lease and isinstance(data, events.RecoveryStep):
            self._running.add(event.lease)
        elif event.lease and isinstance(data, events.RecoveryClosed):
            self._running.discard(event.lease)
        outcome = self._find_result(event, data)
        # An operation that is still running may have cleared it (test_a_hold_that_clears_an_error_has_its_result).
        if outcome is None and self._why_no_recovery is not None and not self._running:
            return self._end_without_recovery(self._why_no_recovery)
        return outcome

    def _find_result(self, event: Event, data: events.EventData | None) -> Outcome | None:
        is_own = not self._trace_ids.isdisjoint(event.trace_ids)
        match data:
            case events.RecoveryClosed() if is_abandoned_recovery(event):
                pass  # the next coordinator goes on with it
            case events.RecoveryClosed() if event.lease in self._leases or (is_own and self._has_cleared(event, data)):
                return self._follow_result(event, data)
            case events.ErrorIgnored() | events.ContainmentIgnored() if is_own and not self._leases:
                if data.reason is IgnoreReason.CAUSED_BY_RESET and event.lease and event.lease.startswith("r-"):
                    self._leases.add(event.lease)
                elif data.reason is not IgnoreReason.CONTAINED:
                    return self._end_without_recovery(data.why)
            case events.LeaseClosed() if event.cause == Cause.SLOT_OPERATION and self._is_cleared_by(data):
                return self._end_without_recovery("hotplug has switched its slot, and the error is gone")
            case events.LeaseAcknowledged() if self._is_cleared_by(data):
                return self._end_without_recovery("aer has cleared it together with an error that it has ignored")
        return None

    def _takes_error_on(self, event: Event, data: events.EventData | None) -> bool:
        """Return whether a lease will clear the error. Its id need not show that: a restart of the fabric loses ids."""
        match data:
            case events.RecoveryStarted() | events.RecoveryJoined():
                return event.cause in ERROR_CAUSES or event.service == _KERNEL_SERVICE
            case events.RecoveryProgress(continues=str(earlier)):
                return earlier in self._leases
        # A recovery in progress releases a new containment, which nothing else reports.
        return isinstance(data, events.ContainmentReleased)

    def _is_cleared_by(self, data: events.LeaseClosed | events.LeaseAcknowledged) -> bool:
        return not (self._leases or self._trace_ids.isdisjoint(data.handled))

    def _has_cleared(self, event: Event, closed: events.RecoveryClosed) -> bool:
        """Return whether an operation was for the error. A reset may have the same id, if its client chose that."""
        is_of_error = event.cause in ERROR_CAUSES or event.service == _KERNEL_SERVICE
        return is_of_error or not self._trace_ids.isdisjoint(closed.handled)

    def _follow_result(self, event: Event, closed: events.RecoveryClosed) -> Outcome | None:
        self._leases.discard(event.lease or "")
        self._why_no_recovery = None
        outcome = Outcome(event.lease or "", str(event.port), closed.verdicts, closed.degraded, why=closed.why)
        if closed.preempted_by is not None:
            self._leases.add(closed.preempted_by)
            return None
        if closed.next_fault is not None:
            self._trace_ids.add(closed.next_fault)
            self._interrupted = outcome
            return None
        if closed.verdicts:
            return outcome
        if event.service == _KERNEL_SERVICE and closed.why:
            raise Failure(
                ExitCode.FAILED,
                f"the result of the recovery after {self._injected.what} at {self._injected.target} is not known: "
                f"{closed.why}; check `holdfast status`",
            )
        self._why_no_recovery = closed.why or ""
        return None

    def _end_without_recovery(self, reason: str) -> Outcome:
        """Return the result if the last error gets no recovery. The failure of an interrupted one then stands."""
        if self._interrupted is None:
            return _make_no_recovery(self._injected, reason)
        return replace(self._interrupted, why=f"a new error has interrupted it, and has had no recovery: {reason}")


def _make_no_recovery(injected: Injected, reason: str) -> Outcome:
    why = f"{injected.what} at {injected.target} has caused no recovery"
    if reason:
        why += f": {reason}"
    return Outcome("", str(injected.target), {}, why=why)

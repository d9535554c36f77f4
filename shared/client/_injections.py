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
from holdfast.shared.protocol.requests import Inject, Injected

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
        self._leases: set[str] = set()  # that have taken its error on

    def add_event(self, event: Event) -> Outcome | None:
        """Return the result, if this event has it."""
        is_of_error = event.cause in ERROR_CAUSES or event.service == _KERNEL_SERVICE
        is_own = event.trace_id == self._injected.trace_id
        data = event.read(EVENT_DATA_CLASSES[event.what])
        if event.lease and self._takes_error_on(data, is_of_error=is_of_error):
            self._leases.add(event.lease)
        if is_abandoned_recovery(event):  # the next coordinator goes on with it
            return None
        match data:
            case events.RecoveryClosed(preempted_by=str(successor)) if event.lease in self._leases:
                self._leases.add(successor)
            case events.RecoveryClosed() as closed if event.lease in self._leases or (is_own and is_of_error):
                if closed.verdicts:
                    return Outcome(event.lease or "", str(event.port), closed.verdicts, closed.degraded, why=closed.why)
                return _make_no_recovery(self._injected, closed.why or "")
            case events.ErrorIgnored(reason=reason, why=why) | events.ContainmentIgnored(reason=reason, why=why):
                if reason is IgnoreReason.CAUSED_BY_RESET and event.lease and event.lease.startswith("r-"):
                    self._leases.add(event.lease)
                elif not self._leases and reason not in {IgnoreReason.CONTAINED, IgnoreReason.STALE}:
                    return _make_no_recovery(self._injected, why)
        return None

    def _takes_error_on(self, data: events.EventData | None, *, is_of_error: bool) -> bool:
        match data:
            case events.RecoveryStarted() | events.RecoveryJoined() | events.RecoveryWaiting():
                return is_of_error
            case events.RecoveryProgress(continues=str(earlier)):
                return earlier in self._leases
        # A recovery in progress releases a new containment, which nothing else reports.
        return isinstance(data, events.ContainmentReleased)


def _make_no_recovery(injected: Injected, reason: str) -> Outcome:
    why = f"{injected.what} at {injected.target} has caused no recovery"
    if reason:
        why += f": {reason}"
    return Outcome("", str(injected.target), {}, why=why)

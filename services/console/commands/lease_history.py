"""`holdfast logs` and `holdfast timeline`: show the events of one lease, as a log or on a time axis."""

import asyncio
import contextlib
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

from holdfast.shared.client import Session
from holdfast.shared.command.connection import session_command
from holdfast.shared.health.remedies import current_remedy_target
from holdfast.shared.history.lease_log import LeaseLogBuilder, LeaseLogLine, has_lost_start
from holdfast.shared.history.printing import print_event_line, print_timeline, write_chrome_trace
from holdfast.shared.history.search import LeaseWithEvents, find_lease_record
from holdfast.shared.history.text import describe_cause, is_verbose_only
from holdfast.shared.history.timeline import build_timeline
from holdfast.shared.protocol.events import Event
from holdfast.shared.terminal.options import JsonOption, VerboseOption
from holdfast.shared.terminal.output import format_date_time, print_json, print_line, print_status
from holdfast.shared.terminal.parameters import Argument, Option

_FOLLOW_LINGER_S: Final = 1.0  # keep following after the lease ends, for its consequences

LeaseOrDevice = Annotated[
    str | None,
    Argument(
        metavar="[LEASE|TRACE|DEVICE]",
        help="A lease id or a unique part of it; a trace id; or a device, port or slot, for its last recovery. "
        "Default: the last recovery.",
    ),
]


@partial(session_command, timeout=False)
async def logs(
    session: Session,
    lease: LeaseOrDevice = None,
    follow: Annotated[bool, Option("--follow", "-f", help="Keep printing until the lease is closed.")] = False,
    verbose: VerboseOption = False,
    as_json: JsonOption = False,
) -> None:
    """Show the events of one recovery, reset or hold across all services, in order.

    The events come from the audit log in NATS, not from the services' log files.
    """
    record = await find_lease_record(session, lease)
    _warn_of_lost_start(record)
    lease_log = LeaseLogBuilder(record.lease, record.events)
    if not as_json:
        cause = f" for {describe_cause(lease_log.opening_event.cause)}" if lease_log.opening_event.cause else ""
        title = (
            f"Lease {lease_log.lease} on {lease_log.opening_event.port}{cause}, started "
            f"{format_date_time(lease_log.first_event.at)}"
        )
        print_line((title, "bold"))
    for line in lease_log.stored_lines():
        _print_log_line(line, verbose=verbose, as_json=as_json)
    if follow:
        await _follow_lease(session, lease_log, record, verbose=verbose, as_json=as_json)
    elif not lease_log.is_finished:
        print_status(
            f"lease {lease_log.lease} is still open; follow it with `holdfast logs {lease_log.lease} --follow`"
        )
    # The last events may be about a port or a sibling that has recovered.
    if not as_json and (losses := lease_log.describe_losses()):
        print_line((f"Result: {losses}", "bold"))


def _warn_of_lost_start(record: LeaseWithEvents) -> None:
    if has_lost_start(record.events, record.lease):
        print_status(f"the first events of lease {record.lease} are no longer in the audit log")


async def _follow_lease(
    session: Session, lease_log: LeaseLogBuilder, record: LeaseWithEvents, *, verbose: bool, as_json: bool
) -> None:
    """Print live events. The stream is read again from the record's start, so that no event is missed."""
    loop = asyncio.get_running_loop()
    known = {_unique_event_key(event) for event in record.events}
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_FOLLOW_LINGER_S if lease_log.is_finished else None) as linger_timeout:
            async for event in session.read_events(since_sequence=record.first_sequence, follow=True):
                line = None if _unique_event_key(event) in known else lease_log.add_event(event)
                if line is None:
                    continue
                _print_log_line(line, verbose=verbose, as_json=as_json)
                if lease_log.is_finished:
                    linger_timeout.reschedule(loop.time() + _FOLLOW_LINGER_S)


def _unique_event_key(event: Event) -> tuple[Any, ...]:
    """Return a unique key for an event. `seq` alone is not enough, because it restarts with its service."""
    return event.service, event.seq, event.at


def _print_log_line(line: LeaseLogLine, *, verbose: bool, as_json: bool) -> None:
    if as_json:
        print_json(line.as_json())
    elif verbose or not is_verbose_only(line.event):
        print_event_line(f"{line.elapsed_s:+9.3f} s", line.event, current_remedy_target.get().qualify(line.text))


@session_command
async def timeline(
    session: Session,
    lease: LeaseOrDevice = None,
    trace: Annotated[
        Path | None, Option(help="Also write the timeline to this file in Chrome's trace event format.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Draw one recovery, reset or hold on a time axis, with the duration of each step and driver callback."""
    record = await find_lease_record(session, lease)
    _warn_of_lost_start(record)
    recovery_timeline = build_timeline(record.events, record.lease)
    if trace is not None:
        write_chrome_trace(recovery_timeline, trace)
    if as_json:
        print_json(recovery_timeline)
    else:
        print_timeline(recovery_timeline)

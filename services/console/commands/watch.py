"""`holdfast watch` and `holdfast history`: print live and stored events."""

import heapq
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from datetime import datetime, timedelta
from functools import partial
from typing import Annotated, Final

from rich.text import Text

from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.client import Session, describe_unknown_host, parse_literal_address
from holdfast.shared.command.connection import session_command
from holdfast.shared.history.chronology import SentenceBuilder, order_events
from holdfast.shared.history.floods import FloodSkipper
from holdfast.shared.history.printing import format_event_verbose, get_event_style, print_event_line
from holdfast.shared.history.text import is_verbose_only
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import Event, FindingMade
from holdfast.shared.runtime import wall_clock
from holdfast.shared.terminal.duration import parse_past_time
from holdfast.shared.terminal.options import JsonOption, VerboseOption
from holdfast.shared.terminal.output import (
    format_date_time,
    format_time_of_day,
    print_error,
    print_json,
    print_line,
    print_status,
)
from holdfast.shared.terminal.parameters import Argument, Option

from .history_limits import change_limits
from .history_table import print_finding_details, print_operations, qualify_remedies, read_failure_events

_ALL_HOSTS: Final = "*"
_NEW_EVENTS_ONLY: Final = 0  # as `since_sequence`: nothing that has already been stored
# Events are stored slightly out of order: a service may have been disconnected, and clocks differ.
_SORT_WINDOW_EVENTS: Final = 10_000  # events
_MAX_TIMESTAMP_DISORDER: Final = timedelta(seconds=10)

PortFilterArgument = Annotated[str | None, Argument(help="Show only the events of this port, slot or device.")]
ExplainOption = Annotated[bool, Option("--explain", help="Print the details of each diagnosis, and what to do.")]
AllHostsOption = Annotated[bool, Option("--all-hosts", help="Show the events of every host, each with its name.")]
SinceOption = Annotated[
    str | None, Option(metavar="WHEN", help="Show only later events. An age or a time: 30m, 09:30, 2026-12-24.")
]
UntilOption = Annotated[str | None, Option(metavar="WHEN", help="Show only earlier events. A date means its start.")]
KeepDaysOption = Annotated[
    int | None, Option(min=1, max=100_000, metavar="DAYS", help="From now on, keep events for this long.")
]
KeepSizeOption = Annotated[
    int | None, Option(min=8, max=10**9, metavar="MB", help="From now on, let the history grow to this size.")
]


@partial(session_command, timeout=False)
async def watch(
    session: Session,
    port: PortFilterArgument = None,
    *,
    all_hosts: AllHostsOption = False,
    explain: ExplainOption = False,
    verbose: VerboseOption = False,
    as_json: JsonOption = False,
) -> None:
    """Print events as they happen, until interrupted."""
    ports = await _select_events(session, port, all_hosts=all_hosts)
    if not all_hosts and (unknown := await describe_unknown_host(session)):
        print_error(unknown)  # its services may be about to start
    print_event = _make_printer(
        format_time_of_day, all_hosts=all_hosts, explain=explain, verbose=verbose, as_json=as_json
    )
    async for event in session.read_events(ports, since_sequence=_NEW_EVENTS_ONLY, follow=True):
        print_event(event)


@partial(session_command, timeout=False)
async def history(
    session: Session,
    port: PortFilterArgument = None,
    lease: Annotated[str | None, Option(help="Show only the events of this lease; give its full id.")] = None,
    since: SinceOption = None,
    until: UntilOption = None,
    limit: Annotated[
        int | None, Option(min=1, metavar="N", help="Show only the last N rows, or the N events that were stored last.")
    ] = None,
    failed: Annotated[bool, Option("--failed", help="Show only failures, such as a lost device.")] = False,
    all_hosts: AllHostsOption = False,
    explain: ExplainOption = False,
    verbose: VerboseOption = False,
    keep_days: KeepDaysOption = None,
    keep_mb: KeepSizeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show what happened and who did it: one row for each recovery, reset, hold, slot operation and other error.

    --lease prints the steps of one operation, and --verbose every event. With --json, the events keep the order in
    which they were stored.

    --keep-days and --keep-mb change the limits of the whole history instead. They need the key admin.nk, and refuse a
    limit that would delete a stored event.
    """
    if keep_days is not None or keep_mb is not None:
        has_filter = failed or any(option is not None for option in (port, lease, since, until, limit))
        if has_filter:
            raise UsageError("--keep-days and --keep-mb apply to the whole history, and cannot be given with a filter")
        _print_limits(*await change_limits(session.bus, keep_days, keep_mb), as_json=as_json)
        return
    after, before = _parse_period(since, until)
    ports = await _select_events(session, port, all_hosts=all_hosts)
    read = partial(_read_stored_events, session, after=after, before=before)
    if as_json or verbose or lease is not None:
        if failed:
            stored = read_failure_events(_sort_by_time(read(ports, lease, None)), limit)
        else:
            stored = read(ports, lease, limit, details=verbose or as_json)
        print_event = _make_printer(
            format_date_time, all_hosts=all_hosts, explain=explain, verbose=verbose, as_json=as_json
        )
        printed_any = False
        async for event in stored if as_json else _sort_by_time(stored):
            print_event(event)
            printed_any = True
    else:
        path = ports if all_hosts else await session.related_addresses(port, up_to_root=True)
        # A flood takes few rows, however long it is. One that ends after --until must not use up its share unseen.
        skipper = FloodSkipper(session)
        source = skipper if limit is not None and before is None else session
        printed_any = await print_operations(
            lambda count: _sort_by_time(read(path, None, count, source=source)),
            limit,
            floods_cut_at=skipper.cut_at,
            ports_above={*path} - {*ports},
            all_hosts=all_hosts,
            explain=explain,
            only_failed=failed,
        )
    if not printed_any:
        unknown_lease = None if since or until else lease
        if failed and unknown_lease is not None and [event async for event in read(ports, lease, 1)]:
            unknown_lease = None  # its operation exists, and has not failed
        await _report_no_events(session, port, unknown_lease, all_hosts=all_hosts)
    if malformed_count := session.bus.statistics().malformed:
        print_error(
            f"skipped {malformed_count} unreadable events; a newer release of `holdfast` may be able to read them"
        )


def _print_limits(days: float | None, mb: float | None, *, as_json: bool) -> None:
    if as_json:
        print_json({"days": days, "mb": mb})
    else:
        print_line(
            f"events are kept {f'for {days:g} days' if days else 'for ever'}{f', up to {mb:.0f} MB' if mb else ''}"
        )


def _parse_period(since: str | None, until: str | None) -> tuple[datetime | None, datetime | None]:
    now = wall_clock()
    after = None if since is None else parse_past_time(since, now, "--since")
    before = None if until is None else parse_past_time(until, now, "--until")
    if after is not None and before is not None and before <= after:
        raise UsageError(f"--until {until} is not later than --since {since}")
    return after, before


async def _report_no_events(session: Session, port: str | None, lease: str | None, *, all_hosts: bool) -> None:
    """Raise Failure if the host or the lease does not exist."""
    if not all_hosts and (unknown := await describe_unknown_host(session)):
        raise Failure(ExitCode.ABSENT, unknown)
    if lease is not None:
        where = f"host {session.host!r}" if port is None else port
        hint = "give the full id, or use `holdfast logs`, which accepts a part of it"
        raise Failure(ExitCode.ABSENT, f"{where}: no events for lease {lease!r}; {hint}")
    print_status("no matching events in the audit log")


async def _select_events(session: Session, device: str | None, *, all_hosts: bool) -> tuple[Address | str, ...]:
    """Return the addresses whose events concern a device. With `all_hosts`, also widen the session to every host."""
    if not all_hosts:
        return await session.related_addresses(device)
    session.host = _ALL_HOSTS
    address = "*" if device is None else parse_literal_address(device)
    if address is None:
        raise UsageError(f"{device} may be another device on each host; with --all-hosts, give a PCI address")
    return (address,)


def _make_printer(
    format_time: Callable[[datetime], str], *, all_hosts: bool, explain: bool, verbose: bool, as_json: bool
) -> Callable[[Event], None]:
    sentences_by_host: defaultdict[str, SentenceBuilder] = defaultdict(SentenceBuilder)

    def print_event(event: Event) -> None:
        if as_json:
            print_json(event)
            return
        format_head = (lambda at: f"{format_time(at)}  {event.host}") if all_hosts else format_time
        host = event.host if all_hosts else ""
        _print_watched_event(event, sentences_by_host[event.host], format_head, host, verbose=verbose)
        if explain and (finding := event.read(FindingMade)) is not None:
            print_finding_details(finding, host)

    return print_event


def _print_watched_event(
    event: Event, sentences: SentenceBuilder, format_time: Callable[[datetime], str], host: str, *, verbose: bool
) -> None:
    if verbose:
        print_line(format_event_verbose(event, format_time))
    elif not is_verbose_only(event):
        lease = "" if event.lease is None else f"  [{event.lease}]"
        print_event_line(
            format_time(event.at),
            event,
            Text.assemble((qualify_remedies(sentences.format(event), host), get_event_style(event)), (lease, "dim")),
        )


async def _read_stored_events(
    session: Session,
    ports: tuple[Address | str, ...],
    lease: str | None,
    limit: int | None,
    *,
    after: datetime | None = None,
    before: datetime | None = None,
    details: bool = True,
    source: Session | FloodSkipper | None = None,
) -> AsyncIterator[Event]:
    """Yield the matching stored events.

    With `limit` or `after`, only the end of the audit log is read, from `source`.
    """

    def matches(event: Event) -> bool:
        return (
            lease in {None, event.lease}
            and (after is None or event.at >= after)
            and (before is None or event.at < before)
            and (details or not is_verbose_only(event))
        )

    first = 1
    count = 0
    if limit is not None or after is not None:
        oldest = None if after is None else after - _MAX_TIMESTAMP_DISORDER
        newest_first = (source or session).read_events_newest_first(ports=ports, stored_after=oldest)
        # On a hub, the backlog of one host follows the newer events of the others. Only the
        # hub's own times are in order.
        created_after = None if session.host == _ALL_HOSTS else oldest
        max_kept = math.inf if isinstance(source, FloodSkipper) else _SORT_WINDOW_EVENTS
        first, count, latest = await _find_latest(newest_first, matches, limit, created_after, max_kept)
        if len(latest) == count:  # otherwise they are too many for memory, and are read again
            for event in reversed(latest):
                yield event
            return
    async for event in session.read_events(ports, since_sequence=first):
        if matches(event):
            yield event
            count -= 1
            if not count:  # newer events arrived meanwhile
                break


async def _find_latest(
    newest_first: AsyncIterator[tuple[int, Event]],
    matches: Callable[[Event], bool],
    limit: int | None,
    created_after: datetime | None,
    max_kept: float,
) -> tuple[int, int, list[Event]]:
    """Return the first sequence number and the count of the latest matching events, and up to `max_kept` of them."""
    first = 0
    count = 0
    latest = []
    async for sequence, event in newest_first:
        if created_after is not None and event.at < created_after:
            break
        if matches(event):
            first = sequence
            count = count + 1
            if count <= max_kept:
                latest.append(event)
            if count == limit:
                break
    return first, count, latest


async def _sort_by_time(events: AsyncIterator[Event]) -> AsyncIterator[Event]:
    """Order events within a sliding window: the audit log may be too large for memory."""
    window: list[Event] = []
    async for event in events:
        window.append(event)
        if len(window) == 2 * _SORT_WINDOW_EVENTS:
            window = _order_each_host(window)
            for oldest in window[:_SORT_WINDOW_EVENTS]:
                yield oldest
            del window[:_SORT_WINDOW_EVENTS]
    for event in _order_each_host(window):
        yield event


def _order_each_host(events: Iterable[Event]) -> list[Event]:
    """Order the events of each host by themselves, since hosts have the same addresses, and merge them by time."""
    by_host: defaultdict[str, list[Event]] = defaultdict(list)
    for event in events:
        by_host[event.host].append(event)
    return list(heapq.merge(*map(order_events, by_host.values()), key=lambda event: event.at))

"""List the hosts of a NATS server with their health: from their summaries on a hub, and otherwise by querying each."""

import asyncio
import contextlib
import difflib
from collections.abc import Sequence
from datetime import datetime
from typing import Final

import msgspec

from holdfast.shared.base.errors import Failure
from holdfast.shared.health import NATS_COMPONENT, Assessment, Health, health_rank, worst_health
from holdfast.shared.health_rules.order import order_problems
from holdfast.shared.protocol import ProtocolError
from holdfast.shared.protocol.fabric import GetTopology, HostTopology
from holdfast.shared.protocol.hosts import SIMULATOR_MODE_NAME, SUMMARY_INTERVAL_S, HostSummary
from holdfast.shared.protocol.routes import User
from holdfast.shared.runtime import Bus, BusError, InboxState, ReceivedSummary, wall_clock
from holdfast.shared.settings.target import BusTarget

from ._observation import read_device_problems
from ._services import report_services
from ._session import Session

SILENT_AFTER_S: Final = 3 * SUMMARY_INTERVAL_S
_MAX_PROBLEMS: Final = 5
_MAX_CLOCK_OFFSET_S: Final = 60.0
_STALLED_AFTER_S: Final = 180.0  # JetStream retries a source at least every two minutes
_MAX_CONCURRENT_HOSTS: Final = 16
_MAX_HOSTS_LISTED: Final = 8  # in an error message
_HOST_COMPONENT: Final = "host"
_NEVER_HEARD_REASON: Final = "no summary has arrived: the host has not run `holdfast join`"


class HostRow(msgspec.Struct, frozen=True, kw_only=True):
    """One host, as `hosts --json` prints it.

    A field is None if it is not known. `silent_s`: the age of `last_heard`. `share_full`: a hub may delete the oldest
    events of this host before they expire.
    """

    host: str
    health: Health
    problems: tuple[Assessment, ...]  # the worst first
    mode: str | None = None
    version: str | None = None
    open_leases: int | None = None
    last_heard: datetime | None = None
    silent_s: float | None = None
    share_full: bool | None = None


async def summarize_host(session: Session, *, reads_registers: bool = True) -> HostSummary:
    """Evaluate the services and devices of a host, without waking a suspended device. Never raises."""
    report = await report_services(session)
    of_devices = list[Assessment]()
    mode = None
    leases = None
    fabric = next((state for state in report.services if state.service == User.FABRIC and state.alive), None)
    assessments = list(report.assessments)
    try:
        if fabric is not None:
            host = await session.call("fabric.topology", GetTopology(only_trees_of=()), HostTopology)
            mode = str(host.mode) if host.kernel_release else SIMULATOR_MODE_NAME
            leases = len((await session.leases()).leases)
            findings = await read_device_problems(session, reads_registers=reads_registers)
            of_devices += (
                Assessment(item.function, item.health, item.description, part_of=item.part_of) for item in findings
            )
    except (Failure, BusError, ProtocolError) as error:
        assessments.append(Assessment("devices", Health.UNKNOWN, str(error)))
    return HostSummary(
        at=wall_clock(),
        health=worst_health(item.health for item in (*of_devices, *assessments)),
        problems=_select_worst(order_problems(of_devices, assessments)),
        mode=mode,
        version=next((state.version for state in (fabric, *report.services) if state and state.version), None),
        open_leases=leases,
    )


def _select_worst(problems: Sequence[Assessment]) -> tuple[Assessment, ...]:
    """Return the first few problems. The parts of one fault displace no other fault, and never come first."""
    distinct = [item for item in problems if not item.part_of][:_MAX_PROBLEMS]
    return order_problems(distinct, (item for item in problems[:_MAX_PROBLEMS] if item.part_of))


async def list_host_names(bus: Bus) -> tuple[str, ...]:
    """Return the hosts that have joined a hub, or whose services have run on another server. Raises BusError."""
    if bus.statistics().is_hub:
        return await bus.list_joined_hosts()
    return tuple(sorted({entry.key.split(".")[1] for entry in await bus.keys("owner.")}))


async def list_hosts(bus: Bus, names: Sequence[str] = ()) -> tuple[HostRow, ...]:
    """Return these hosts, or else all, the worst first. On a hub this sends nothing to any host. Raises BusError."""
    names = names or await list_host_names(bus)
    if bus.statistics().is_hub:
        by_host: dict[str, list[ReceivedSummary]] = {name: [] for name in names}
        for received in await bus.read_summaries():
            by_host.get(received.host, []).append(received)
        inboxes = await bus.read_inboxes(names)
        rows = [assess_inbox(assess_summaries(name, items), inboxes.get(name)) for name, items in by_host.items()]
    else:
        limit = asyncio.Semaphore(_MAX_CONCURRENT_HOSTS)

        async def query(name: str) -> HostRow:
            async with limit:
                return _make_queried_row(name, await summarize_host(Session(bus, BusTarget("", name))))

        rows = await asyncio.gather(*map(query, names))
    return tuple(sorted(rows, key=lambda row: (-health_rank(row.health), row.host)))


def _make_queried_row(host: str, summary: HostSummary) -> HostRow:
    if summary.version is None and all(item.component != NATS_COMPONENT for item in summary.problems):
        return _make_unknown_row(host, "none of its services responds")
    return assess_summaries(host, (ReceivedSummary(host, summary.at, 0.0, summary),))


def _make_unknown_row(host: str, reason: str) -> HostRow:
    return HostRow(host=host, health=Health.UNKNOWN, problems=(Assessment(_HOST_COMPONENT, Health.UNKNOWN, reason),))


def assess_summaries(host: str, summaries: Sequence[ReceivedSummary]) -> HostRow:
    """Return the row of a host from its last few summaries, oldest first. No I/O."""
    if not summaries:
        return _make_unknown_row(host, _NEVER_HEARD_REASON)
    last = summaries[-1]
    heard = {"last_heard": last.received_at, "silent_s": round(max(0.0, last.age_s), 1)}
    if (summary := last.summary) is None:
        return msgspec.structs.replace(_make_unknown_row(host, "its summary cannot be read by this release"), **heard)
    heard |= {"mode": summary.mode, "version": summary.version}
    if last.age_s > SILENT_AFTER_S:
        reason = f"silent; it was {summary.health} when last heard; check the host, its NATS server and its monitor"
        return msgspec.structs.replace(_make_unknown_row(host, reason), **heard)
    if last.age_s < -SUMMARY_INTERVAL_S:  # less may be the difference between the servers of a cluster
        reason = "the hub's clock was set back, and no summary has arrived since; check the host if this lasts for 30 s"
        return msgspec.structs.replace(_make_unknown_row(host, reason), **heard | {"silent_s": None})
    if _are_from_two_machines([item.summary for item in summaries if item.summary is not None]):
        reason = f"two machines use this name; run `holdfast hub add {host} --replace`, and join only one of them"
        return msgspec.structs.replace(_make_unknown_row(host, reason), **heard)
    problems = list(summary.problems)
    # A summary can be delayed on its way, which looks like a clock that is behind. The fastest one decides.
    offset_s = max((item.summary.at - item.received_at).total_seconds() for item in summaries if item.summary)
    if abs(offset_s) > _MAX_CLOCK_OFFSET_S:
        reason = (
            f"{abs(offset_s) / 60:.0f} min {'ahead of' if offset_s > 0 else 'behind'} the hub, and so are its events"
        )
        problems.append(Assessment("clock", Health.DEGRADED, reason))
    health = worst_health((summary.health, *(item.health for item in problems)))
    return msgspec.structs.replace(
        HostRow(host=host, health=health, problems=order_problems(problems), open_leases=summary.open_leases), **heard
    )


def assess_inbox(row: HostRow, inbox: InboxState | None) -> HostRow:
    """Return the row with a problem if the hub does not get the host's events. No I/O."""
    if inbox is None:
        return row
    row = msgspec.structs.replace(row, share_full=None if inbox.error else inbox.is_full)
    health = Health.UNKNOWN if inbox.error else Health.DEGRADED
    if inbox.error:
        reason = f"cannot determine whether the hub fetches its events ({inbox.error}); try again"
    elif not inbox.exists:
        reason = "the hub does not fetch the events of this host; run `holdfast hub init` on the hub"
    elif inbox.lag and inbox.idle_s > _STALLED_AFTER_S:
        reason = f"{inbox.lag:,} events wait on the host, and the hub stores none; see `journalctl -u holdfast-hub`"
    else:
        return row
    problems = order_problems((*row.problems, Assessment("history", health, reason)))
    return msgspec.structs.replace(row, health=worst_health((row.health, health)), problems=problems)


def _are_from_two_machines(summaries: Sequence[HostSummary]) -> bool:
    return len({item.installation for item in summaries}) > 1 or len({item.hardware for item in summaries} - {""}) > 1


async def describe_unknown_host(session: Session) -> str:
    """Return a message that names the existing hosts if the session's host is not one of them; else an empty string."""
    with contextlib.suppress(BusError):
        if not session.bus.statistics().is_hub and await session.bus.keys(f"owner.{session.host}."):
            return ""
        names = await list_host_names(session.bus)
        if names and session.host not in names:
            listed = list(dict.fromkeys((*difflib.get_close_matches(session.host, names), *names)))[:_MAX_HOSTS_LISTED]
            more = f" and {len(names) - len(listed)} more" if len(names) > len(listed) else ""
            problem = f"there is no host {session.host!r}"
            if session.bus.statistics().has_limited_key:
                problem = f"your key does not permit this on host {session.host!r}"
            return f"{problem}; use --host with {', '.join(listed)}{more} (see `holdfast hosts`)"
    return ""

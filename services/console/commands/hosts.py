"""`holdfast hosts`: every host of a hub or a NATS server, the worst first."""

from collections import Counter
from typing import Annotated, Final

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.client import HostRow, Session, list_hosts
from holdfast.shared.command.connection import session_command
from holdfast.shared.health import Health
from holdfast.shared.health.remedies import RemedyTarget
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import print_error, print_json, print_status
from holdfast.shared.terminal.parameters import Option
from holdfast.shared.terminal.rich_output import print_table

_UNITS: Final = ((86400, "d"), (3600, "h"), (60, "min"))
_COLUMNS: Final = ("HOST", "HEALTH", "MODE", "VERSION", "LEASES", "LAST HEARD", "PROBLEM")


@session_command
async def hosts(
    session: Session,
    *,
    unhealthy: Annotated[bool, Option("--unhealthy", help="List only the hosts that are not healthy.")] = False,
    as_json: JsonOption = False,
) -> ExitCode:
    """List every host with its health, mode, version, open leases and when it was last heard from, the worst first.

    On a hub, a host that has been silent for 90 s is unknown. Exits with 7 if there is no host, or one is not healthy.
    """
    if (statistics := session.bus.statistics()).is_hub and statistics.server_disk_full:
        print_error("the hub's disk is full or nearly full; free at least 32 MiB there, and it resumes by itself")
    rows = await list_hosts(session.bus)
    shown = [row for row in rows if not unhealthy or row.health is not Health.HEALTHY]
    if as_json:
        print_json(*shown)
    else:
        no_hosts = "no host has been added; see `holdfast hub add`" if session.bus.statistics().is_hub else "no hosts"
        print_table(_COLUMNS, list(map(_format_row, shown)), empty="every host is healthy" if rows else no_hosts)
        if len(rows) > 1:
            counts = Counter(row.health for row in rows)
            print_status(f"{len(rows)} hosts: {', '.join(f'{count} {health}' for health, count in counts.items())}")
    if full := [row.host for row in rows if row.share_full]:
        print_status(
            f"the share of the history is full for {', '.join(full)}, so the hub drops the oldest events early; to "
            "keep more, raise the limit with `holdfast hub init --history-gb GB`"
        )
    return ExitCode.OK if {row.health for row in rows} == {Health.HEALTHY} else ExitCode.FAILED


def _format_row(row: HostRow) -> tuple[object, ...]:
    problem = None
    if distinct := [item for item in row.problems if not item.part_of]:
        first = distinct[0]
        others = len(distinct) - 1
        problem = first.reason if first.component == "host" else f"{first.component}: {first.reason}"
        problem = RemedyTarget(row.host).qualify(problem)
        problem += f" (and {others} more)" if others else ""
    return row.host, row.health, row.mode, row.version, row.open_leases, _format_age(row.silent_s), problem


def _format_age(seconds: float | None) -> str | None:
    if seconds is None:
        return None
    size, unit = next(((size, unit) for size, unit in _UNITS if seconds >= 2 * size), (1, "s"))
    return f"{seconds // size:.0f} {unit} ago"

"""Keep the view state of one host current: follow its events, and poll it while a browser is connected."""

import asyncio
from typing import Final

import msgspec
import structlog

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.base.errors import Failure
from holdfast.shared.client import HostReading, Session, read_host, report_services
from holdfast.shared.health import Assessment, Health
from holdfast.shared.health.remedies import RemedyTarget
from holdfast.shared.history.lease_summaries import RecentActivity
from holdfast.shared.protocol import ProtocolError
from holdfast.shared.runtime import Bus, BusError, wait_for_first, wall_clock
from holdfast.shared.settings.target import BusTarget

from .event_rows import drop_earlier_errors
from .host_view import MAX_AGE_S, NOT_READ_YET, HostObservations, build_host_view
from .port_rows import PortRowView, build_port_rows
from .unsettled import PortChanges, withhold_unsettled
from .view_state import ViewState

_INITIAL_EVENT_COUNT: Final = 2000  # read at startup
_MAX_RETRY_S: Final = 10.0
_REFRESH_S: Final = MAX_AGE_S - 1.5  # from the start of a reading to the end of the next; one may be that much slower
_RECHECK_S: Final = 2.0  # while a service is not healthy
_COALESCE_S: Final = 0.05
_MIN_POLL_INTERVAL_S: Final = 0.25
_PAUSE_FACTOR: Final = 4  # times the duration of a read, so that a large host serves other clients too

_log = structlog.get_logger()


class HostWatch:
    """Updates the view state of one host until cancelled."""

    def __init__(self, bus: Bus, url: str, host: str, view_state: ViewState) -> None:
        self.session = Session(bus, BusTarget(url, host))
        self._qualify = RemedyTarget(host).qualify  # always: the reader's terminal may address any host
        self._view_state = view_state
        self._activity = RecentActivity()
        self._poll_needed = asyncio.Event()
        self._ports_changed = asyncio.Event()  # ends the pause between two readings
        self._summary_needed = asyncio.Event()
        self._changes = PortChanges()
        self._reading: HostReading | None = None  # the last one, with its rows and problems
        self._rows: dict[str, PortRowView] = {}
        self._problems: tuple[Assessment, ...] = ()
        self._open_time_by_lease: dict[str, float] = {}
        self._observed = HostObservations(host=host)
        self._publish_host_view()

    async def run(self) -> None:
        """Follow events, publish summaries and poll the host, until cancelled."""
        async with asyncio.TaskGroup() as group:
            for work in (
                self._follow_events(),
                self._keep_summaries_updated(),
                self._poll_services(),
                self._poll_ports(),
            ):
                group.create_task(work)

    async def _follow_events(self) -> None:
        """Read the most recent events, then each new one."""
        backoff = Backoff(max_s=_MAX_RETRY_S)
        while True:
            try:
                next_sequence = await self._load_recent_events()
                async for event in self.session.read_events(since_sequence=next_sequence, follow=True):
                    self._activity.add_event(event)
                    if self._changes.add_event(event, asyncio.get_running_loop().time()):
                        self._ports_changed.set()
                    self._poll_needed.set()
                    self._summary_needed.set()
            except BusError as error:
                _log.warning("cannot read events", host=self.session.host, error=str(error))
                self._observed.events_error = str(error)
                self._publish_host_view()
            await asyncio.sleep(backoff.next_delay_s())

    async def _load_recent_events(self) -> int:
        """Replace the recent activity, so that no error is counted twice. Return the next sequence number."""
        recent = []
        async for sequence, event in self.session.read_events_newest_first():
            recent.append((sequence, event))
            if len(recent) == _INITIAL_EVENT_COUNT:
                break
        self._activity = RecentActivity()
        for _, event in reversed(recent):
            self._activity.add_event(event)
        self._observed.events_error = None
        self._summary_needed.set()
        return recent[0][0] + 1 if recent else 1

    async def _keep_summaries_updated(self) -> None:
        """Put everything that is derived from events into the view state, coalescing bursts of events."""
        while True:
            await self._summary_needed.wait()
            await asyncio.sleep(_COALESCE_S)
            self._summary_needed.clear()
            activity = self._activity
            host = self.session.host
            findings = {
                f"{item['at'].timestamp()}-{item['port']}": item
                | {"why": self._qualify(item["why"]), "advice": tuple(map(self._qualify, item["advice"]))}
                for item in activity.list_findings()
            }
            counters = {
                str(address): {"function": address, **counts} for address, counts in activity.error_counts.items()
            }
            summaries = activity.summarize()
            self._view_state.replace_items(f"story/{host}", summaries)
            self._view_state.replace_items(f"event/{host}", drop_earlier_errors(activity.build_event_rows(), summaries))
            self._view_state.replace_items(f"finding/{host}", findings)
            self._view_state.replace_items(f"errors/{host}", counters)
            self._observed.counting_since = activity.first_event_at
            self._publish_ports()
            self._publish_host_view()

    def request_reading(self) -> None:
        """Read the ports soon, because they may have changed without an event."""
        self._ports_changed.set()
        self._poll_needed.set()

    async def _poll_services(self) -> None:
        """Check the services while a browser is connected. A change also triggers a read of the ports."""
        loop = asyncio.get_running_loop()
        while True:
            if not self._view_state.has_browsers.is_set():
                # Nothing is polled now, so the next browser must not be shown the last result as current.
                self._observed.services = ()
                self._observed.ports_error = NOT_READ_YET
                self._publish_host_view()
                await self._view_state.has_browsers.wait()
                self._poll_needed.set()
            begun_at = loop.time()
            report = await report_services(self.session)
            if report.assessments != self._observed.services:
                self._observed.services = report.assessments
                self._observed.dead_services = [state.service for state in report.services if not state.alive]
                self._observed.has_live_service = any(state.alive for state in report.services)
                self._poll_needed.set()
            self._observed.services_begun_at = begun_at
            self._publish_host_view()
            is_well = all(item.health is Health.HEALTHY for item in report.assessments)
            await asyncio.sleep(_REFRESH_S - 2 * (loop.time() - begun_at) if is_well else _RECHECK_S)

    async def _poll_ports(self) -> None:
        """Read the ports promptly after an event, and otherwise just before the last reading is too old.

        A host that is too large for that is shown as stale in between.
        """
        loop = asyncio.get_running_loop()
        while True:
            await self._view_state.has_browsers.wait()
            self._poll_needed.clear()
            self._ports_changed.clear()
            begun_at = loop.time()
            duration_s = 0.0  # a timeout is no measure of the host's size
            try:
                duration_s = await self._read_ports(begun_at)
            except (Failure, BusError, ProtocolError) as error:
                self._observed.ports_error = str(error)
            self._publish_host_view()
            await asyncio.sleep(_MIN_POLL_INTERVAL_S)
            pause_s = _PAUSE_FACTOR * duration_s - _MIN_POLL_INTERVAL_S
            await wait_for_first(self._ports_changed.wait(), timeout_s=max(0.0, pause_s))
            if self._observed.ports_error is not None or not (self._observed.operations or self._open_time_by_lease):
                due_at = begun_at + _REFRESH_S - duration_s
                await wait_for_first(self._poll_needed.wait(), timeout_s=max(0.0, due_at - loop.time()))

    async def _read_ports(self, begun_at: float) -> float:
        """Update the rows, and return the seconds that one reading of the host took."""
        # A problem from the middle of an operation must not confirm one in the gap before the next, as in a swap.
        if self._reading is None or self._changes.list_since(self._observed.ports_begun_at):
            reading = await read_host(self.session)
        else:
            reading = await read_host(self.session, self._reading.evaluation)
        reading = reading.with_observation(
            msgspec.structs.replace(reading.observation, remedy_target=RemedyTarget(self.session.host))
        )
        assessed = reading.assess()
        now = asyncio.get_running_loop().time()
        self._open_time_by_lease = {
            lease.id: self._open_time_by_lease.get(lease.id, now - lease.age_s) for lease in reading.leases.leases
        }
        self._reading = reading
        self._rows = {
            port: msgspec.structs.replace(row, status_text=self._qualify(row.status_text))
            for port, row in build_port_rows(reading.host, assessed.ports, self._open_time_by_lease).items()
        }
        self._problems = assessed.problems
        self._changes.add_reading(reading, begun_at, now)
        self._observed.topology = reading.host
        self._observed.ports_begun_at = begun_at
        self._observed.ports_read_at = wall_clock()
        self._observed.ports_error = None
        self._publish_ports()
        return reading.duration_s

    def _publish_ports(self) -> None:
        if self._reading is None:
            return
        changes = self._changes.list_since(self._observed.ports_begun_at)
        settled = withhold_unsettled(self._reading, self._rows, self._problems, changes)
        self._view_state.replace_items(f"port/{self.session.host}", settled.rows)
        self._observed.ports = settled.rows.values()
        self._observed.device_problems = settled.problems
        self._observed.operations = settled.operations

    def _publish_host_view(self) -> None:
        self._view_state.replace_items(f"host/{self.session.host}", {"": build_host_view(self._observed)})

"""Decide which hosts the web UI has, and which of them it watches.

A single host is always watched, and there is no overview. With several hosts, or on a hub, a host is watched only while
a browser shows it.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Sequence

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import Session, list_host_names
from holdfast.shared.runtime import Bus, cancel_and_wait, wait_for_first
from holdfast.shared.settings.target import BusTarget

from .host_watch import HostWatch
from .overview import Overview
from .view_state import NO_HOST, ViewState, ViewUpdate


class Hosts:
    """The hosts of the web UI: those of a hub, or else the `configured` ones. Which applies is known once NATS is."""

    def __init__(self, bus: Bus, url: str, configured: Sequence[str]) -> None:
        self._bus = bus
        self._url = url
        self._configured = tuple(dict.fromkeys(configured))
        self._view_state = ViewState()
        self._browser_count_by_host: Counter[str] = Counter()
        self._browsers_changed = asyncio.Event()
        self._watch_and_task_by_host: dict[str, tuple[HostWatch, asyncio.Task[None]]] = {}  # of several hosts
        self._source: HostWatch | Overview = (
            HostWatch(bus, url, self._configured[0], self._view_state)
            if len(self._configured) == 1
            else Overview(bus, self._configured, self._view_state)
        )

    @property
    def names(self) -> tuple[str, ...]:
        """The known hosts. On a hub they are current only while a browser is connected."""
        return self._source.hosts if isinstance(self._source, Overview) else self._configured

    async def get_session(self, host: str) -> Session:
        """Return a session for a host. Raises Failure if the web UI has no such host, and BusError."""
        if host not in self.names:
            if not self._bus.statistics().is_hub:
                raise Failure(ExitCode.ABSENT, f"host {host!r} is not in this web UI's HOLDFAST_HOSTS")
            if host not in await list_host_names(self._bus):
                raise Failure(ExitCode.ABSENT, f"this hub has no host {host!r}")
        return Session(self._bus, BusTarget(self._url, host))

    def request_reading(self, host: str) -> None:
        """Have the ports of a host read soon, if a browser shows them."""
        if isinstance(self._source, HostWatch):
            self._source.request_reading()
        elif host in self._watch_and_task_by_host:
            self._watch_and_task_by_host[host][0].request_reading()

    async def stream_updates(self, shown: str) -> AsyncGenerator[ViewUpdate | None]:
        """Yield the updates for a browser that shows one host, or only the overview if `shown` is NO_HOST."""

        def is_wanted(host: str) -> bool:
            return host in {NO_HOST, shown} or isinstance(self._source, HostWatch)

        self._browser_count_by_host += Counter([shown])
        self._browsers_changed.set()
        try:
            async with contextlib.aclosing(self._view_state.stream_updates(is_wanted)) as updates:
                async for update in updates:
                    yield update
        finally:
            self._browser_count_by_host -= Counter([shown])  # deletes a count of zero
            self._browsers_changed.set()

    async def run(self) -> None:
        """Keep the view state current until cancelled. The connection to NATS must be open."""
        if self._bus.statistics().is_hub:
            self._view_state.remove_host(self._configured[0])
            self._source = Overview(self._bus, (), self._view_state)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._source.run())
            if isinstance(self._source, Overview):
                await self._watch_shown_hosts(self._source, group)

    async def _watch_shown_hosts(self, overview: Overview, group: asyncio.TaskGroup) -> None:
        """Run one HostWatch for each existing host that a browser shows."""
        watches = self._watch_and_task_by_host
        while True:
            self._browsers_changed.clear()
            overview.hosts_changed.clear()
            shown = self._browser_count_by_host.keys() & overview.hosts
            for host in watches.keys() - shown:
                await cancel_and_wait(watches.pop(host)[1])
                self._view_state.remove_host(host)
            for host in shown - watches.keys():
                watch = HostWatch(self._bus, self._url, host, self._view_state)
                watches[host] = watch, group.create_task(watch.run())
            await wait_for_first(self._browsers_changed.wait(), overview.hosts_changed.wait())

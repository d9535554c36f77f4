"""Keep the overview of several hosts current while a browser is connected.

One poll serves all browsers. On a hub it reads the stored summaries, and sends nothing to any host.
"""

import asyncio
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

import msgspec

from holdfast.shared.client import HostRow, list_hosts
from holdfast.shared.health import Health
from holdfast.shared.health.remedies import RemedyTarget
from holdfast.shared.runtime import Bus, BusError, cancel_and_wait, wall_clock

from .host_view import NOT_READ_YET
from .view_state import NO_HOST, ViewState

_POLL_INTERVAL_S: Final = 3.0
_PAUSE_FACTOR: Final = 4  # times the duration of a read, so that a large hub serves other clients too
_MAX_POLL_INTERVAL_S: Final = 10.0
_STALE_AFTER_S: Final = 10.0  # of a read that has not returned; a host with a frozen process takes up to 7 s
_NOT_CONNECTED: Final = "not connected to NATS"


class OverviewStatus(msgspec.Struct, frozen=True):
    """Whether the rows are current: `stale_reason` is None if they are, and otherwise every host is unknown.

    `read_at` is by the same clock as the rows' `last_heard`, so that no other clock affects their ages.
    """

    stale_reason: str | None
    read_at: datetime | None
    is_loading: bool


class Overview:
    """Updates the rows of the hosts with these `names`, or of all hosts of a hub if there are none."""

    def __init__(self, bus: Bus, names: Sequence[str], view_state: ViewState) -> None:
        self._bus = bus
        self._names = names
        self._view_state = view_state
        self._read_at: datetime | None = None
        self._last_heard: dict[str, datetime] = {}  # of the queried hosts; a hub remembers that itself
        self.hosts = tuple(names)  # as of the last read
        self.hosts_changed = asyncio.Event()  # cleared by its consumer
        self._publish_rows([HostRow(host=name, health=Health.UNKNOWN, problems=()) for name in names])
        self._publish_status(NOT_READ_YET)

    async def run(self) -> None:
        """Poll until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            if not self._view_state.has_browsers.is_set():
                self._publish_status(NOT_READ_YET)  # the next browser must not be shown the last result as current
                await self._view_state.has_browsers.wait()
            started = loop.time()
            stale_reason = await self._read_rows()
            self._publish_status(stale_reason)
            duration_s = 0.0 if stale_reason else loop.time() - started  # a timeout is no measure of the fleet's size
            await asyncio.sleep(min(max(_POLL_INTERVAL_S, _PAUSE_FACTOR * duration_s), _MAX_POLL_INTERVAL_S))

    async def _read_rows(self) -> str | None:
        """Update the rows. Return the reason if that fails."""
        if not self._bus.statistics().connected:
            return _NOT_CONNECTED
        reading = asyncio.create_task(list_hosts(self._bus, self._names))
        try:
            # A slow read is not abandoned, because the next one would be as slow.
            await asyncio.wait([reading], timeout=_STALE_AFTER_S)
            if not reading.done():
                self._publish_status(f"no result within {_STALE_AFTER_S:g} s")
            self._publish_rows(await reading)
        except BusError as error:
            return f"cannot be read from NATS: {error}"
        finally:
            await cancel_and_wait(reading)
        return None

    def _add_last_heard(self, row: HostRow) -> HostRow:
        """Give a queried host that no longer responds the time of its last response."""
        if row.last_heard is not None:
            self._last_heard[row.host] = row.last_heard
        elif (heard := self._last_heard.get(row.host)) is not None:
            return msgspec.structs.replace(row, last_heard=heard, silent_s=(wall_clock() - heard).total_seconds())
        return row

    def _publish_rows(self, rows: Sequence[HostRow]) -> None:
        rows = [_qualify_problems(self._add_last_heard(row) if self._names else row) for row in rows]
        self._read_at = max(
            (row.last_heard + timedelta(seconds=row.silent_s or 0) for row in rows if row.last_heard), default=None
        )
        # Without its age, a row is sent to the browsers only when its host has reported.
        items = {row.host: msgspec.structs.replace(row, silent_s=None) for row in rows}
        self._view_state.replace_items(f"summary/{NO_HOST}", items)
        if items.keys() != set(self.hosts):
            self.hosts = tuple(sorted(items))
            self.hosts_changed.set()

    def _publish_status(self, stale_reason: str | None) -> None:
        status = OverviewStatus(stale_reason, self._read_at, is_loading=stale_reason == NOT_READ_YET)
        self._view_state.replace_items(f"overview/{NO_HOST}", {"": status})


def _qualify_problems(row: HostRow) -> HostRow:
    qualify = RemedyTarget(row.host).qualify
    problems = tuple(msgspec.structs.replace(item, reason=qualify(item.reason)) for item in row.problems)
    return msgspec.structs.replace(row, problems=problems)

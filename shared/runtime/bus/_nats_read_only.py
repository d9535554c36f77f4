"""A second, throttled NATS connection for read-only requests, so that they cannot delay a recovery.

Any viewer can send requests at wire speed. This connection is therefore read only as fast as its requests are answered:
one at a time, with a pause after each. The excess queues at the server. If that lasts until the PONGs are overdue, the
client reconnects and the server drops the queue, whose requests have timed out by then.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

import nats.errors
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.protocol.parser import Parser

from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.routes import SUBJECTS_WITH_URGENT_VARIANT, VIEWER_SUBJECTS
from holdfast.shared.protocol.subjects import matches
from holdfast.shared.runtime._library_log import library_log

from ._nats_client import PatchedNatsClient

MAX_READ_REQUEST_BYTES: Final = 1 << 16  # about 1,000 registers
_DISCOVERY_SUBJECTS: Final = "$SRV.>"
_PAUSE_TO_HANDLING_RATIO: Final = 4  # times the handling time, so reads get at most a fifth of a service's time
_MIN_PAUSE_S: Final = 0.005
_MAX_PAUSE_S: Final = 0.25
_PARSE_SLICE_BYTES: Final = 1 << 12  # about 20 requests
_MAX_QUEUED_REQUESTS: Final = 8  # not lower, or one slow request would keep PONGs from being read
_PARSE_SLICE_PAUSE_S: Final = 0.002
_QUEUE_POLL_S: Final = 0.02
_MAX_FLUSH_WAIT_S: Final = 0.5
_MAX_SKIPPED_PINGS: Final = 10
_PONG: Final = b"PONG\r\n"


def urgent_subject_for(subject: str) -> str | None:
    """Return the variant of a read subject that is served on the main connection, or None if it has none."""
    return (
        subjects.urgent(subject) if any(matches(pattern, subject) for pattern in SUBJECTS_WITH_URGENT_VARIANT) else None
    )


class _ThrottledParser(Parser):
    """A protocol parser that reads more input only while few requests are queued."""

    async def parse(self, data: bytes = b"") -> None:
        if data == _PONG:  # a pause would wake an idle service once more
            await super().parse(data)
            return
        self.nc.has_received_since_ping = True
        for start in range(0, len(data), _PARSE_SLICE_BYTES):
            await super().parse(data[start : start + _PARSE_SLICE_BYTES])
            await asyncio.sleep(_PARSE_SLICE_PAUSE_S)
            while self.nc.queued_requests > _MAX_QUEUED_REQUESTS:  # noqa: ASYNC110 - nats-py's queues have no notification
                await asyncio.sleep(_QUEUE_POLL_S)
            if not self.nc.is_connected:
                return  # the rest belongs to a closed connection


class ReadOnlyClient(PatchedNatsClient):
    """The connection for the subjects that viewers may use. It passes other subscriptions to `main`.

    Until it is opened, it passes on all of them.
    """

    def __init__(self, main: PatchedNatsClient) -> None:
        super().__init__()
        self.closed = main.closed
        self.dropped_count = 0  # requests without a reply subject, and reconnects that dropped the queue
        self._main = main
        self._ps = _ThrottledParser(self)
        self._handler_lock = asyncio.Lock()
        self.has_received_since_ping = False
        self._skipped_pings = 0
        self._main_reconnects = 0  # at the last ping

    @property
    def queued_requests(self) -> int:
        """The number of requests that were received but not yet handled."""
        return sum(subscription.pending_msgs for subscription in self._subs.values())

    @property
    def _is_opened(self) -> bool:
        return self._security is not None

    def handles_subject(self, subject: str) -> bool:
        """Return whether requests to this subject arrive on this connection."""
        return self._is_opened and any(matches(pattern, subject) for pattern in (_DISCOVERY_SUBJECTS, *VIEWER_SUBJECTS))

    async def subscribe(  # type: ignore[override]  # other options are passed through
        self, subject: str, queue: str = "", cb: Callable[[Msg], Awaitable[None]] | None = None, **options: Any
    ) -> Subscription:
        """Subscribe on this connection or on the main one, depending on the subject."""
        if cb is None or not self.handles_subject(subject):
            return await self._main.subscribe(subject, queue=queue, cb=cb, **options)

        async def handle(request: Msg) -> None:
            if request.reply:
                await self._handle_throttled(cb, request)
            else:
                self.dropped_count += 1

        return await super().subscribe(subject, queue=queue, cb=handle, **options)

    async def flush(self, timeout: float = _MAX_FLUSH_WAIT_S) -> None:  # noqa: ASYNC109 - nats-py's name
        """Flush, but wait only briefly, because the PONG is queued behind all pending requests."""
        if self._is_opened:
            with contextlib.suppress(nats.errors.TimeoutError):
                await super().flush(min(timeout, _MAX_FLUSH_WAIT_S))  # type: ignore[arg-type]  # only used as a timeout

    async def _handle_throttled(self, handler: Callable[[Msg], Awaitable[None]], request: Msg) -> None:
        loop = asyncio.get_running_loop()
        async with self._handler_lock:
            started = loop.time()
            await handler(request)
            await asyncio.sleep(
                max(_MIN_PAUSE_S, min(_PAUSE_TO_HANDLING_RATIO * (loop.time() - started), _MAX_PAUSE_S))
            )

    def _begin_ping(self) -> bool:
        """Skip most pings while this connection is idle, and the main one shows that the server responds."""
        reconnects = self._main.stats["reconnects"]
        is_server_well = self._main.is_connected and reconnects == self._main_reconnects
        if is_server_well and not self.has_received_since_ping and self._skipped_pings < _MAX_SKIPPED_PINGS:
            self._skipped_pings += 1
            return False
        self.has_received_since_ping = False
        self._skipped_pings = 0
        self._main_reconnects = reconnects
        return True

    def _log_connection_error(self, error: Exception) -> None:
        if self._main.is_connected:  # otherwise the main connection reports the outage
            super()._log_connection_error(error)

    async def _on_disconnected(self) -> None:
        if self._main.is_connected and not self._shutting_down:
            self.dropped_count += 1
            library_log.warning("too many read-only requests; dropped the queued ones", dropped=self.dropped_count)

    async def _on_reconnected(self) -> None:
        """Log nothing: the main connection reports the reconnect."""

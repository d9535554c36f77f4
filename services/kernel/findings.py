"""Have the coordinator diagnose the kernel log, and publish the findings. The diagnosis does not run as root."""

import asyncio
from collections import deque
from typing import Final

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.protocol import ProtocolError, Refused, subjects
from holdfast.shared.protocol.log_diagnosis import DiagnoseLog, LogDiagnosed, LogEpisode
from holdfast.shared.runtime import BusError, timeouts
from holdfast.shared.runtime.ports import send_request
from holdfast.shared.runtime.service import ServiceContext

MAX_QUEUED_LINES: Final = 10_000
# With these two limits a request, which includes an episode of up to 500 lines, fits in a NATS message of 1 MiB.
_MAX_LINE_BYTES: Final = 1024
_MAX_BATCH_BYTES: Final = 256 << 10
_MAX_RETRY_DELAY_S: Final = 30.0
_MAX_REPLY_TIMEOUT_S: Final = 60.0


class LogForwarder:
    """Queues log lines until the coordinator has diagnosed them. A full queue drops its oldest line, with a warning."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._queue: deque[tuple[float, str]] = deque()
        self._line_added = asyncio.Event()
        self._episode = LogEpisode()
        self._is_dropping = False  # until the queue is empty again

    def add_line(self, line: str) -> None:
        """Queue a kernel log line, without its timestamp."""
        text = line.encode(errors="replace")[:_MAX_LINE_BYTES].decode(errors="ignore")
        self._queue.append((asyncio.get_running_loop().time(), text))
        self._line_added.set()
        while len(self._queue) > MAX_QUEUED_LINES:
            self._queue.popleft()
            if not self._is_dropping:
                self._is_dropping = True
                self._context.log.warning("diagnosis queue full; dropping the oldest kernel log lines")

    async def run(self) -> None:
        """Forward lines and publish findings until cancelled."""
        loop = asyncio.get_running_loop()
        backoff = Backoff(first_s=timeouts.DIAGNOSIS_DELAY_S, max_s=_MAX_RETRY_DELAY_S)
        # A long episode takes a busy host seconds to diagnose. With a fixed timeout, every attempt would fail alike.
        reply_timeout = Backoff(first_s=timeouts.COORDINATOR_REPLY_TIMEOUT_S, max_s=_MAX_REPLY_TIMEOUT_S)
        is_failing = False
        while True:
            if not self._queue:
                self._is_dropping = False
                self._line_added.clear()
                await self._line_added.wait()
            await asyncio.sleep(max(0.0, self._queue[0][0] + timeouts.DIAGNOSIS_DELAY_S - loop.time()))
            batch = self._take_batch()
            reply = await self._request_diagnosis(batch, reply_timeout.next_delay_s())
            if isinstance(reply, str):
                self._queue.extendleft(reversed(batch))
                if not is_failing:
                    self._context.log.warning("findings delayed until the coordinator replies", why=reply)
                is_failing = True
                await asyncio.sleep(backoff.next_delay_s())
                continue
            self._queue.extendleft(reversed(batch[reply.line_count :]))
            self._episode = reply.episode
            is_failing = False
            backoff.reset()
            reply_timeout.reset()
            for function, finding in reply.findings:
                self._context.events.publish(finding, function)
            await asyncio.sleep(reply.pause_s)

    def _take_batch(self) -> tuple[tuple[float, str], ...]:
        batch = []
        size = 0
        while self._queue and size < _MAX_BATCH_BYTES:
            batch.append(self._queue.popleft())
            size += len(batch[-1][1].encode())
        return tuple(batch)

    async def _request_diagnosis(self, lines: tuple[tuple[float, str], ...], timeout_s: float) -> LogDiagnosed | str:
        """Return the coordinator's diagnosis, or the reason why there is none."""
        request = DiagnoseLog(lines=lines, episode=self._episode)
        subject = subjects.coordinator(self._context.host, request.subject)
        try:
            reply = await send_request(self._context.bus, subject, request, timeout_s=timeout_s)
        except (BusError, ProtocolError) as error:
            return str(error) or repr(error)
        return reply.message if isinstance(reply, Refused) else reply

"""Fill the audit log of a stack with copies of its real events, at other times."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, closing
from datetime import datetime, timedelta
from itertools import chain, groupby, islice, repeat
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from msgspec.structs import replace

from holdfast.services.laboratory.stack.nats_server import _CONFIG_TEMPLATE
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.client import Session
from holdfast.shared.protocol import encode, subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.runtime import Settings, connect
from holdfast.shared.settings.target import BusTarget

NOISY_CARD, RESET_CARD = "0000:04:00.0", "0000:05:00.0"  # of lab.toml
# With a sync for each event, filling the log would take an hour. Reads are not affected.
CONFIG_WITHOUT_SYNC: Final = _CONFIG_TEMPLATE.replace("sync_interval: always, ", "")
_EVENTS_PER_WRITE: Final = 5000  # JetStream drops messages if too many wait for it
_BURST: Final = 100
_TIMEOUT_S: Final = 120.0


@asynccontextmanager
async def open_session(stack: SubprocessStack) -> AsyncIterator[Session]:
    bus = await connect(Settings(nats_url=stack.url, instance="history"), "test", timeout_s=_TIMEOUT_S)
    try:
        yield Session(bus, BusTarget(stack.url, stack.host))
    finally:
        await bus.close()


class Samples(NamedTuple):
    """A real correctable error, and the events of a real reset."""

    error: Event
    reset: tuple[Event, ...]

    def flood(self, count: int, start: datetime) -> Iterator[Event]:
        """Yield ten errors per second on average. Those of a burst are one object, which `store` encodes once."""
        bursts = (
            repeat(replace(self.error, at=start + timedelta(seconds=first / 10)), _BURST)
            for first in range(0, count, _BURST)
        )
        return islice(chain.from_iterable(bursts), count)

    def resets(self, count: int, start: datetime) -> Iterator[Event]:
        """Yield one reset per hour."""
        for at in (start + timedelta(hours=number) for number in range(count)):
            for event in self.reset:
                yield replace(event, lease=f"{event.lease}-{at:%j%H}", at=at + (event.at - self.reset[0].at))


async def record_samples(stack: SubprocessStack) -> Samples:
    """Cause a correctable error and a reset, and return their events."""
    for command in (("inject", "error", NOISY_CARD, "--name", "BadTLP"), ("reset", RESET_CARD, "--yes")):
        result = await stack.run_command(*command)
        assert result.exit_code == 0, result.output
    events, last = [], {}
    async with open_session(stack) as session, asyncio.timeout(_TIMEOUT_S):
        async for event in session.read_events(follow=True):
            events.append(event)
            last[event.what] = event
            if last.keys() >= {EventType.ERROR_CORRECTABLE, EventType.RECOVERY_CLOSED, EventType.LEASE_CLOSED}:
                break
    lease = last[EventType.RECOVERY_CLOSED].lease
    return Samples(last[EventType.ERROR_CORRECTABLE], tuple(event for event in events if event.lease == lease))


def _frame(event: Event, reply: str = "") -> bytes:
    data = encode(event)
    return f"PUB {subjects.event(event.host, event.port, event.what)} {reply} {len(data)}\r\n".encode() + data + b"\r\n"


async def store(url: str, events: Iterable[Event]) -> None:
    """Append events to the stream, with one acknowledgement for thousands. The client library would be too slow."""
    remaining, server = iter(events), urlsplit(url)
    reader, writer = await asyncio.open_connection(server.hostname, server.port)
    with closing(writer):
        writer.write(f'CONNECT {{"verbose":false,"user":"{server.username or ""}"}}\r\nSUB stored 1\r\n'.encode())
        while chunk := list(islice(remaining, _EVENTS_PER_WRITE)):
            runs = (list(run) for _, run in groupby(chunk[:-1], id))
            writer.write(
                b"".join(_frame(run[0]) * len(run) for run in runs) + _frame(chunk[-1], "stored") + b"PONG\r\n"
            )
            async with asyncio.timeout(_TIMEOUT_S):
                await reader.readuntil(b"MSG stored ")
                _, acknowledgement = await reader.readline(), await reader.readline()
            assert b"error" not in acknowledgement, acknowledgement

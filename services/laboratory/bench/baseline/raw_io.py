"""The baseline: plain nats-py, a synced file and a socket, with the server, disk and simulator of the measurement."""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import msgpack
import msgspec
import nats
from nats.aio.client import Client
from nats.aio.subscription import Subscription

from holdfast.shared.processes.process import ChildProcess

from .responder import RAW_SUBJECT, READY_OUTPUT_LINE

_STREAM_NAME: Final = "FLOOR"
_RECORD_SUBJECT: Final = "floor.record"
_NOTIFICATION_SUBJECT: Final = "floor.hint"
_TIMEOUT_S: Final = 120.0
_STOP_GRACE_S: Final = 5.0
_TYPICAL_MESSAGE_BYTES: Final = 250  # the median in a recovery
_READ_REQUEST: Final = msgpack.packb([1, "read", ["0000:ff:00.0", 0, 4]])  # of an empty address, which is the cheapest
_READ_REPLY_BYTES: Final = len(msgpack.packb([1, [bytes(4)]]))


class OperationIoCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The I/O of one operation. `synced_write_sizes` has the bytes of each synced write."""

    requests: int = 0
    notifications: int = 0
    stream_records: int = 0
    synced_write_sizes: tuple[int, ...] = ()
    hardware_trips: int = 0  # to the simulator


class RawIoBaseline:
    """Performs I/O without any Holdfast code. `responder_pid`: the process that replies to its requests."""

    def __init__(
        self, client: Client, notifications: Subscription, file: int, simulator_path: Path, responder_pid: int
    ) -> None:
        self.responder_pid = responder_pid
        self._client = client
        self._notifications = notifications
        self._jetstream = client.jetstream()
        self._file = file
        self._simulator_path = simulator_path

    async def request(self, size: int = _TYPICAL_MESSAGE_BYTES) -> None:
        """Send one request to another process, and wait for its reply."""
        await self._client.request(RAW_SUBJECT, bytes(size), timeout=_TIMEOUT_S)

    async def time_io_counts(self, profile: OperationIoCounts) -> float:
        """Perform all I/O of a profile sequentially, and return the duration in seconds."""
        reader, writer = await asyncio.open_unix_connection(self._simulator_path)
        start_time = time.perf_counter()
        for _ in range(profile.hardware_trips):
            writer.write(_READ_REQUEST)
            await reader.readexactly(_READ_REPLY_BYTES)
        for _ in range(profile.requests):
            await self.request()
        for _ in range(profile.notifications):  # one-way messages, timed until they arrive
            await self._client.publish(_NOTIFICATION_SUBJECT, bytes(_TYPICAL_MESSAGE_BYTES))
            await self._notifications.next_msg(_TIMEOUT_S)
        for _ in range(profile.stream_records):  # acknowledged once they are on the server's disk
            await self._jetstream.publish(_RECORD_SUBJECT, bytes(_TYPICAL_MESSAGE_BYTES), stream=_STREAM_NAME)
        for size in profile.synced_write_sizes:
            os.write(self._file, bytes(size))
            os.fsync(self._file)
        elapsed_s = time.perf_counter() - start_time
        writer.close()
        return elapsed_s

    async def time_concurrently(self, profile: OperationIoCounts, count: int) -> float:
        """Perform the I/O of several operations at once, and return the duration in seconds."""
        start_time = time.perf_counter()
        await asyncio.gather(*(self.time_io_counts(profile) for _ in range(count)))
        return time.perf_counter() - start_time


@asynccontextmanager
async def open_raw_io(url: str, directory: Path, simulator_path: Path) -> AsyncIterator[RawIoBaseline]:
    """Connect to the server at `url`, start a responder process, and open a file in `directory`."""
    responder = await ChildProcess.start(
        "floor",
        (sys.executable, "-P", str(Path(__file__).with_name("responder.py")), url),
        os.environ,
        on_line=lambda _name, _line: None,
        is_ready=lambda line: line == READY_OUTPUT_LINE,
    )
    client = await nats.connect(url)
    file = os.open(directory / "floor", os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
    try:
        await responder.wait_ready(_TIMEOUT_S)
        await client.jetstream().add_stream(name=_STREAM_NAME, subjects=[_RECORD_SUBJECT])
        notifications = await client.subscribe(_NOTIFICATION_SUBJECT)
        yield RawIoBaseline(client, notifications, file, simulator_path, responder.pid)
    finally:
        os.close(file)
        await client.close()
        await responder.stop(_STOP_GRACE_S)

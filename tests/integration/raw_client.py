"""A third-party client: plain TCP with the NATS text protocol, and no client library.

In a simulation, the same bytes are passed to the in-memory server.

https://docs.nats.io/reference/reference-protocols/nats-protocol
"""

import asyncio
import json
from types import TracebackType
from typing import Any, Final, Self
from urllib.parse import urlsplit

from holdfast.services.laboratory.stack.simulated_stack import SimulatedStack
from holdfast.shared.runtime import MemoryServer
from tests.integration.bench import Bench

TIMEOUT_S: Final = 10.0
_INBOX: Final = "_INBOX.stranger"
_NO_RESPONDERS: Final = b"503"


class RawClient:
    """One TCP connection that sends its bytes unchanged."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self._server = (parts.hostname, parts.port)
        self._user = parts.username or ""
        self._request_count = 0
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter

    async def __aenter__(self) -> Self:
        self._reader, self._writer = await asyncio.open_connection(*self._server)
        greeting = await self._read_line()
        assert greeting.startswith(b"INFO "), greeting
        options = {"verbose": False, "headers": True, "no_responders": True, "user": self._user}
        await self._send_line(b"CONNECT " + _to_bytes(options))
        await self._send_line(f"SUB {_INBOX}.* 1".encode())
        await self.flush()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._writer.close()
        await self._writer.wait_closed()

    async def publish(self, subject: str, payload: bytes | dict[str, Any], reply: str = "") -> None:
        """Publish bytes as they are, or a dict as JSON."""
        data = _to_bytes(payload)
        head = " ".join(part for part in ("PUB", subject, reply, str(len(data))) if part)
        await self._send_line(head.encode() + b"\r\n" + data)

    async def request(self, subject: str, payload: bytes | dict[str, Any]) -> bytes | None:
        """Publish with an inbox, and return the first reply, or None if there are no responders."""
        self._request_count += 1
        inbox = f"{_INBOX}.{self._request_count}"
        await self.publish(subject, payload, inbox)
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                reply_subject, headers, data = await self._read_message()
                if reply_subject == inbox:
                    return None if _NO_RESPONDERS in headers.partition(b"\r\n")[0] else data

    async def flush(self) -> None:
        """Wait until the server has processed everything that was sent."""
        await self._send_line(b"PING")
        while await self._read_line() != b"PONG":
            pass

    async def _send_line(self, line: bytes) -> None:
        self._writer.write(line + b"\r\n")
        await self._writer.drain()

    async def _read_line(self) -> bytes:
        async with asyncio.timeout(TIMEOUT_S):
            line = (await self._reader.readuntil(b"\r\n"))[:-2]
        assert not line.startswith(b"-ERR"), line
        if line == b"PING":
            await self._send_line(b"PONG")
        return line

    async def _read_message(self) -> tuple[str, bytes, bytes]:
        """Return the next message: subject, headers, payload."""
        while True:
            verb, *words = (await self._read_line()).split(b" ")
            if verb == b"MSG":
                data = await self._reader.readexactly(int(words[-1]) + 2)
                return words[0].decode(), b"", data[:-2]
            if verb == b"HMSG":
                size, total = int(words[-2]), int(words[-1])
                data = await self._reader.readexactly(total + 2)
                return words[0].decode(), data[:size], data[size:-2]


class SimulatedRawClient(RawClient):
    """The equivalent of RawClient in a simulation."""

    def __init__(self, server: MemoryServer) -> None:
        self._memory = server

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def publish(self, subject: str, payload: bytes | dict[str, Any], reply: str = "") -> None:
        def answer(data: bytes | None) -> None:
            if reply and data is not None:
                self._memory.publish_raw(reply, data)

        self._memory.publish_raw(subject, _to_bytes(payload), answer)

    async def request(self, subject: str, payload: bytes | dict[str, Any]) -> bytes | None:
        answers: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._memory.publish_raw(subject, _to_bytes(payload), answers.put_nowait)
        async with asyncio.timeout(TIMEOUT_S):
            return await answers.get()

    async def flush(self) -> None:
        """Do nothing: the in-memory server processes messages at once."""


def raw_client_for(bench: Bench) -> RawClient:
    """Return a raw client for the bench that is not connected yet. Without keys, it has the services' rights."""
    if isinstance(bench.stack, SimulatedStack):
        return SimulatedRawClient(bench.stack.server)
    return RawClient(bench.stack.service_url)


def _to_bytes(payload: bytes | dict[str, Any]) -> bytes:
    return payload if isinstance(payload, bytes) else json.dumps(payload).encode()

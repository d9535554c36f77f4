"""The HTTP endpoints for supervisors: `/healthz` (liveness), `/readyz` (readiness) and `/metrics`.

The server listens before anything else starts, and until everything has stopped. A service that cannot bind its port
therefore does not start at all, and one that waits for NATS can report that.

It uses h11 directly and serves one request per connection. A web framework would cost each of the six processes a third
of its startup time and a quarter of its memory (measured with aiohttp 3.14).
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Final, Self

import h11
import msgspec
import structlog

from holdfast.shared.runtime._exit_codes import EXIT_CANNOT_LISTEN, FatalError

from ._health import ReadinessReport

_REQUEST_TIMEOUT_S: Final = 5.0  # to receive the request and send the response
MAX_CONNECTIONS: Final = 64  # beyond that the oldest is closed, so a prompt client is always served
_READ_CHUNK_BYTES: Final = 4096
_HTTP_OK: Final = 200
_HTTP_NOT_FOUND: Final = 404
_HTTP_METHOD_NOT_ALLOWED: Final = 405
_HTTP_UNAVAILABLE: Final = 503
_PLAIN_TEXT: Final = "text/plain; charset=utf-8"

HttpResponse = tuple[int, str, bytes]  # status, content type, body
_log = structlog.get_logger()


class HealthServer:
    """Serves HTTP at `address`, or nothing if that is None. Port 0 picks a free port, which is logged.

    `readiness` and `metrics` (which returns body and content type) are called for each request and must not block.
    `setting` is the variable that sets the address, for error messages.
    """

    def __init__(
        self,
        address: tuple[str, int] | None,
        readiness: Callable[[], ReadinessReport],
        metrics: Callable[[], Awaitable[tuple[bytes, str]]],
        setting: str = "HOLDFAST_HEALTH",
    ) -> None:
        self._setting = setting
        self._address = address
        self._readiness = readiness
        self._metrics = metrics
        self._server: asyncio.Server | None = None
        self._connections: dict[asyncio.StreamWriter, None] = {}  # oldest first

    async def __aenter__(self) -> Self:
        """Start listening. Raises FatalError if the address cannot be bound."""
        if self._address is None:
            return self
        host, port = self._address
        try:
            self._server = await asyncio.start_server(self._handle_connection, host, port)
        except OSError as error:
            raise FatalError(
                f"cannot listen for health checks and metrics on {host}:{port} ({error.strerror or error}): "
                f"set {self._setting} to another host:port, or to off",
                EXIT_CANNOT_LISTEN,
            ) from error
        _log.info("health served", url=_url(*self._server.sockets[0].getsockname()[:2]))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._server is not None:
            self._server.close()

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one request. A slow or disconnected client is dropped."""
        if len(self._connections) >= MAX_CONNECTIONS:
            oldest = next(iter(self._connections))
            del self._connections[oldest]
            oldest.transport.abort()
        self._connections[writer] = None
        connection = h11.Connection(h11.SERVER)
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                try:
                    request = await _read_request(connection, reader)
                    response = await self._route(request)
                except h11.RemoteProtocolError as error:
                    response = (error.error_status_hint, _PLAIN_TEXT, b"not a request\n")
                writer.write(_serialize_response(connection, response))
                await writer.drain()
        self._connections.pop(writer, None)
        writer.close()

    async def _route(self, request: h11.Request) -> HttpResponse:
        if request.method != b"GET":
            return _HTTP_METHOD_NOT_ALLOWED, _PLAIN_TEXT, b"only GET\n"
        match request.target.partition(b"?")[0]:
            case b"/healthz":  # a response proves that the event loop runs
                return _HTTP_OK, _PLAIN_TEXT, b"ok\n"
            case b"/readyz":
                readiness = self._readiness()
                body = msgspec.json.encode(readiness) + b"\n"
                return _HTTP_OK if readiness.ready else _HTTP_UNAVAILABLE, "application/json", body
            case b"/metrics":
                body, content_type = await self._metrics()
                return _HTTP_OK, content_type, body
            case _:
                return _HTTP_NOT_FOUND, _PLAIN_TEXT, b"/healthz, /readyz or /metrics\n"


async def _read_request(connection: h11.Connection, reader: asyncio.StreamReader) -> h11.Request:
    """Read the head of a request, ignoring any body. Raises h11.RemoteProtocolError if it is invalid."""
    while (event := connection.next_event()) is h11.NEED_DATA:
        connection.receive_data(await reader.read(_READ_CHUNK_BYTES))
    if not isinstance(event, h11.Request):
        raise ConnectionResetError("connection closed before the request")
    return event


def _serialize_response(connection: h11.Connection, response: HttpResponse) -> bytes:
    """Return the bytes of an HTTP response."""
    status, content_type, body = response
    headers = [("Content-Type", content_type), ("Content-Length", str(len(body))), ("Connection", "close")]
    head = connection.send(h11.Response(status_code=status, headers=headers))
    return (head or b"") + body


def _url(host: str, port: int) -> str:
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"

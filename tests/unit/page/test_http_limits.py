"""Test the limits of the web UI's HTTP server over real sockets."""

import asyncio
import contextlib

import pytest
from starlette.responses import StreamingResponse

from holdfast.services.page import hosts, http_server, site, uploads

TIMEOUT_S = 60.0  # for a heavily loaded machine
FORM = "Content-Type: multipart/form-data; boundary=x"


def make_app():
    return site.Site(hosts.Hosts(None, "", ("lab",)), None).build_app(scheme="http", password=None)


@contextlib.asynccontextmanager
async def serve(app):
    """Yield a function that connects to `app` and sends some text."""
    writers = []  # a connection closes when its writer is garbage-collected
    async with http_server.serve_http(app, ("127.0.0.1", 0), None) as url, contextlib.AsyncExitStack() as stack:

        async def connect(text=""):
            reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
            writers.append(writer)
            stack.callback(writer.transport.abort)
            writer.write(text.encode())
            return reader

        yield connect


def head(line, *headers):
    return "\r\n".join((f"{line} HTTP/1.1", "Host: localhost", "Origin: http://localhost", *headers, "", ""))


async def read_until_closed(reader):
    with contextlib.suppress(ConnectionResetError):
        return await asyncio.wait_for(reader.read(), TIMEOUT_S)
    return b""


@pytest.mark.parametrize("sent", ["", "GET / HT", head("POST /explain", FORM, "Content-Length: 100") + "--x"])
async def test_incomplete_request_is_dropped(sent, monkeypatch):
    monkeypatch.setattr(http_server, "REQUEST_TIMEOUT_S", 0.1)
    async with serve(make_app()) as connect:
        assert await read_until_closed(await connect(sent)) == b""


async def test_event_stream_outlasts_the_request_timeout(monkeypatch):
    monkeypatch.setattr(http_server, "REQUEST_TIMEOUT_S", 1.0)
    async with serve(make_app()) as connect:
        stream = await connect(head("GET /events"))
        await stream.readuntil(b"event: hello")
        await read_until_closed(await connect())  # a later connection has timed out
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(stream.read(), 0.1)


async def test_connection_over_the_limit_is_dropped(monkeypatch):
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 2)
    async with serve(make_app()) as connect:
        for _ in range(2):
            await (await connect(head("GET /events"))).readuntil(b"event: hello")
        assert await read_until_closed(await connect(head("GET /"))) == b""


async def test_client_that_does_not_read_is_dropped(monkeypatch):
    monkeypatch.setattr(http_server, "WRITE_TIMEOUT_S", 0.1)
    finished = asyncio.Event()

    async def endless_body():
        while True:
            yield bytes(1 << 20)
            await asyncio.sleep(0)

    async def app(scope, receive, send):
        await StreamingResponse(endless_body())(scope, receive, send)
        finished.set()

    async with serve(app) as connect:
        reader = await connect(head("GET /"))
        await asyncio.wait_for(finished.wait(), TIMEOUT_S)
        assert (await read_until_closed(reader)).startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize(
    "sent",
    [
        head("POST /explain", FORM, "Content-Length: 101"),
        head("POST /explain", FORM, "Transfer-Encoding: chunked") + "65\r\n--x\r\n" + "a" * 96 + "\r\n",
    ],
    ids=["declared", "chunked"],
)
async def test_body_over_the_limit_is_refused(sent, monkeypatch):
    monkeypatch.setattr(uploads, "MAX_BODY_BYTES", 100)
    async with serve(make_app()) as connect:
        response = await read_until_closed(await connect(sent))
    assert response.startswith(b"HTTP/1.1 413 ")
    assert b"exceeds the limit" in response


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (head("GET /missing"), 404),
        (head("GET /events/"), 404),
        (head("GET /explain"), 405),
        (head("POST /explain", FORM, "Content-Length: 4") + "junk", 400),
        (head("POST /press", "Content-Length: 0"), 403),
    ],
)
async def test_error_response_has_the_security_headers(sent, status):
    async with serve(make_app()) as connect:
        response = await read_until_closed(await connect(sent))
    assert response.startswith(b"HTTP/1.1 %d " % status)
    assert b"content-security-policy: default-src 'none'" in response

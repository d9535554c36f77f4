"""Service readiness, and the HTTP endpoints that report it."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import structlog

from holdfast.shared.runtime import FatalError
from holdfast.shared.runtime._exit_codes import EXIT_CANNOT_LISTEN
from holdfast.shared.runtime.service import _health_server
from holdfast.shared.runtime.service._health import (
    HostOwnershipRole,
    ProcessHealth,
    ReadinessReport,
    ServedHost,
    ServedHostStatus,
    not_ready_reasons,
)
from holdfast.shared.runtime.service._health_server import HealthServer
from tests.http_client import TIMEOUT_S, get
from tests.port_bench import PortBench

ANY_PORT: tuple[str, int] = ("127.0.0.1", 0)


def reasons_for(bus: bool = True, stopping: bool = False, **hosts: ServedHostStatus) -> tuple[str, ...]:
    return not_ready_reasons(hosts, bus=bus, stopping=stopping)


def fake_context(reason: str | None = None, *, was_ready: bool = False) -> Any:
    return SimpleNamespace(ledger_health=None, describe_degradation=str, not_ready_reason=reason, was_ready=was_ready)


def fake_ownership(*, held: bool = False, observed_owner: str | None = None) -> Any:
    return SimpleNamespace(store_error="", is_held=held, owner="aer-1:00", observed_owner=observed_owner)


# --- Readiness conditions ---


@pytest.mark.parametrize(
    "host",
    [
        ServedHostStatus(role=HostOwnershipRole.OWNER, owner="aer-1:00"),
        ServedHostStatus(role=HostOwnershipRole.STANDBY, owner="aer-2:00"),
        ServedHostStatus(role=HostOwnershipRole.SERVING),
    ],
)
def test_ready_when_connected_with_owners_known_and_registers_read(host: ServedHostStatus) -> None:
    assert reasons_for(lab=host) == ()


@pytest.mark.parametrize(
    ("found", "said"),
    [
        (reasons_for(bus=False, lab=ServedHostStatus(role=HostOwnershipRole.SERVING)), ("not connected to NATS",)),
        (
            reasons_for(stopping=True, lab=ServedHostStatus(role=HostOwnershipRole.SERVING)),
            ("the service is stopping",),
        ),
        (
            reasons_for(lab=ServedHostStatus(role=HostOwnershipRole.UNKNOWN)),
            ("lab: the owner of the host is not known",),
        ),
        (
            reasons_for(
                a=ServedHostStatus(role=HostOwnershipRole.OWNER, waiting="not read yet"),
                b=ServedHostStatus(role=HostOwnershipRole.STANDBY, owner="x"),
            ),
            ("a: not read yet",),
        ),
    ],
)
def test_each_unmet_condition_is_reported(found: tuple[str, ...], said: tuple[str, ...]) -> None:
    assert found == said


# --- The role of a process for a host ---


def host_health(*, owned: bool = True, ownership: Any = None, context: Any = None) -> ServedHostStatus:
    served_host = ServedHost(needs_ownership=owned)
    served_host.ownership, served_host.context = ownership, context
    return served_host.health()


def test_an_owner_waits_for_its_registers() -> None:
    assert host_health(ownership=fake_ownership(held=True), context=fake_context("not read")).waiting == "not read"
    assert host_health(ownership=fake_ownership(held=True), context=fake_context()) == ServedHostStatus(
        role=HostOwnershipRole.OWNER, owner="aer-1:00"
    )


def test_owner_whose_runner_has_ended_is_not_ready() -> None:
    assert host_health(ownership=fake_ownership(held=True)).waiting is not None


def test_a_standby_names_the_owner_and_waits_for_nothing() -> None:
    assert host_health(ownership=fake_ownership(observed_owner="aer-2:00")) == ServedHostStatus(
        role=HostOwnershipRole.STANDBY, owner="aer-2:00"
    )


def test_role_is_unknown_after_losing_the_host_or_before_the_first_read() -> None:
    assert host_health().role is HostOwnershipRole.UNKNOWN
    assert host_health(ownership=fake_ownership(), context=fake_context()).role is HostOwnershipRole.UNKNOWN


def test_service_without_ownership_has_role_serving() -> None:
    assert host_health(owned=False, context=fake_context()) == ServedHostStatus(role=HostOwnershipRole.SERVING)
    assert host_health(owned=False).waiting is not None


def test_disconnected_or_stopping_process_is_not_ready() -> None:
    health = ProcessHealth("aer", "aer-1")
    assert health.readiness().reasons == ("not connected to NATS",)
    connected = True
    bus: Any = SimpleNamespace(statistics=lambda: SimpleNamespace(connected=connected))
    health.bus = bus
    assert health.readiness().ready
    connected = False
    assert not health.readiness().ready
    connected = True
    health.stopping = True
    assert health.readiness().reasons == ("the service is stopping",)


def test_readiness_is_logged_only_when_it_changes() -> None:
    context = PortBench().context
    with structlog.testing.capture_logs() as lines:
        context.set_not_ready("no hardware yet")
        for _ in range(2):
            context.set_ready()
        for why in ("the fabric does not answer", "still not"):
            context.set_not_ready(why)
        reasons = [context.not_ready_reason]
        context.set_ready()
        reasons.append(context.not_ready_reason)
    assert reasons == ["still not", None]
    assert [line["event"] for line in lines] == ["ready", "not ready", "ready"]
    assert lines[1]["why"] == "the fabric does not answer"


def test_was_ready_stays_set_after_the_runner_ends() -> None:
    served = ServedHost(needs_ownership=False)
    for was_ready in (False, True, False):
        served.context = fake_context("the hardware does not answer", was_ready=was_ready)
        served.on_runner_ended()
        assert served.context is None
    assert served.was_ready


# --- Over HTTP ---


async def render_metrics() -> tuple[bytes, str]:
    return b"x 1\n", "text/plain; version=1"


class HealthProbe:
    """An HTTP client for the server under test, and the readiness that the server reports."""

    def __init__(self, url: str) -> None:
        self.ready = True
        self._url = url

    def readiness(self) -> ReadinessReport:
        why = () if self.ready else ("lab: not read yet",)
        return ReadinessReport(ready=self.ready, service="aer", instance="aer-1", bus=True, hosts={}, reasons=why)

    async def get(self, path: str) -> tuple[int, str, str]:
        return await get(self._url + path)

    async def send_raw(self, sent: bytes) -> bytes:
        """Send these bytes and return the response, read until the server closes the connection."""
        host, _, port = self._url.removeprefix("http://").partition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(sent)
        writer.write_eof()
        response = await reader.read()
        writer.close()
        return response


@asynccontextmanager
async def running_server() -> AsyncIterator[HealthProbe]:
    server = HealthProbe("")
    with structlog.testing.capture_logs() as lines:
        async with HealthServer(ANY_PORT, server.readiness, render_metrics):
            server._url = lines[0]["url"]
            yield server


async def test_healthz_is_200_even_when_not_ready() -> None:
    async with running_server() as server:
        server.ready = False
        assert (await server.get("/healthz"))[0] == 200


async def test_ready_is_200_and_not_ready_is_503_with_the_reasons() -> None:
    async with running_server() as server:
        status, kind, _ = await server.get("/readyz")
        assert (status, kind.partition(";")[0]) == (200, "application/json")
        server.ready = False
        status, _, body = await server.get("/readyz")
        assert status == 503
        assert msgspec.json.decode(body)["reasons"] == ["lab: not read yet"]


async def test_metrics_are_served_as_they_are_rendered() -> None:
    async with running_server() as server:
        assert await server.get("/metrics") == (200, "text/plain; version=1", "x 1\n")


async def test_unknown_path_is_404() -> None:
    async with running_server() as server:
        assert (await server.get("/"))[0] == 404


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"HEAD /readyz HTTP/1.1\r\nHost: x\r\n\r\n", b"405"),
        (b"POST /readyz HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n", b"405"),
        (b"GET / HTTP/1.1\r\n\r\n", b"400"),
        (b"\x16\x03\x01 hello\r\n\r\n", b"400"),
        (b"GET /metrics HT", b"400"),
    ],
)
async def test_bad_method_or_malformed_request_is_rejected(sent: bytes, status: bytes) -> None:
    async with running_server() as server:
        assert (await server.send_raw(sent)).startswith(b"HTTP/1.1 " + status)


async def test_client_that_sends_nothing_is_disconnected() -> None:
    async with running_server() as server:
        assert await server.send_raw(b"") == b""
        assert (await server.get("/healthz"))[0] == 200


async def test_idle_connections_do_not_lock_out_other_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_health_server, "_REQUEST_TIMEOUT_S", 1000.0)
    async with running_server() as server, asyncio.timeout(TIMEOUT_S):
        host, _, port = server._url.removeprefix("http://").partition(":")
        silent = [await asyncio.open_connection(host, int(port)) for _ in range(_health_server.MAX_CONNECTIONS + 5)]
        assert (await server.get("/healthz"))[0] == 200
        assert [await reader.read() for reader, _ in silent[:6]] == [b""] * 6
        assert not silent[6][0].at_eof()
        for reader, writer in silent:
            writer.write_eof()
            await reader.read()
            writer.close()


async def test_port_in_use_names_the_setting_and_has_its_own_exit_code() -> None:
    with socket.socket() as other:
        other.bind(ANY_PORT)
        other.listen()
        port = other.getsockname()[1]
        with pytest.raises(FatalError, match=rf"127\.0\.0\.1:{port}.*HOLDFAST_HEALTH") as caught:
            await HealthServer(("127.0.0.1", port), HealthProbe("").readiness, render_metrics).__aenter__()
    assert caught.value.code == EXIT_CANNOT_LISTEN == 71


async def test_health_server_can_be_disabled() -> None:
    with structlog.testing.capture_logs() as lines:
        async with HealthServer(None, HealthProbe("").readiness, render_metrics):
            assert lines == []

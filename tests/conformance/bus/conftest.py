"""One suite for both buses. Tests that need a raw NATS client or a frozen server run only on NATS."""

import itertools
from collections.abc import AsyncIterator

import nats
import pytest
from nats.aio.client import Client

from holdfast.shared.runtime import Bus, MemoryServer
from tests.conformance.bus.bench import InMemoryServer, Server, bus_to
from tests.conftest import NatsServer

_NATS = pytest.param("nats", marks=pytest.mark.system)
_hosts = itertools.count(1)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run each test on NATS, and also on the in-memory bus unless it needs a feature of NATS."""
    needs_nats = {"raw_client", "monkeypatch", "own_nats_server"} & set(metafunc.fixturenames)
    if "server" in metafunc.fixturenames:
        metafunc.parametrize("server", [_NATS] if needs_nats else [_NATS, "memory"], indirect=True)
    if "own_server" in metafunc.fixturenames:
        metafunc.parametrize("own_server", [_NATS, "memory"], indirect=True)


@pytest.fixture
def host() -> str:
    """A separate host for each test, so that all tests can share one server."""
    return f"host{next(_hosts)}"


@pytest.fixture
def server(request: pytest.FixtureRequest) -> Server:
    if request.param == "memory":
        return InMemoryServer(MemoryServer())
    nats_instance: NatsServer = request.getfixturevalue("nats_server")
    return nats_instance


@pytest.fixture
def own_server(request: pytest.FixtureRequest) -> Server:
    """A server for one test, which may kill and wipe it."""
    if request.param == "memory":
        return InMemoryServer(MemoryServer())
    nats_instance: NatsServer = request.getfixturevalue("own_nats_server")
    return nats_instance


@pytest.fixture
async def bus(server: Server) -> AsyncIterator[Bus]:
    async with bus_to(server) as connected:
        yield connected


@pytest.fixture
async def raw_client(nats_server: NatsServer) -> AsyncIterator[Client]:
    """A plain NATS client, such as the `nats` CLI."""
    client = await nats.connect(nats_server.url)
    yield client
    await client.close()

"""What a service tells systemd, as its unit has it told (Type=notify)."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.conftest import NatsServer
from tests.integration.one_service import PATIENCE_S, Start, starter

ABSENT = "nats://127.0.0.1:9"


class Manager:
    """The end of NOTIFY_SOCKET that is systemd's."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(address.replace("@", "\0"))
        self._socket.setblocking(False)

    async def hears(self, assignment: str) -> dict[str, str]:
        """Wait for a message with this assignment, and return the whole."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                told = (await asyncio.get_running_loop().sock_recv(self._socket, 4096)).decode().splitlines()
                if assignment in told:
                    return dict(line.split("=", 1) for line in told)

    def close(self) -> None:
        self._socket.close()


@pytest.fixture(params=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Manager]:
    address = str(tmp_path / "notify") if request.param == "path" else f"@{tmp_path.name}-{tmp_path.parent.name}"
    listening = Manager(address)
    yield listening
    listening.close()


@pytest.fixture
async def start(nats_server: NatsServer, request: pytest.FixtureRequest) -> AsyncIterator[Start]:
    async with starter(nats_server.url, request.node.name) as start_one:
        yield start_one


async def test_a_service_says_when_it_is_ready_that_it_lives_and_when_it_stops(start: Start, manager: Manager) -> None:
    service = await start(NOTIFY_SOCKET=manager.address)
    assert (await manager.hears("READY=1"))["STATUS"] == "ready"
    await manager.hears("WATCHDOG=1")
    service.process.terminate()
    await manager.hears("STOPPING=1")
    assert await service.ended() == 0


async def test_a_service_that_waits_or_cannot_go_on_says_why(start: Start, manager: Manager) -> None:
    waiting = await start(NOTIFY_SOCKET=manager.address, HOLDFAST_NATS_URL=ABSENT)
    told = await manager.hears("WATCHDOG=1")
    assert "READY" not in told
    assert "not connected to NATS" in told["STATUS"]
    waiting.process.kill()
    await start(NOTIFY_SOCKET=manager.address, WRONG="fatal")
    await manager.hears("STATUS=the ledger is torn")

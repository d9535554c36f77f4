"""The notifications that a service sends to systemd (Type=notify)."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.conftest import NatsServer
from tests.integration.service_process import TIMEOUT_S, StartService, service_starter

UNREACHABLE_URL = "nats://127.0.0.1:9"


class FakeSystemd:
    """systemd's end of NOTIFY_SOCKET."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(address.replace("@", "\0"))
        self._socket.setblocking(False)

    async def wait_for(self, assignment: str) -> dict[str, str]:
        """Wait for a message that contains this assignment, and return all of its assignments."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                lines = (await asyncio.get_running_loop().sock_recv(self._socket, 4096)).decode().splitlines()
                if assignment in lines:
                    return dict(line.split("=", 1) for line in lines)

    def close(self) -> None:
        self._socket.close()


@pytest.fixture(params=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[FakeSystemd]:
    address = str(tmp_path / "notify") if request.param == "path" else f"@{tmp_path.name}-{tmp_path.parent.name}"
    fake = FakeSystemd(address)
    yield fake
    fake.close()


@pytest.fixture
async def start(nats_server: NatsServer, request: pytest.FixtureRequest) -> AsyncIterator[StartService]:
    async with service_starter(nats_server.url, request.node.name) as start_one:
        yield start_one


async def test_service_notifies_ready_watchdog_and_stopping(start: StartService, manager: FakeSystemd) -> None:
    service = await start(NOTIFY_SOCKET=manager.address)
    assert (await manager.wait_for("READY=1"))["STATUS"] == "ready"
    await manager.wait_for("WATCHDOG=1")
    service.process.terminate()
    await manager.wait_for("STOPPING=1")
    assert await service.wait_exited() == 0


async def test_waiting_or_failing_service_reports_the_reason_in_status(
    start: StartService, manager: FakeSystemd
) -> None:
    waiting = await start(NOTIFY_SOCKET=manager.address, HOLDFAST_NATS_URL=UNREACHABLE_URL)
    fields = await manager.wait_for("WATCHDOG=1")
    assert "READY" not in fields
    assert "not connected to NATS" in fields["STATUS"]
    waiting.process.kill()
    await start(NOTIFY_SOCKET=manager.address, WRONG="fatal")
    await manager.wait_for("STATUS=the ledger is torn")

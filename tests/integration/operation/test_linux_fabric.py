"""The fabric in mode observe, on the real machine that runs these tests."""

import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from holdfast.services.fabric.ledger.storage import EXIT_IN_USE
from holdfast.services.fabric.linux.linux_hardware import find_startup_obstacle
from holdfast.shared.protocol.fabric import Mode
from tests.conftest import NatsServer
from tests.integration.service_process import ServiceProcess, service_starter

FABRIC = ("-m", "services.fabric")
StartFabric = Callable[..., Awaitable[ServiceProcess]]


@pytest.fixture(autouse=True)
def _require_pci():
    if why := find_startup_obstacle(Mode.OBSERVE):
        pytest.skip(f"not applicable: {why}")


@pytest.fixture
async def start(nats_server: NatsServer, request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[StartFabric]:
    """Return a function that starts a fabric with a ledger of its own."""
    async with service_starter(nats_server.url, request.node.name) as start_one:

        async def start_fabric(name: str, wrapper: tuple[str, ...] = ()) -> ServiceProcess:
            settings = {"HARDWARE": "linux", "RUN_DIR": str(tmp_path / "run"), "LEDGER": str(tmp_path / name)}
            environment = {f"HOLDFAST_{key}": value for key, value in settings.items()}
            return await start_one(name, python_args=FABRIC, wrapper=wrapper, **environment)

        yield start_fabric


async def test_observe_mode_opens_no_sysfs_file_for_writing(start: StartFabric, tmp_path: Path) -> None:
    strace, trace = shutil.which("strace"), tmp_path / "trace"
    if strace is None:
        pytest.skip("needs strace")
    fabric = await start("fabric-1", (strace, "-D", "-f", "-o", str(trace), "-e", "trace=open,openat,openat2"))
    await fabric.wait_for_log("ready")
    fabric.process.terminate()
    assert await fabric.wait_exited() == 0
    opened = [line for line in trace.read_text().splitlines() if '"/sys/' in line]
    assert any("/config" in line for line in opened)
    assert [line for line in opened if "O_RDONLY" not in line] == []


async def test_second_fabric_for_the_host_exits_with_reason(start: StartFabric) -> None:
    first = await start("fabric-1")
    await first.wait_for_log("ready")
    second = await start("fabric-2")
    assert await second.wait_exited() == EXIT_IN_USE
    assert "another fabric service is running" in str(second.lines)

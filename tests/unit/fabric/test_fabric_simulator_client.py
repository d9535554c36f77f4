import asyncio
from pathlib import Path
from unittest import mock

import msgpack
import pytest
import uvloop

from holdfast.services.fabric.hardware.interface import ConfigSpan, EdrNotified, HardwareAvailable
from holdfast.services.fabric.hardware.simulator_client import SimulatorClient, SimulatorRequestError
from holdfast.shared.pcie import Address
from holdfast.shared.runtime import timeouts

VENDOR = ConfigSpan(Address.parse("00:01.0"), 0, 2)
ALL_ONES = (b"\xff\xff",)


async def read_from_hung_simulator(path: str) -> list[tuple[bytes, ...] | BaseException]:
    async def never_reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    machine = await asyncio.start_unix_server(never_reply, path)
    connected = asyncio.Event()
    hardware = SimulatorClient(path)
    running = asyncio.create_task(hardware.run(lambda _: connected.set()))
    await connected.wait()
    results: list[tuple[bytes, ...] | BaseException] = [await hardware.read(VENDOR)]
    later = []
    for _ in range(5):  # while the connection is being dropped
        later.append(asyncio.create_task(hardware.read(VENDOR)))
        await asyncio.sleep(0)
    results += await asyncio.gather(*later, return_exceptions=True)
    running.cancel()
    machine.close()
    await asyncio.gather(running, return_exceptions=True)
    return results


def test_p9_hung_simulator_reads_all_ones_without_a_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On uvloop, as the service runs: there, writing to a connection that is closing is an error."""
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 0.05)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        results = runner.run(read_from_hung_simulator(str(tmp_path / "machine.sock")))
    assert results == [ALL_ONES] * 6


async def test_rejected_request_suggests_a_release_mismatch(tmp_path: Path) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while request := await reader.read(1 << 16):
            writer.write(msgpack.packb([msgpack.unpackb(request)[0], None, "not a request"]))
        writer.close()

    path = tmp_path / "machine.sock"
    async with await asyncio.start_unix_server(refuse, path):
        connected = asyncio.Event()
        hardware = SimulatorClient(str(path))
        running = asyncio.create_task(hardware.run(lambda _: connected.set()))
        await connected.wait()
        with pytest.raises(SimulatorRequestError, match=r"not a request\. .* from the same release"):
            await hardware.read(VENDOR)
        running.cancel()
        await asyncio.wait((running,))


async def test_a_connection_is_reported_before_its_first_message(monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect_and_receive(make_socket, _):
        socket = make_socket()
        socket.connection_made(mock.Mock())
        socket.data_received(msgpack.packb(["edr", "0000:00:01.0"]))  # uvloop may do so before the caller runs again
        return None, socket

    monkeypatch.setattr(asyncio.get_running_loop(), "create_unix_connection", connect_and_receive)
    events = asyncio.Queue()
    running = asyncio.create_task(SimulatorClient("unused").run(events.put_nowait))

    assert [type(await events.get()) for _ in range(2)] == [HardwareAvailable, EdrNotified]
    running.cancel()
    await asyncio.wait((running,))

"""The simulator's interfaces: its socket and its NATS endpoints."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, cast

import msgpack
import pytest

from holdfast.services.machine.endpoints import MachineEndpoints
from holdfast.services.machine.machine import Machine
from holdfast.services.machine.server import MachineServer
from holdfast.services.machine.topology.specs import InvalidHardwareError
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Message, Reason, Refused, decode, encode, subjects
from holdfast.shared.protocol.requests import (
    ChannelState,
    DriverCall,
    DriverResult,
    DriverStep,
    Inject,
    Injected,
    Injection,
    InjectRequest,
    Vote,
)
from holdfast.shared.runtime.bus import Bus, Requester
from holdfast.shared.runtime.ports._driver_calls import MAX_LEASES_PER_FUNCTION
from tests.unit.machine.machine_bench import CARD, DISK, PORT, MachineBench


class SocketClient:
    """A minimal client of the simulator's socket."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._unpacker = msgpack.Unpacker()
        self.writer = writer

    async def receive(self) -> Any:
        while True:
            for message in self._unpacker:
                return message
            chunk = await self._reader.read(65536)
            assert chunk, "the machine hung up"
            self._unpacker.feed(chunk)

    async def call(self, *request: Any) -> Any:
        self.writer.write(msgpack.packb(list(request)))
        return await self.receive()


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[tuple[Machine, SocketClient]]:
    machine = MachineBench(dpc=False).machine
    path = tmp_path / "run" / "machine.sock"
    server = MachineServer(machine, path)
    await server.start()
    client = SocketClient(*await asyncio.open_unix_connection(path))
    yield machine, client
    client.writer.close()
    await server.close()
    assert not path.exists()


async def test_requests_are_answered_in_order(served: tuple[Machine, SocketClient]) -> None:
    _, client = served
    for number, offset in enumerate((0, 2)):
        client.writer.write(msgpack.packb([number, "read", [str(DISK), offset, 2]]))
    assert await client.receive() == [0, [b"\x4d\x14"]]
    assert await client.receive() == [1, [b"\x08\xa8"]]
    assert (await client.call(2, "enumerate"))[1][0] == str(PORT)
    assert await client.call(3, "write", [str(DISK), 4, b"\x00\x00"]) == [3, True]
    assert await client.call(4, "read", [str(DISK), 4, 2], [str(DISK), 0, 2]) == [4, [b"\x00\x00", b"\x4d\x14"]]
    assert len((await client.call(5, "read", ["0000:77:00.0", 0, 4096]))[1][0]) == 4096


@pytest.mark.parametrize(
    "request_",
    [
        ["enumerate"],
        [1, "read", ["nowhere", 0, 4]],
        [1, "read", [str(DISK), 4095, 4]],
        [1, "read", 7],
        [1, "erase"],
        7,
        [1, "write", [str(DISK), 4]],
    ],
)
async def test_bad_request_gets_an_error_and_the_connection_stays_open(
    served: tuple[Machine, SocketClient], request_: Any
) -> None:
    _, client = served
    client.writer.write(msgpack.packb(request_))
    _, value, text = await client.receive()
    assert value is None
    assert text
    assert (await client.call(9, "enumerate"))[0] == 9


async def test_interrupts_are_pushed(served: tuple[Machine, SocketClient]) -> None:
    machine, client = served
    machine.inject(Inject(what=Injection.REMOVE, target=PORT))
    assert await client.receive() == ["irq", str(PORT), 0]


async def test_a_second_machine_does_not_take_the_socket(served: tuple[Machine, SocketClient], tmp_path: Path) -> None:
    machine, _ = served
    with pytest.raises(InvalidHardwareError, match="another simulator"):
        await MachineServer(machine, tmp_path / "run" / "machine.sock").start()


async def test_stale_socket_file_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "machine.sock"
    dead = await asyncio.start_unix_server(lambda _reader, writer: writer.close(), path)
    dead.close()
    await dead.wait_closed()
    server = MachineServer(MachineBench().machine, path)
    await server.start()
    await server.close()


class FakeRequest:
    """A bus request whose reply can be awaited."""

    def __init__(self, subject: str, message: Message) -> None:
        self.subject = subject
        self.message = message
        self.is_expired = False
        self.trace_id = "1" * 32
        self.requester: Requester | None = None
        self.reply: asyncio.Future[Message] = asyncio.get_running_loop().create_future()

    async def respond(self, reply: Message) -> None:
        self.reply.set_result(reply)


class FakeBus:
    def __init__(self) -> None:
        self.endpoints: Mapping[str, tuple[type[Message], Any]] = {}

    async def serve(self, _name: str, endpoints: Mapping[str, tuple[type[Message], Any]]) -> None:
        self.endpoints = endpoints

    def ask(self, endpoint: str, subject: str, message: Message) -> asyncio.Future[Message]:
        request = FakeRequest(subject, message)
        self.endpoints[endpoint][1](request)
        return request.reply


@pytest.fixture
async def bus() -> AsyncIterator[FakeBus]:
    fake = FakeBus()
    lab = MachineEndpoints(MachineBench(dpc=False).machine, "lab")
    await lab.serve(cast("Bus", fake))
    yield fake
    await lab.close()


def call_driver(
    bus: FakeBus, function: Address, step: DriverStep, *, subject_function: Address | None = None, **fields: Any
) -> asyncio.Future[Message]:
    message = DriverCall(function=function, step=step, channel=fields.pop("channel", ChannelState.FROZEN), **fields)
    return bus.ask(subjects.driver("lab", "*"), subjects.driver("lab", subject_function or function), message)


def inject(bus: FakeBus, injection: Inject) -> asyncio.Future[Message]:
    message = decode(encode(injection), InjectRequest)
    return bus.ask(subjects.inject("lab"), subjects.inject("lab"), message)


async def test_drivers_vote_as_the_topology_file_specifies(bus: FakeBus) -> None:
    answer = await call_driver(bus, DISK, DriverStep.ERROR_DETECTED)
    assert answer == DriverResult(vote=Vote.NEED_RESET, driver="nvme", has_callbacks=True)
    assert await call_driver(bus, CARD, DriverStep.ERROR_DETECTED) == DriverResult(vote=Vote.NONE)
    await call_driver(bus, DISK, DriverStep.UNBIND)
    assert await call_driver(bus, DISK, DriverStep.RESUME) == DriverResult(vote=Vote.NONE)
    assert await call_driver(bus, DISK, DriverStep.BIND) == DriverResult(
        vote=Vote.NONE, driver="nvme", has_callbacks=True
    )


async def test_driver_without_callbacks_and_hung_driver_block_nothing(bus: FakeBus) -> None:
    await inject(bus, Inject(what=Injection.DRIVER, target=DISK, driver={"callbacks": False}))
    answer = await call_driver(bus, DISK, DriverStep.SLOT_RESET)
    assert answer == DriverResult(vote=Vote.NO_HANDLER, driver="nvme", has_callbacks=False)
    await inject(bus, Inject(what=Injection.DRIVER, target=DISK, driver={"never": ["resume"]}))
    hanging = call_driver(bus, DISK, DriverStep.RESUME)
    assert await call_driver(bus, CARD, DriverStep.RESUME) == DriverResult(vote=Vote.NONE)
    assert not hanging.done()


@pytest.mark.parametrize("slowness", [{"never": ["resume"]}, {"delay_s": 1000.0}])
async def test_replacement_of_a_hung_driver_answers_the_pending_call(bus: FakeBus, slowness: dict[str, Any]) -> None:
    await inject(bus, Inject(what=Injection.DRIVER, target=DISK, driver=slowness))
    hanging = call_driver(bus, DISK, DriverStep.RESUME)
    await call_driver(bus, CARD, DriverStep.RESUME)
    assert not hanging.done()
    quick = {"name": "nvme2", "never": False, "delay_s": 0.0}
    await inject(bus, Inject(what=Injection.DRIVER, target=DISK, driver=quick))
    assert await hanging == DriverResult(vote=Vote.NONE, driver="nvme2", has_callbacks=True)


async def test_p9_repeated_call_gets_the_same_answer(bus: FakeBus) -> None:
    await inject(bus, Inject(what=Injection.DRIVER, target=DISK, driver={"delay_s": 0.05}))
    calls = [call_driver(bus, DISK, DriverStep.ERROR_DETECTED, lease="r-1", token=1) for _ in range(2)]
    first, again = await asyncio.gather(*calls)
    await inject(bus, Inject(what=Injection.DRIVER, target=DISK, driver={"error_detected": "disconnect"}))
    await call_driver(bus, DISK, DriverStep.SLOT_RESET, lease="r-1", token=1)
    late = await call_driver(bus, DISK, DriverStep.ERROR_DETECTED, lease="r-1", token=2)
    assert first is again is late


@pytest.mark.parametrize("other", [{"lease": "r-2"}, {"lease": "r-1", "channel": ChannelState.PERM_FAILURE}])
async def test_call_with_another_lease_or_channel_is_a_new_call(bus: FakeBus, other: dict[str, Any]) -> None:
    first = await call_driver(bus, DISK, DriverStep.ERROR_DETECTED, lease="r-1")
    assert await call_driver(bus, DISK, DriverStep.ERROR_DETECTED, **other) is not first


async def test_nonce_distinguishes_calls_without_a_lease(bus: FakeBus) -> None:
    first, again = [await call_driver(bus, DISK, DriverStep.BIND, nonce="a") for _ in range(2)]
    assert first is again
    assert await call_driver(bus, DISK, DriverStep.BIND, nonce="b") is not first


async def test_p7_a_deposed_holder_calls_no_driver(bus: FakeBus) -> None:
    await call_driver(bus, DISK, DriverStep.SLOT_RESET, lease="r-1", token=2)
    for step in (DriverStep.SLOT_RESET, DriverStep.UNBIND):
        refused = await call_driver(bus, DISK, step, lease="r-1", token=1)
        assert isinstance(refused, Refused)
        assert refused.reason is Reason.FENCED
    answer = await call_driver(bus, DISK, DriverStep.RESUME, lease="r-1", token=2)
    assert isinstance(answer, DriverResult)
    assert answer.driver == "nvme"


async def test_number_of_remembered_leases_is_bounded(bus: FakeBus) -> None:
    first = await call_driver(bus, DISK, DriverStep.RESUME, lease="r-0")
    for number in range(1, MAX_LEASES_PER_FUNCTION + 1):
        await call_driver(bus, DISK, DriverStep.RESUME, lease=f"r-{number}")
    assert await call_driver(bus, DISK, DriverStep.RESUME, lease="r-0") is not first


async def test_a_call_on_another_functions_subject_is_refused(bus: FakeBus) -> None:
    refused = await call_driver(bus, DISK, DriverStep.RESUME, subject_function=CARD)
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.MALFORMED


async def test_injections_are_answered(bus: FakeBus) -> None:
    done = await inject(bus, Inject(what=Injection.REMOVE, target=PORT))
    assert done == Injected(what=Injection.REMOVE, target=PORT, trace_id="1" * 32, at=done.at, needs_recovery=True)
    refused = await inject(bus, Inject(what=Injection.REMOVE, target=Address.parse("77:00.0")))
    assert isinstance(refused, Refused)
    assert "no function 0000:77:00.0" in refused.message

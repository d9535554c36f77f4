"""Connecting to a real nats-server."""

import asyncio
import contextlib

import nats
import pytest

from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.events import Interrupt, LinkUp, SlotNotReady
from holdfast.shared.runtime import BusUnreachable, Settings, connect
from holdfast.shared.runtime.bus._nats_client import PatchedNatsClient
from holdfast.shared.runtime.service import EventPublisher
from tests.conformance.bus.bench import PORT, TIMEOUT_S, bus_to, eventually, stalling_proxy, until
from tests.conftest import NatsServer


async def assert_connect_fails(settings: Settings, why: str, *, creates: bool = True) -> None:
    """Connect with growing timeouts until the error contains `why`."""
    message = ""
    for timeout_s in (1.0, 5.0, TIMEOUT_S):
        with pytest.raises(BusUnreachable) as caught:
            await connect(settings, "test", timeout_s=timeout_s, create_streams=creates)
        message = str(caught.value)
        if why in message:
            return
    pytest.fail(message)


async def test_unreachable_server_is_named_with_advice_and_without_secrets() -> None:
    settings = Settings(nats_url="nats://user:secret@127.0.0.1:9", instance="console-1")
    with pytest.raises(BusUnreachable) as caught:
        await connect(settings, "console", timeout_s=0.5)
    message = str(caught.value)
    assert "127.0.0.1:9" in message
    assert "HOLDFAST_NATS_URL" in message
    assert "secret" not in message


async def test_cancellation_swallowed_by_the_client_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ignore_first_cancel(*_: object, **__: object) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    monkeypatch.setattr(PatchedNatsClient, "connect", ignore_first_cancel)
    with pytest.raises(BusUnreachable):
        await asyncio.wait_for(connect(Settings(instance="console-1"), "console", timeout_s=0.1), TIMEOUT_S)


async def test_all_services_may_create_the_streams_at_the_same_time(own_nats_server: NatsServer) -> None:
    settings = [Settings(nats_url=own_nats_server.url, instance=f"s-{number}") for number in range(6)]
    buses = await asyncio.gather(*(connect(one_settings, "test", timeout_s=TIMEOUT_S) for one_settings in settings))
    for bus in buses:
        assert await bus.get("owner.lab.aer") is None
        await bus.close()


async def test_stream_with_a_custom_configuration_is_left_alone(own_nats_server: NatsServer) -> None:
    """An event that the stream does not accept must not block later ones."""
    client = await nats.connect(own_nats_server.url)
    own_subjects = ["pcie.*.*.link.>"]
    await client.jetstream().add_stream(name="PCIE_FACTS", subjects=own_subjects, allow_direct=True)
    async with bus_to(own_nats_server) as bus:
        publisher = EventPublisher(bus, "aer", "lab")
        publisher.publish(SlotNotReady(why="no link"), PORT)
        publisher.publish(LinkUp(why="a card was seated"), PORT)
        await until(lambda: bus.statistics().events_pending == 0)
    info = await client.jetstream().stream_info("PCIE_FACTS")
    assert (info.config.subjects, info.state.messages) == (own_subjects, 1)
    await client.close()


async def test_replicas_on_a_single_server_are_refused_with_advice(
    own_nats_server: NatsServer,
) -> None:
    settings = Settings(nats_url=own_nats_server.url, instance="s-1", replicas=3)
    await assert_connect_fails(settings, "HOLDFAST_REPLICAS=1")


async def test_cli_creates_no_streams_and_reports_them_missing(own_nats_server: NatsServer) -> None:
    settings = Settings(nats_url=own_nats_server.url, instance="console-1")
    await assert_connect_fails(settings, "no Holdfast service has connected", creates=False)
    client = await nats.connect(own_nats_server.url)
    assert not await client.jetstream().streams_info()
    await client.close()


async def test_service_connects_once_its_server_starts(own_nats_server: NatsServer) -> None:
    own_nats_server.stop()
    settings = Settings(nats_url=own_nats_server.url, instance="early")
    connecting = asyncio.create_task(connect(settings, "test"))
    await asyncio.sleep(0.3)
    assert not connecting.done()
    own_nats_server.start()
    bus = await asyncio.wait_for(connecting, TIMEOUT_S)
    await bus.close()


async def test_stalled_connection_is_replaced(nats_server: NatsServer, host: str) -> None:
    """Unmodified nats-py waits forever for the old socket to drain.

    Messages that were still unsent must never be delivered later.
    """
    flood = Refused(reason=Reason.POLICY, message="x" * 40_000)
    received: list[Interrupt] = []
    async with bus_to(nats_server) as other, stalling_proxy(nats_server.port) as (port, stall):
        await other.subscribe(f"pcie.{host}.x.irq.*", Interrupt, received.append)
        settings = Settings(nats_url=f"nats://127.0.0.1:{port}", instance="stuck")
        bus = await connect(settings, "test", timeout_s=TIMEOUT_S)
        stall()
        with contextlib.suppress(BusUnreachable):
            while True:
                await bus.publish(f"pcie.{host}.x.irq.flood", flood)
                await asyncio.sleep(0)  # let it go down to the socket
        await until(lambda: bus.statistics().reconnects >= 1)
        await eventually(lambda: bus.publish(f"pcie.{host}.x.irq.after", Interrupt(port=PORT)))
        await until(lambda: bool(received))
        assert other.statistics().malformed == 0, "nothing of the flood arrived, which is no interrupt"
        await bus.close()


async def test_a_write_to_a_socket_that_has_just_closed_does_not_crash_the_sender(nats_server, monkeypatch):
    """The first write ends nats-py's flusher task, so the second is made by the sender itself."""
    writes = []

    def closed(_data):
        writes.append(_data)
        raise RuntimeError("the handler is closed")  # as uvloop does

    bus = await connect(Settings(nats_url=nats_server.url, instance="console-1"), "console", timeout_s=TIMEOUT_S)
    try:
        with monkeypatch.context() as patched:
            patched.setattr(bus._client._transport, "writelines", closed)
            await bus._client.publish("test", b"1")
            await asyncio.wait({bus._client._flusher_task}, timeout=TIMEOUT_S)
            await bus._client.publish("test", b"2")
        assert len(writes) >= 2
    finally:
        await bus.close()

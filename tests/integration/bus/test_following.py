"""A follower of several subjects gets every event, although it asks for each subject at another moment."""

import asyncio
import contextlib

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.runtime import Settings, connect, wall_clock
from holdfast.shared.runtime.bus._nats_fetch import BatchFetcher

PORTS = [Address.parse("00:01.0"), Address.parse("00:02.0")]


async def test_an_event_that_is_stored_between_two_requests_is_not_skipped(own_nats_server, monkeypatch):
    bus = await connect(Settings(nats_url=own_nats_server.url, instance="test"), "test")
    request, turn, published = BatchFetcher._request, asyncio.Lock(), []

    async def publish_to_each_port():
        for port in PORTS:
            published.append(len(published))
            bus.publish_event(Event(EventType.LINK_DOWN, "lab", port, "hotplug", published[-1], wall_clock()))
        while bus.statistics().events_pending:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def request_and_publish(fetcher, query):
        async with turn:
            messages = await request(fetcher, query)
            if "batch" in query and len(published) < 10:
                await publish_to_each_port()
            return messages

    async with contextlib.aclosing(
        bus.read_events(tuple(f"pcie.lab.{port.token}.>" for port in PORTS), follow=True)
    ) as events:
        try:
            await publish_to_each_port()
            monkeypatch.setattr(BatchFetcher, "_request", request_and_publish)
            assert [(await anext(events)).seq for _ in range(6)] == list(range(6))
        finally:
            await bus.close()

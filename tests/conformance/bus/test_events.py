"""The event stream, on NATS and in memory: in order and exactly once, through crashes and data loss."""

import asyncio
from datetime import timedelta

import nats
import pytest
from nats.aio.client import Client
from nats.aio.msg import Msg

from holdfast.shared.protocol import subjects, to_builtins
from holdfast.shared.protocol.events import (
    DeviceRemoved,
    Event,
    EventType,
    LeaseClosed,
    LeaseExecuted,
    LinkDown,
    LinkUp,
)
from holdfast.shared.runtime import Bus, BusError, Settings, wall_clock
from holdfast.shared.runtime.bus._nats_streams import StreamManager
from holdfast.shared.runtime.service import EventPublisher
from tests.conformance.bus.bench import (
    PORT,
    TIMEOUT_S,
    Server,
    bus_to,
    collect_numbers,
    eventually,
    owner,
    round_trip,
    until,
)
from tests.conftest import NatsServer
from tests.soak.stored_history import store

HOUR_S = 3600
UP = LinkUp(why="a card was seated")


async def expect_stored(bus: Bus, count: int, *filters: str) -> list[Event]:
    await until(lambda: bus.statistics().events_pending == 0)
    events = [event async for event in bus.read_events(filters)]
    assert len(events) == count
    return events


async def test_events_are_stored_and_filtered_by_subject(bus: Bus, host: str) -> None:
    publisher = EventPublisher(bus, "hotplug", host)
    publisher.publish(LinkDown(slot=1, presence="absent"), PORT, lease="l1")
    publisher.publish(DeviceRemoved(function=PORT, generation=1, why="gone"), PORT)
    publisher.publish(UP, PORT)
    assert len(await expect_stored(bus, 3, f"pcie.{host}.>")) == 3
    (removed,) = await expect_stored(bus, 1, f"pcie.{host}.*.device.>")
    assert removed.what is EventType.DEVICE_REMOVED
    both = await expect_stored(bus, 2, f"pcie.{host}.*.link.up", f"pcie.{host}.{PORT.token}.link.down")
    assert [event.what for event in both] == [EventType.LINK_DOWN, EventType.LINK_UP]


async def test_p10_events_stay_ordered_and_unique_across_a_server_crash(own_server: Server) -> None:
    count = 600
    async with bus_to(own_server) as bus:
        publisher = EventPublisher(bus, "fabric", "lab")
        for number in range(count // 3):
            publisher.publish(LeaseExecuted(sequence=number, operations=()), PORT)
        await until(lambda: bus.statistics().events_pending < count // 4)  # some are stored, some in flight
        own_server.kill()
        for number in range(count // 3, 2 * count // 3):
            publisher.publish(LeaseExecuted(sequence=number, operations=()), PORT)
        own_server.start()
        for number in range(2 * count // 3, count):
            publisher.publish(LeaseExecuted(sequence=number, operations=()), PORT)
        events = await expect_stored(bus, count)
        assert [event.data["n"] for event in events] == list(range(count))


async def test_events_of_a_restarted_publisher_are_not_deduplicated(server: Server, host: str) -> None:
    """In a container a restarted service has the same process ID, and so the same name and sequence numbers."""
    for _ in range(2):
        async with bus_to(server, "aer-1") as bus:
            EventPublisher(bus, "aer", host).publish(UP, PORT)
    async with bus_to(server) as bus:
        assert len(await expect_stored(bus, 2, f"pcie.{host}.>")) == 2


async def test_closing_the_bus_flushes_pending_events(server: Server, host: str) -> None:
    async with bus_to(server) as bus:
        publisher = EventPublisher(bus, "aer", host)
        for _ in range(50):
            publisher.publish(UP, PORT)
    async with bus_to(server) as bus:
        await expect_stored(bus, 50, f"pcie.{host}.>")


async def test_oversized_event_does_not_block_later_ones(bus: Bus, host: str) -> None:
    publisher = EventPublisher(bus, "aer", host)
    publisher.publish(LinkUp(why="x" * 2_000_000), PORT)
    publisher.publish(UP, PORT)
    large, after = await expect_stored(bus, 2, f"pcie.{host}.>")
    assert large.data["left_out_bytes"] > 2_000_000
    assert after.what is EventType.LINK_UP


async def test_follower_receives_all_events_across_a_server_crash(
    own_server: Server,
) -> None:
    """A JetStream consumer would receive nothing for 18 s."""
    async with bus_to(own_server) as bus:
        publisher = EventPublisher(bus, "aer", "lab")
        received: list[int] = []

        publisher.publish(LeaseExecuted(sequence=1, operations=()), PORT)
        follower = asyncio.create_task(collect_numbers(bus.read_events(follow=True), received))
        await until(lambda: received == [1])
        own_server.kill()
        publisher.publish(LeaseExecuted(sequence=2, operations=()), PORT)
        own_server.start()
        await until(lambda: received == [1, 2])
        follower.cancel()


async def test_follower_can_start_with_new_events_only(bus: Bus, host: str) -> None:
    publisher = EventPublisher(bus, "aer", host)
    publisher.publish(LeaseExecuted(sequence=1, operations=()), PORT)
    await expect_stored(bus, 1, f"pcie.{host}.>")
    follower = bus.read_events((f"pcie.{host}.>",), since_sequence=0, follow=True)
    first = asyncio.ensure_future(anext(follower))
    async with asyncio.timeout(TIMEOUT_S):
        while not first.done():  # there is no signal that it has started to follow
            publisher.publish(LeaseExecuted(sequence=2, operations=()), PORT)
            await asyncio.wait({first}, timeout=0.2)
    assert first.result().data["n"] == 2
    await follower.aclose()  # type: ignore[attr-defined]  # an async generator behind the interface


async def test_streams_are_recreated_on_a_wiped_server(own_server: Server) -> None:
    """NATS may lose its data."""
    async with bus_to(own_server) as bus:
        publisher = EventPublisher(bus, "aer", "lab")
        for number in range(3):
            publisher.publish(LeaseExecuted(sequence=number, operations=()), PORT)
        await expect_stored(bus, 3)
        received: list[int] = []

        follower = asyncio.create_task(collect_numbers(bus.read_events(follow=True), received))
        await until(lambda: received == [0, 1, 2])
        own_server.kill()
        own_server.wipe()
        own_server.start()
        publisher.publish(LeaseExecuted(sequence=9, operations=()), PORT)
        (event,) = await all_stored(bus)
        assert event.data["n"] == 9
        await until(lambda: received == [0, 1, 2, 9])
        await eventually(lambda: bus.put("device.lab.x", owner("a"), revision=0))
        follower.cancel()


async def all_stored(bus: Bus) -> list[Event]:
    await until(lambda: bus.statistics().events_pending == 0)
    return [event async for event in bus.read_events()]


async def test_malformed_event_is_skipped_and_counted(bus: Bus, raw_client: Client, host: str) -> None:
    await raw_client.jetstream().publish(f"pcie.{host}.x.link.up", b"forged")
    EventPublisher(bus, "aer", host).publish(UP, PORT)
    await expect_stored(bus, 1, f"pcie.{host}.>")
    assert bus.statistics().malformed == 1


async def test_events_can_be_watched_as_notifications(bus: Bus, host: str) -> None:
    received: list[Event] = []
    await bus.watch_events(f"pcie.{host}.*.lease.>", received.append)
    publisher = EventPublisher(bus, "fabric", host)
    event = publisher.publish(LeaseClosed(outcomes={}), PORT, lease="l1")
    publisher.publish(UP, PORT)
    await until(lambda: bool(received))
    assert received == [event]


async def newest(bus: Bus, *filters: str, before: int | None = None) -> list[int]:
    return [event.data["n"] async for _, event in bus.read_events_newest_first(filters, before_sequence=before)]


async def test_events_can_be_read_newest_first(own_server: Server) -> None:
    """The filter finds the events of one host, however many others there are."""
    async with bus_to(own_server) as bus:
        assert not await newest(bus)
        lab, other = EventPublisher(bus, "fabric", "lab"), EventPublisher(bus, "fabric", "other")
        for number in range(1500):
            (other if number % 100 else lab).publish(LeaseExecuted(sequence=number, operations=()), PORT)
        await until(lambda: bus.statistics().events_pending == 0)
        own = list(range(1400, -1, -100))
        assert await newest(bus, "pcie.lab.>") == own
        assert await newest(bus) == list(range(1499, -1, -1))
        ports = [f"pcie.lab.{port}.lease.>" for port in ("x", "y", PORT.token)]
        assert await newest(bus, *ports) == own
        assert await newest(bus, *ports, before=1002) == own[4:], "the first has number 1"
        assert not await newest(bus, "pcie.nobody.>")
        both = [event.data["n"] async for event in bus.read_events((*ports, f"pcie.other.{PORT.token}.lease.>"))]
        assert both == list(range(1500))


async def test_reading_newest_first_fetches_lazily(bus: Bus, server: Server, host: str) -> None:
    if not isinstance(server, NatsServer):
        return
    publisher = EventPublisher(bus, "fabric", host)
    for number in range(1000):
        publisher.publish(LeaseExecuted(sequence=number, operations=()), PORT)
    await until(lambda: bus.statistics().events_pending == 0)
    async with bus_to(server) as reader:
        last = reader.read_events_newest_first((f"pcie.{host}.>",))
        assert (await anext(last))[1].data["n"] == 999
        await last.aclose()  # type: ignore[attr-defined]  # an async generator behind the interface
        assert reader._client.stats["in_msgs"] < 300  # type: ignore[attr-defined]  # batches of 256


async def test_follower_fetches_a_burst_with_few_requests(bus: Bus, raw_client: Client, host: str) -> None:
    received: list[int] = []
    requests: list[str] = []

    async def on_request(message: Msg) -> None:
        requests.append(message.subject)

    follower = asyncio.create_task(collect_numbers(bus.read_events((f"pcie.{host}.>",), follow=True), received))
    publisher = EventPublisher(bus, "fabric", host)
    publisher.publish(LeaseExecuted(sequence=0, operations=()), PORT)
    await until(lambda: received == [0])
    await raw_client.subscribe("$JS.API.*.*.PCIE_FACTS", cb=on_request)
    await round_trip(raw_client)
    for number in range(1, 201):
        publisher.publish(LeaseExecuted(sequence=number, operations=()), PORT)
        await asyncio.sleep(0.001)
    await until(lambda: len(received) == 201)
    follower.cancel()
    assert 0 < len(requests) < 50, "two or three for each event were usual"


async def test_p10_refused_event_is_retried_without_duplicating_its_batch(
    own_nats_server: NatsServer,
) -> None:
    async with bus_to(own_nats_server) as bus, await nats.connect(own_nats_server.url) as client:
        jetstream, received = client.jetstream(), list[str]()
        usual = (await jetstream.stream_info(subjects.EVENT_STREAM_NAME)).config
        await jetstream.update_stream(usual.evolve(max_msg_size=1000))
        await bus.watch_events("pcie.lab.*.link.up", lambda event: received.append(event.data["why"][0]))
        publisher = EventPublisher(bus, "hotplug", "lab")
        for why in ("a", "b" * 2000, "c"):
            publisher.publish(LinkUp(why=why), PORT)
        await until(lambda: received.count("b") > 1)
        await jetstream.update_stream(usual)
        assert sorted(event.seq for event in await expect_stored(bus, 3)) == [1, 2, 3]
        assert [why for why in received if why != "b"] == ["a", "c"]


def make_event(data, number: int = 0, age: timedelta = timedelta()) -> Event:
    fields = {"host": "lab", "port": PORT, "service": "fabric", "seq": number}
    return Event(what=data.event_type, at=wall_clock() - age, data=to_builtins(data), **fields)


async def read_counted(bus: Bus, kind: str, count: int | None, **options) -> tuple[list[int], int, int]:
    """Return the numbers of the newest events of a kind, and the requests and the replies that this has taken."""
    before, numbers = dict(bus._client.stats), []
    async for _, event in bus.read_events_newest_first((f"pcie.lab.*.{kind}",), **options):
        numbers.append(event.seq)
        if len(numbers) == count:
            break
    return numbers, *(bus._client.stats[name] - before[name] for name in ("out_msgs", "in_msgs"))


async def test_backward_read_loads_no_flood_that_it_crosses_or_reaches(own_nats_server: NatsServer) -> None:
    async with bus_to(own_nats_server) as bus:
        executed = LeaseExecuted(sequence=0, operations=())
        await store(own_nats_server.url, (make_event(UP, number) for number in range(2000)))
        await store(own_nats_server.url, [make_event(executed)] * 3000)
        assert await read_counted(bus, "link.up", 1) == ([1999], 2, 2), "the server's index has the last one"
        assert await read_counted(bus, "link.down", None) == ([], 2, 2)
        await store(own_nats_server.url, [make_event(UP, 2000)])
        numbers, requests, replies = await read_counted(bus, "link.up", 3)
        assert numbers == [2000, 1999, 1998]
        assert (requests < 50, replies < 300) == (True, True), (requests, replies)
        numbers, _, replies = await read_counted(bus, "link.up", None)
        assert numbers == list(range(2000, -1, -1))
        assert replies < 3000


@pytest.mark.parametrize(
    ("published_s", "stored_s", "numbers"),
    [
        pytest.param(-HOUR_S, -HOUR_S, [2], id="old"),
        pytest.param(-HOUR_S, HOUR_S, [2, 1], id="stored late"),
        pytest.param(HOUR_S, -HOUR_S, [2, 1], id="the server's clock is behind"),
    ],
)
async def test_backward_read_ends_in_a_flood_that_is_old_by_both_clocks(
    own_nats_server: NatsServer,
    monkeypatch: pytest.MonkeyPatch,
    published_s: float,
    stored_s: float,
    numbers: list[int],
) -> None:
    """The times are those of the flood, from the bound. The events around it are newer than the bound."""
    monkeypatch.setattr("holdfast.shared.runtime.bus._nats_backwards._MIN_DISTANCE_FOR_TIME_CHECK", 256)
    async with bus_to(own_nats_server) as bus:
        flood = make_event(LeaseExecuted(sequence=0, operations=()), age=timedelta(seconds=stored_s - published_s))
        first, last = (make_event(UP, number, age=-timedelta(days=1)) for number in (1, 2))
        await store(own_nats_server.url, [first, *[flood] * 2000, last])
        bound = wall_clock() - timedelta(seconds=stored_s)
        assert (await read_counted(bus, "link.up", None, stored_after=bound))[0] == numbers


async def test_size_limit_above_that_of_the_server_names_its_setting(own_nats_server: NatsServer) -> None:
    settings = Settings(nats_url=own_nats_server.url, instance="test-1", facts_mb=999_999_999)
    async with await nats.connect(own_nats_server.url) as client:
        streams = StreamManager(client, client.jetstream(timeout=TIMEOUT_S), settings, create_streams=True)
        with pytest.raises(BusError, match="HOLDFAST_FACTS_MB must be from 8 to"):
            await streams._create_stream(subjects.EVENT_STREAM_NAME)

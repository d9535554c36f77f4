"""An owner without a standby renews by reading. Takeover and fencing must be as safe and as fast as with writes."""

import asyncio
from types import SimpleNamespace

import pytest

from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.records import OwnershipRecord
from holdfast.shared.runtime import NoReply, OwnerRenewal, Settings, WrongRevision
from holdfast.shared.runtime.bus import MemoryBus, MemoryServer, StoreRejected
from holdfast.shared.runtime.service import HostOwnership, ServiceProcess, serve_hosts

from .owner_bucket import KEY, OWNER_TIMEOUT_S, FakeBucket, record

pytestmark = pytest.mark.virtual_time

POLL_S = OWNER_TIMEOUT_S / 3
WRITE_INTERVAL_S = 30.0
JOURNAL = "journal.lab.port"


class Bucket(FakeBucket):
    def statistics(self):
        return SimpleNamespace(events_pending=0)


class Connection:
    """One instance's view of the bucket, which can fail alone."""

    def __init__(self, bucket):
        self.bucket, self.error_by_method = bucket, {}

    def __getattr__(self, method):
        if method in self.error_by_method:
            raise self.error_by_method[method]
        return getattr(self.bucket, method)


@pytest.fixture
async def run():
    """Start an instance, which acquires the host and then sends heartbeats."""
    tasks = []

    def start(bus, name, *, reads=True):
        async def own():
            await ownership.acquire()
            await ownership.send_heartbeats()

        ownership = HostOwnership(bus, KEY, name, OWNER_TIMEOUT_S, may_renew_by_reading=reads)
        tasks.append(asyncio.create_task(own()))
        return ownership

    yield start
    for task in tasks:
        task.cancel()


async def watch(seconds, *instances):
    """Assert that there are never two owners. Return the number of samples without one."""
    counts = []
    for _ in range(round(seconds * 10)):
        await asyncio.sleep(0.1)
        counts.append(sum(instance.is_held for instance in instances))
    assert max(counts) <= 1
    return counts.count(0)


async def count_writes(bucket, seconds):
    before = bucket.last_revision
    await asyncio.sleep(seconds)
    return bucket.last_revision - before


async def test_lone_owner_writes_twice_a_minute(run):
    bucket = Bucket()
    assert await watch(10 * WRITE_INTERVAL_S + 1, run(bucket, "a")) == 0
    assert bucket.last_revision == 11


@pytest.mark.parametrize("reads", [True, False])
@pytest.mark.parametrize("start_s", [0.5, 7.0, 29.9])
async def test_standby_never_replaces_a_live_owner(run, start_s, reads):
    bucket = Bucket()
    first = run(bucket, "a")
    await asyncio.sleep(start_s)
    assert await watch(3 * WRITE_INTERVAL_S, first, run(bucket, "b", reads=reads)) == 0
    assert first.is_held
    assert await count_writes(bucket, 10 * POLL_S) == 10


async def test_record_write_does_not_hide_a_new_standby(run):
    bucket = Bucket()
    first = run(bucket, "a")
    await asyncio.sleep(0.5)
    second = run(bucket, "b")
    await asyncio.sleep(0.1)
    await first.put_if_owner(JOURNAL, record("step"))
    assert await watch(WRITE_INTERVAL_S, first, second) == 0
    assert first.is_held


async def test_owner_that_cannot_write_stops_before_its_standby_starts(run):
    bucket = Bucket()
    first = run(connection := Connection(bucket), "a")
    await asyncio.sleep(0.5)
    connection.error_by_method["put"] = NoReply("lost")
    second = run(bucket, "b")
    await watch(2 * OWNER_TIMEOUT_S, first, second)
    assert second.is_held


async def test_successor_of_a_dead_owner_waits_one_timeout_and_fences_it(run):
    bucket = Bucket()
    first = run(connection := Connection(bucket), "a")
    await asyncio.sleep(0.5)
    first.mark_events_replayed(7)
    await asyncio.sleep(3 * POLL_S)
    bucket.writes_to_delay = 1
    with pytest.raises(NoReply):
        await first.put_if_owner(JOURNAL, record("late"))
    connection.error_by_method = dict.fromkeys(("get", "put"), NoReply("partitioned"))
    second = run(bucket, "b")
    await watch(OWNER_TIMEOUT_S + 0.1, first, second)
    assert second.is_held
    assert second.published_revision == 7
    bucket.deliver_delayed()
    assert JOURNAL not in bucket.entries
    assert await count_writes(bucket, 10 * POLL_S) == 0


async def test_next_heartbeat_fences_a_write_in_transit(run):
    bucket = Bucket()
    first = run(bucket, "a")
    await asyncio.sleep(0.5)
    bucket.writes_to_delay = 1
    with pytest.raises(NoReply):
        await first.put_if_owner(JOURNAL, record("late"))
    await asyncio.sleep(POLL_S)
    bucket.deliver_delayed()
    assert JOURNAL not in bucket.entries


async def test_next_heartbeat_stores_which_events_are_published(run):
    bucket = Bucket()
    first = run(bucket, "a")
    await asyncio.sleep(0.5)
    first.mark_events_replayed(0)
    revision = await first.put_if_owner(JOURNAL, record("step"))
    await asyncio.sleep(POLL_S)
    assert bucket.entries[KEY].note == str(revision)
    assert await count_writes(bucket, 10 * POLL_S) == 0


async def test_failed_heartbeat_is_not_replaced_by_reads(run):
    first = run(connection := Connection(Bucket()), "a")
    await asyncio.sleep(0.5)
    first.mark_events_replayed(7)
    connection.error_by_method["put"] = StoreRejected("disk full")
    await asyncio.sleep(OWNER_TIMEOUT_S)
    assert (first.is_held, first.store_error) == (False, "disk full")


@pytest.mark.parametrize("marked", [False, True])
async def test_owner_stops_when_another_has_claimed_its_record(run, marked):
    """A standby of release 0.3.0 claims without removing the mark first."""
    bucket = Bucket()
    first = run(bucket, "a")
    await asyncio.sleep(0.5)
    await bucket.put(KEY, OwnershipRecord("other:1", 9, renews_by_reading=marked), revision=first.revision)
    await asyncio.sleep(POLL_S)
    assert not first.is_held
    with pytest.raises(WrongRevision):
        await first.put_if_owner(JOURNAL, record("step"))


async def test_former_standby_writes_every_heartbeat(run):
    """Its predecessor may return as a standby of an earlier release."""
    bucket = Bucket()
    first = run(bucket, "a", reads=False)
    await asyncio.sleep(0.5)
    second = run(bucket, "b")
    await asyncio.sleep(OWNER_TIMEOUT_S)
    await first.release()
    await asyncio.sleep(POLL_S + 0.5)
    assert second.is_held
    assert await count_writes(bucket, 10 * POLL_S) == 10
    assert not bucket.entries[KEY].decode_as(OwnershipRecord).renews_by_reading


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"HARDWARE": "linux", "NATS_URL": "tls://127.0.0.1:4222"}, True),
        ({"HARDWARE": "linux", "NATS_URL": "tls://nats.example:4222"}, False),
        ({"HARDWARE": "linux", "OWNER_RENEWAL": "write"}, False),
        ({"HARDWARE": "linux", "REPLICAS": "3"}, False),
        ({}, False),
        ({"OWNER_RENEWAL": "read"}, True),
        ({"OWNER_RENEWAL": "read", "REPLICAS": "3"}, False),
    ],
)
async def test_setting(variables, expected):
    environment = {f"HOLDFAST_{name}": value for name, value in variables.items()}
    assert Settings.from_env("kernel", environment).renews_by_reading is expected


async def test_a_service_that_has_had_a_standby_still_writes_after_an_outage():
    """The outage ends the ownership. A mark on the next one would make a standby of release 0.3.0 take over."""
    server = MemoryServer()
    process = ServiceProcess("dpc", Settings(owner_renewal=OwnerRenewal.READ, owner_s=OWNER_TIMEOUT_S))
    key, bus = subjects.owner_key(process.settings.hosts[0], "dpc"), MemoryBus(server)
    service = asyncio.create_task(serve_hosts(process, MemoryBus(server), lambda context: context.stopping.wait()))
    await asyncio.sleep(1)
    assert b"renews_by_reading" in (await bus.get(key)).value
    standby = asyncio.create_task(HostOwnership(bus, key, "b", OWNER_TIMEOUT_S).acquire())
    await asyncio.sleep(OWNER_TIMEOUT_S)
    standby.cancel()
    first = process.health.hosts[process.settings.hosts[0]].ownership
    server.stop()
    await asyncio.sleep(3 * OWNER_TIMEOUT_S)
    server.start()
    await asyncio.sleep(3 * OWNER_TIMEOUT_S)
    second = process.health.hosts[process.settings.hosts[0]].ownership
    assert (second is not first, second.is_held) == (True, True)
    assert not (await bus.get(key)).decode_as(OwnershipRecord).renews_by_reading
    process.stopping.set()
    await service

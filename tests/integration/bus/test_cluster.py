"""Replicated NATS, several hosts and two coordinators, any of which may fail during a recovery."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio

from holdfast.services.fabric.ledger.entries import LEDGER_VERSION, LeaseGranted, LeaseTakenOverEntry
from holdfast.services.fabric.ledger.lines import decode_line
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import encode, subjects
from holdfast.shared.protocol.events import EventType, LinkUp
from holdfast.shared.protocol.fabric import Lease, Priority
from holdfast.shared.protocol.records import OwnershipRecord
from holdfast.shared.runtime import Settings
from holdfast.shared.runtime.bus import connect
from holdfast.shared.runtime.bus._nats_events import EventWriter
from holdfast.shared.runtime.bus._outbox import EncodedEvent
from holdfast.shared.runtime.service import EventPublisher, HostOwnership
from tests.conftest import NatsServer
from tests.integration.campaign import some_of
from tests.integration.cluster import (
    BUCKET,
    COORDINATORS,
    HOSTS,
    Cluster,
    finish_hung_recovery,
    other_coordinator,
    start_hung_recovery,
)
from tests.integration.invariants import assert_kept, read_enables, wait_quiet

REPLICAS: Final = 3
pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    environment = {"HOLDFAST_REPLICAS": str(REPLICAS)}
    async with Cluster(tmp_path_factory.mktemp("cluster"), servers=3, environment=environment) as started:
        yield started


async def test_services_started_before_cluster_formed_create_replicated_streams(cluster: Cluster) -> None:
    for name in (BUCKET, subjects.EVENT_STREAM_NAME):
        assert (await cluster.nats.stream_info(name)).config.num_replicas == REPLICAS
    assert all(process.exit_code is None for process in cluster.shared.processes.values())


async def test_p10_events_are_batched_only_on_a_single_server(cluster: Cluster, nats_server: NatsServer) -> None:
    for url, batch_size in ((cluster.nats.url, 1), (nats_server.url, 2)):
        bus = await connect(Settings(nats_url=url), "test")
        subject = subjects.event("elsewhere", "0000-00-01-0", EventType.LINK_UP)
        event = EventPublisher(bus, "hotplug", "elsewhere").prepare_event(LinkUp(why=""), Address.parse("00:01.0"))
        stored = list[EncodedEvent]()
        await EventWriter(bus._streams).store(
            [EncodedEvent(subject, name, encode(event)) for name in "ab"], stored.append
        )
        assert len(stored) == batch_size
        await bus.close()


async def test_concurrent_owned_writes_are_all_stored(cluster: Cluster) -> None:
    """Each is conditional on the owner's record, and a cluster rejects such a write while another is in flight."""
    bus = await connect(Settings(nats_url=cluster.nats.url), "test")
    owner = HostOwnership(bus, subjects.owner_key("elsewhere", "test"), "test", heartbeat_timeout_s=600.0)
    await owner.acquire()
    keys = [f"device.elsewhere.{number}" for number in range(16)]
    await asyncio.gather(*(owner.put_if_owner(key, OwnershipRecord(owner=key, heartbeat=0)) for key in keys))
    assert {entry.key for entry in await bus.keys("device.elsewhere.")} == set(keys)
    await bus.close()


async def test_p6_two_coordinators_share_two_hosts_and_recover_concurrently(cluster: Cluster) -> None:
    assert [await cluster.owner(host) for host in HOSTS] == list(COORDINATORS)
    east, west = (cluster.benches[host] for host in HOSTS)
    async with assert_kept(east, "00:01.0", resets=True), assert_kept(west, "00:01.0", resets=True):
        leases = await asyncio.gather(start_hung_recovery(east, 1), start_hung_recovery(west, 1))
        for bench, lease in zip((east, west), leases, strict=True):
            assert [item.id for item in (await bench.leases()).leases if item.priority is Priority.RECOVERY] == [lease]
        for bench, lease in zip((east, west), leases, strict=True):
            await finish_hung_recovery(bench, 1, lease)


@pytest.mark.parametrize(
    ("led", "port", "step"),
    some_of(
        [(True, 2, "slot_reset"), (False, 3, "error_detected"), (True, 2, "error_detected"), (True, 3, "resume")], 0
    ),
)
async def test_p2_recovery_continues_when_a_nats_server_is_killed(
    cluster: Cluster, *, led: bool, port: int, step: str
) -> None:
    """Killing the leader of the record stream causes an election: 4.5 to 7.5 s in which no record is written.

    A split vote needs a second round, which exceeds the ownership timeout. Only then is the recovery restarted, by the
    same coordinator if it is still the last owner.
    """
    bench = cluster.benches[HOSTS[0]]
    since, line_mark = bench.mark(), len(cluster.shared.lines)
    leader = await cluster.nats.leader(BUCKET)
    victim = leader if led else next(name for name in cluster.nats.names if name != leader)
    async with assert_kept(bench, f"00:{port:02x}.0", resets=True):
        lease = await start_hung_recovery(bench, port, step)
        await cluster.nats.kill(victim)
        try:
            await finish_hung_recovery(bench, port, lease)
        finally:
            await cluster.nats.restart(victim)
            await cluster.nats.wait_until_replicated()
    was_fenced = any(
        '"event":"ownership lost"' in line
        for process_name, line in cluster.shared.lines[line_mark:]
        if process_name in COORDINATORS
    )
    assert was_fenced or not bench.events(EventType.LEASE_TAKEN_OVER, since=since), (
        "it did not go on, it was begun again"
    )


async def test_p2_standby_takes_over_when_active_coordinator_is_killed(cluster: Cluster) -> None:
    host = HOSTS[0]
    bench, active = cluster.benches[host], await cluster.owner(host)
    assert active is not None
    since = bench.mark()
    async with assert_kept(bench, "00:04.0", resets=True):
        lease = await start_hung_recovery(bench, 4)
        cluster.shared.kill(active)
        await finish_hung_recovery(bench, 4, lease)
        assert await cluster.owner(host) == other_coordinator(active)
    await bench.wait_event(EventType.LEASE_TAKEN_OVER, "00:04.0", since=since)
    await cluster.shared.restart(active)


@pytest.mark.parametrize("emptied", some_of([False, True], 1))
async def test_p2_total_nats_crash_loses_no_lease_and_reuses_no_token(cluster: Cluster, *, emptied: bool) -> None:
    """With `emptied` the storage is lost too, and with it the registry, the journal and the host ownership."""
    bench = cluster.benches[HOSTS[1]]
    since, slots = bench.mark(), [Address.parse("00:02.0")]
    before = await read_enables(bench, slots)
    lease = await start_hung_recovery(bench, 2)
    await cluster.nats.restart_all(emptied=emptied)
    await cluster.nats.wait_until_replicated()
    known = await bench.leases()
    assert lease in {item.id for item in known.leases} | {item.lease.id for item in known.retired}
    await finish_hung_recovery(bench, 2)
    await wait_quiet(bench, "00:02.0")
    assert await read_enables(bench, slots) == before
    assert not bench.events(EventType.DEVICE_REMOVED, since=since)
    granted = granted_tokens(bench.stack.state_dir / "fabric.ledger")
    assert granted == sorted(set(granted))


def granted_tokens(ledger: Path) -> list[int]:
    """Return the fencing tokens that a fabric has granted since its start, in order."""
    tokens: list[int] = []
    lines = ledger.read_bytes().splitlines()
    for entry in (entry for line in lines for entry in decode_line(ledger, 0, line, LEDGER_VERSION)):
        match entry:
            case LeaseGranted(lease=Lease(token=token)) | LeaseTakenOverEntry(token=token):
                if token not in tokens[-1:]:  # the latest token may be recorded again with more details
                    tokens.append(token)
            case _:
                pass
    return tokens

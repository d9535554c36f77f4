"""A network partition during a masked recovery never leaves a mask behind.

The partition cuts off a service, or splits the NATS cluster.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio

from holdfast.shared.protocol.events import EventType
from tests.integration.cluster import (
    BUCKET,
    NatsCluster,
    SingleHostDeployment,
    finish_hung_recovery,
    start_hung_recovery,
)
from tests.integration.invariants import assert_kept
from tests.integration.network import Network

REPLICATED: Final = {"HOLDFAST_REPLICAS": "3", "HOLDFAST_ALLOWED_S": "15", "HOLDFAST_OWNER_S": "15"}
SHORT_PARTITION_S: Final = 7.0
MINORITY_NODE: Final = "nats-1"
pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    with Network(("coordinator", "fabric")) as ready:
        yield ready


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def deployment(network: Network, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SingleHostDeployment]:
    directory = tmp_path_factory.mktemp("network-cut")
    async with SingleHostDeployment(directory, NatsCluster(directory, 1, network=network), network=network) as running:
        yield running


async def assert_partition_leaves_no_mask(
    deployment: SingleHostDeployment, network: Network, node: str, port: int
) -> None:
    """Cut off a node during a recovery until the fabric has closed the lease, and assert that the device is kept."""
    bench, address = deployment.bench, f"00:{port:02x}.0"
    since = bench.mark()
    async with assert_kept(bench, address, resets=True):
        lease = await start_hung_recovery(bench, port)
        line_mark = len(deployment.stack.lines)
        network.cut(node)
        try:
            await deployment.stack.wait_for_log("fabric", "lease.closed", line_mark, about=lease)
        finally:
            network.reconnect(node)
        closed = await bench.wait_event(EventType.RECOVERY_CLOSED, address, since=since, lease=lease)
        await finish_hung_recovery(bench, port)
    history = bench.events(port=address, since=since)
    after = [
        event for event in history[history.index(closed) + 1 :] if event.service == "fabric" and event.lease == lease
    ]
    # After the node reconnects, its commands are refused and that is logged. Any other event would be an action.
    actions = [
        event for event in after if (event.what, event.data.get("reason")) != (EventType.LEASE_REFUSED, "fenced")
    ]
    assert not actions, "P7: the old holder did something"
    assert deployment.are_all_running()


@pytest.mark.parametrize(("node", "port"), [("coordinator", 1), ("fabric", 2)])
async def test_p2_service_cut_off_beyond_heartbeat_timeout_leaves_no_mask(
    deployment: SingleHostDeployment, network: Network, node: str, port: int
) -> None:
    await assert_partition_leaves_no_mask(deployment, network, node, port)


@contextlib.asynccontextmanager
async def splittable_cluster(directory: Path) -> AsyncIterator[tuple[SingleHostDeployment, Network]]:
    """Start a cluster in which one server can be cut off, together with the coordinator, which knows no other."""
    with Network((MINORITY_NODE,), guests={"coordinator": MINORITY_NODE}) as network:
        bus = NatsCluster(directory, 3, network=network)
        minority_url, *majority_urls = bus.urls
        bus.url = ",".join(majority_urls)
        extra = {"coordinator": {"HOLDFAST_NATS_URL": minority_url}}
        async with SingleHostDeployment(
            directory, bus, network=network, environment=REPLICATED, service_environments=extra
        ) as deployment:
            await bus.wait_until_replicated()
            await bus.move_leader(BUCKET, MINORITY_NODE)  # so it keeps answering, with errors
            yield deployment, network


@pytest.mark.campaign
async def test_p2_coordinator_in_minority_partition_leaves_no_mask(tmp_path: Path) -> None:
    """Its NATS server still answers, but stores nothing and cannot reach the fabric."""
    async with splittable_cluster(tmp_path) as (deployment, network):
        await assert_partition_leaves_no_mask(deployment, network, MINORITY_NODE, 1)


async def test_p6_recovery_continues_through_a_short_cluster_split(tmp_path: Path) -> None:
    async with splittable_cluster(tmp_path) as (deployment, network):
        bench, since = deployment.bench, deployment.bench.mark()
        async with assert_kept(bench, "00:01.0", resets=True):
            lease = await start_hung_recovery(bench, 1)
            network.cut(MINORITY_NODE)
            await asyncio.sleep(SHORT_PARTITION_S)
            network.reconnect(MINORITY_NODE)
            await finish_hung_recovery(bench, 1, lease)
        assert not bench.events(EventType.LEASE_TAKEN_OVER, since=since)

"""NATS fails in every possible way during a masked recovery, and the mask is still removed."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import nats
import nats.js.errors
import pytest
import pytest_asyncio
from nats.aio.client import Client
from nats.js import JetStreamContext

from holdfast.services.fabric.ledger.storage import EXIT_IN_USE
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType
from tests.integration.cluster import (
    TIMEOUT_S,
    NatsCluster,
    PartialStack,
    SingleHostDeployment,
    finish_hung_recovery,
    start_hung_recovery,
)
from tests.integration.invariants import assert_kept

pytestmark = pytest.mark.asyncio(loop_scope="module")

STORE_MB: Final = 64
MODERATE_TIMEOUTS: Final = {"HOLDFAST_OWNER_S": "3", "HOLDFAST_ALLOWED_S": "3"}  # a slow machine is not a dead holder
LONGER_THAN_HEARTBEAT_TIMEOUT_S: Final = 3.5
SERVER_NAME: Final = "nats-1"
_BURST: Final = 1 << 20
_CHUNK: Final = b"x" * 500_000


@contextlib.asynccontextmanager
async def admin_client(deployment: SingleHostDeployment) -> AsyncIterator[Client]:
    """Connect to NATS directly, as its administrator would."""
    client = await nats.connect(deployment.nats.url)
    try:
        yield client
    finally:
        await client.close()


async def fill_store(stream: JetStreamContext) -> None:
    """Publish filler messages until the server's store is full."""
    await stream.add_stream(name="OTHER", subjects=["other"])
    with contextlib.suppress(nats.js.errors.APIError):
        while True:
            await stream.publish("other", _CHUNK)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def deployment(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SingleHostDeployment]:
    directory = tmp_path_factory.mktemp("bus-fails")
    environment = {"HOLDFAST_FACTS_MB": "8"}
    extra = {"other ledger": {"HOLDFAST_LEDGER": str(directory / "other.ledger")}}
    async with SingleHostDeployment(
        directory, NatsCluster(directory, 1, store_mb=STORE_MB), environment=environment, service_environments=extra
    ) as started:
        yield started


async def test_p2_nats_frozen_past_heartbeat_timeout_leaves_no_mask(
    deployment: SingleHostDeployment,
) -> None:
    bench, since = deployment.bench, deployment.bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        lease = await start_hung_recovery(bench, 1)
        line_mark = len(deployment.stack.lines)
        deployment.nats.processes[SERVER_NAME].send_signal(signal.SIGSTOP)
        try:
            await deployment.stack.wait_for_log("fabric", "lease.closed", line_mark, about=lease)
        finally:
            deployment.nats.processes[SERVER_NAME].send_signal(signal.SIGCONT)
        await finish_hung_recovery(bench, 1)
    await bench.wait_event(EventType.LEASE_CLOSED, "00:01.0", since=since, lease=lease)
    assert deployment.are_all_running()


async def test_p2_fabric_restarted_without_nats_closes_its_leases(deployment: SingleHostDeployment) -> None:
    bench = deployment.bench
    async with assert_kept(bench, "00:01.0", resets=True):
        lease = await start_hung_recovery(bench, 1)
        await deployment.nats.kill(SERVER_NAME)
        line_mark = len(deployment.stack.lines)
        try:
            await deployment.stack.restart("fabric")
            await deployment.stack.wait_for_log("fabric", "lease.closed", line_mark, about=lease)
        finally:
            await deployment.nats.restart(SERVER_NAME)
        await finish_hung_recovery(bench, 1)


async def test_p2_record_bucket_deleted_during_recovery(deployment: SingleHostDeployment) -> None:
    """The registry is lost with it: hotplug registers the devices again, and removes nothing."""
    bench, since = deployment.bench, deployment.bench.mark()
    async with assert_kept(bench, "00:02.0", except_for={"0000:02:00.0"}, resets=True):
        await start_hung_recovery(bench, 2)
        async with admin_client(deployment) as client:
            assert await client.jetstream().delete_key_value(subjects.KV_BUCKET_NAME)
        await finish_hung_recovery(bench, 2)
    assert not bench.events(EventType.DEVICE_REMOVED, since=since)
    assert deployment.are_all_running()


async def test_p2_store_full_during_recovery(deployment: SingleHostDeployment) -> None:
    bench, since = deployment.bench, deployment.bench.mark()
    async with assert_kept(bench, "00:03.0", resets=True):
        lease = await start_hung_recovery(bench, 3)
        line_mark = len(deployment.stack.lines)
        async with admin_client(deployment) as client:
            stream = client.jetstream()
            await fill_store(stream)
            await deployment.stack.wait_for_log("fabric", "event not stored, retrying", line_mark)
            await bench.unhang_driver("03:00.0")
            await deployment.stack.wait_for_log("fabric", "lease.closed", line_mark, about=lease)
            await stream.delete_stream("OTHER")
        await finish_hung_recovery(bench, 3)
    await bench.wait_event(EventType.LEASE_CLOSED, "00:03.0", since=since, lease=lease)
    assert deployment.are_all_running()


async def test_p2_slow_consumer_does_not_delay_recovery(deployment: SingleHostDeployment) -> None:
    bench = deployment.bench
    async with assert_kept(bench, "00:04.0", resets=True), admin_client(deployment) as client:
        host, port = deployment.nats.url.removeprefix("nats://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port), limit=1)
        writer.write(b'CONNECT {"verbose":false}\r\nSUB > 1\r\n')
        await writer.drain()
        for _ in range(200):
            await client.publish("other", _CHUNK)
        lease = await start_hung_recovery(bench, 4)
        await finish_hung_recovery(bench, 4, lease)
        async with asyncio.timeout(TIMEOUT_S):
            while await reader.read(_BURST):
                pass  # read until the server closes the connection
        writer.close()
    assert deployment.are_all_running()


@pytest.mark.parametrize("ledger", ["same", "other"])
async def test_p6_second_fabric_for_a_host_exits_and_first_continues(
    deployment: SingleHostDeployment, ledger: str
) -> None:
    bench = deployment.bench
    async with assert_kept(bench, "00:05.0", resets=True):
        lease = await start_hung_recovery(bench, 5)
        second = await deployment.stack.spawn("fabric", f"{ledger} ledger")
        assert await second.wait_exited() == EXIT_IN_USE
        assert "another fabric" in "".join(second.last_lines)
        await finish_hung_recovery(bench, 5, lease)


def fake_clock_environment(clock: Path) -> dict[str, str]:
    """Return the environment for processes whose wall clock is offset by the seconds in a file."""
    library = next(iter(sorted(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"))), None)
    if library is None:
        pytest.skip("needs libfaketime (apt install faketime) to step the clock of a process")
    clock.write_text("+0")
    return {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_NO_CACHE": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",  # a step of the wall clock leaves it alone
        "NO_FAKE_STAT": "1",
    }


async def test_p6_fabric_of_another_host_with_the_same_name_stands_by(
    deployment: SingleHostDeployment, tmp_path: Path
) -> None:
    bench, stack = deployment.bench, deployment.stack
    assert stack.topology is not None
    namesake = {"namesake": "fabric"}
    environment = {"HOLDFAST_HEALTH": "127.0.0.1:0"}
    async with (
        assert_kept(bench, "00:05.0", resets=True),
        PartialStack(
            deployment.nats.url, stack.topology, namesake, state_dir=tmp_path, environment=environment
        ) as other,
    ):
        lease = await start_hung_recovery(bench, 5)
        await other.wait_for_log("namesake", "standby", 0)
        await finish_hung_recovery(bench, 5, lease)


async def test_p2_wall_clock_steps_neither_expire_nor_extend_a_lease(tmp_path: Path) -> None:
    clock = tmp_path / "clock"
    environment = fake_clock_environment(clock) | MODERATE_TIMEOUTS
    async with SingleHostDeployment(tmp_path, NatsCluster(tmp_path, 1), environment=environment) as deployment:
        bench, since = deployment.bench, deployment.bench.mark()
        async with assert_kept(bench, "00:01.0", resets=True):
            lease = await start_hung_recovery(bench, 1)
            for step in ("+3600", "-3600"):
                clock.write_text(step)
                await asyncio.sleep(LONGER_THAN_HEARTBEAT_TIMEOUT_S)
            assert not bench.events(EventType.LEASE_TAKEN_OVER, since=since), "its holder lives"
            deployment.stack.kill("coordinator", signal.SIGSTOP)
            closed = await bench.wait_event(EventType.LEASE_CLOSED, "00:01.0", since=since, lease=lease)
            deployment.stack.kill("coordinator", signal.SIGCONT)
            await finish_hung_recovery(bench, 1)
        assert datetime.now(UTC) - closed.at > timedelta(minutes=30), "the clock was not stepped"

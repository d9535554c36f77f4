"""Viewer requests use a separate connection, so that no number of them delays a command."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial

import pytest
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import NoRespondersError
from nats.errors import TimeoutError as NatsTimeoutError

from holdfast.shared.protocol import Reason, Refused, decode, fabric
from holdfast.shared.protocol.fabric import Role
from holdfast.shared.protocol.subjects import command
from holdfast.shared.protocol.subjects import fabric as query_subject
from holdfast.shared.runtime import Bus, Request, Settings, connect, timeouts
from holdfast.shared.runtime.bus._nats_read_only import MAX_READ_REQUEST_BYTES
from tests.conformance.bus.bench import TIMEOUT_S, until
from tests.conftest import NatsServer

FLOOD_SIZE = 500
RETRY_AFTER_S = 2.0
REFUSAL = Refused(reason=Reason.POLICY, message="no")


class FakeFabric:
    """A fabric that records its requests, and replies only if the test enables that."""

    def __init__(self, bus: Bus) -> None:
        self.bus = bus
        self.queries: list[Request] = []
        self.commands: list[Request] = []
        self.auto_reply = False
        self._reply_tasks: set[asyncio.Task[None]] = set()

    def handle_query(self, request: Request) -> None:
        self.queries.append(request)
        if self.auto_reply:
            self._reply_tasks.add(asyncio.create_task(request.respond(REFUSAL)))


@pytest.fixture
async def service(nats_server: NatsServer, host: str) -> AsyncIterator[FakeFabric]:
    bus = await connect(Settings(nats_url=nats_server.url, instance="one"), "fabric", timeout_s=TIMEOUT_S)
    fake = FakeFabric(bus)
    await bus.serve(
        "fabric",
        {
            query_subject(host, "leases"): (fabric.ListLeases, fake.handle_query),
            command(host, Role.COORDINATOR, "beat"): (fabric.Heartbeat, fake.commands.append),
        },
    )
    yield fake
    await bus.close()


async def send_queries(client: Client, host: str, count: int = 1, data: bytes = b"{}") -> None:
    for _ in range(count):
        await client.publish(query_subject(host, "leases"), data, reply="nobody")
    await client.flush()


async def request_until_answered(client: Client, host: str) -> Msg:
    """Repeat a query while the service reconnects.

    Until the server notices that the old connection is closed, it adds queries to the backlog that it will drop.
    """
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(NoRespondersError, NatsTimeoutError):
                return await client.request(query_subject(host, "leases"), b"{}", RETRY_AFTER_S)


async def test_commands_and_service_queries_do_not_wait_for_viewers(
    service: FakeFabric, raw_client: Client, bus: Bus, host: str
) -> None:
    await send_queries(raw_client, host, FLOOD_SIZE)
    beat = partial(
        bus.request, command(host, Role.COORDINATOR, "beat"), fabric.Heartbeat(token=1), fabric.HeartbeatReply
    )
    heartbeat_task = asyncio.create_task(beat(timeout_s=TIMEOUT_S))
    await until(lambda: bool(service.commands))
    request_task = asyncio.create_task(
        bus.request(query_subject(host, "leases"), fabric.ListLeases(), fabric.LeasesReply, timeout_s=TIMEOUT_S)
    )
    await until(lambda: any(".urgent." in request.subject for request in service.queries))
    assert len(service.queries) <= 2  # one unanswered viewer query, and the service's
    await service.commands[0].respond(REFUSAL)
    await service.queries[-1].respond(REFUSAL)
    assert (await heartbeat_task, await request_task) == (REFUSAL, REFUSAL)


async def test_backlog_is_dropped_and_the_next_query_is_answered(
    service: FakeFabric, raw_client: Client, host: str
) -> None:
    await send_queries(raw_client, host, FLOOD_SIZE)
    await until(lambda: service.bus.statistics().dropped_messages > 0)
    for request in service.queries:
        await request.respond(REFUSAL)
    service.auto_reply = True
    refused: Refused = decode((await request_until_answered(raw_client, host)).data, Refused)
    assert refused == REFUSAL
    assert len(service.queries) < FLOOD_SIZE / 2


async def test_query_that_is_left_to_another_service_does_not_delay_the_next(
    service: FakeFabric, raw_client: Client, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "FABRIC_REPLY_TIMEOUT_S", 10 * TIMEOUT_S)
    await send_queries(raw_client, host, 2)
    await until(lambda: len(service.queries) == 1)
    service.queries[0].leave_to_other_service()
    await until(lambda: len(service.queries) == 2)
    await service.queries[1].respond(REFUSAL)
    assert service.bus.statistics().dropped_messages == 0


@pytest.mark.parametrize(
    ("above", "told"), [(0, "no"), (1, f"a read request may have at most {MAX_READ_REQUEST_BYTES} bytes")]
)
async def test_oversized_query_is_refused(
    service: FakeFabric, raw_client: Client, host: str, above: int, told: str
) -> None:
    data = b"{}".ljust(MAX_READ_REQUEST_BYTES + above)
    request_task = asyncio.create_task(raw_client.request(query_subject(host, "leases"), data, TIMEOUT_S))
    await until(lambda: bool(service.queries) or request_task.done())
    for request in service.queries:
        await request.respond(REFUSAL)
    refused: Refused = decode((await request_task).data, Refused)
    assert told in refused.message
    assert service.bus.statistics().malformed == above


async def test_query_without_a_reply_subject_is_dropped_and_counted(
    service: FakeFabric, raw_client: Client, host: str
) -> None:
    await raw_client.publish(query_subject(host, "leases"), b"{}")
    await send_queries(raw_client, host)
    await until(lambda: bool(service.queries))
    assert service.bus.statistics().dropped_messages == 1
    await service.queries[0].respond(REFUSAL)  # its sender is gone
    assert len(service.queries) == 1

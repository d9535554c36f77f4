"""NATS permissions: every user against a real nats-server, subject by subject, and attempts to bypass them.

The expectations come from the route table. The server's behaviour comes from the file that `keys init` wrote.
"""

import asyncio
import base64
import datetime as dt
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import OpenReply, ReadRegisters, ReadReply
from holdfast.shared.protocol.records import OwnershipRecord
from holdfast.shared.protocol.requests import InjectReply
from holdfast.shared.protocol.routes import HUMAN_USERS, ROUTES, SERVICE_USERS, Route, User
from holdfast.shared.runtime import BusAuthError, NatsBus, NotPermitted, Settings, connect, new_seed
from tests.integration.secured import PlainClient, SecuredServer, connect_as, make_keys, next_message, subscribe_queue

pytestmark = pytest.mark.asyncio(loop_scope="module")

PORT = "0000-3b-00-0"
JOURNAL = f"$KV.PCIE.recovery.lab.{PORT}"
EVENT = f"pcie.lab.{PORT}.recovery.started"
DEVICE = f"$KV.PCIE.device.lab.{PORT}"
STREAMS = ("PCIE_FACTS", "KV_PCIE")
PER_HOST_USERS = frozenset({User.MACHINE, User.FABRIC, User.KERNEL})
STREAM_CREATORS = frozenset(User) - HUMAN_USERS - {User.MACHINE}
OWNERS = (User.KERNEL, User.HOTPLUG, User.AER, User.DPC, User.COORDINATOR)
# For each service, the services that it may reply to. Written independently of the route table.
REPLIES_TO = {
    User.MACHINE: (User.COORDINATOR, User.HOTPLUG),
    User.FABRIC: (User.KERNEL, User.COORDINATOR, User.HOTPLUG, User.AER, User.DPC),
    User.KERNEL: (User.COORDINATOR, User.HOTPLUG),
    User.COORDINATOR: (User.AER, User.DPC, User.HOTPLUG, User.KERNEL),
}
OUTSIDE_USERS = HUMAN_USERS | {User.MONITOR}  # each has an account of its own
USER_NAMES = (
    *(user for user in User if user not in PER_HOST_USERS),
    *(f"{user}-{host}" for user in sorted(SERVICE_USERS) for host in ("lab", "other")),
)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SecuredServer]:
    """A server for two hosts, with the streams already created by an authorized user."""
    directory = tmp_path_factory.mktemp("secured")
    async with SecuredServer(directory / "bus", make_keys(directory / "keys", "lab", "other")) as running:
        bus = await connect_user(running, "coordinator")
        await bus.close()
        yield running


async def connect_user(server: SecuredServer, user: str, **environment: str) -> NatsBus:
    service = user.partition("-")[0]
    creates = service not in HUMAN_USERS
    settings = Settings.from_env(service, {**server.settings(user), **environment})
    return await connect(settings, service, timeout_s=10.0, create_streams=creates)


def parse_user_name(name: str) -> tuple[User, tuple[str, ...]]:
    """Return the user and its hosts."""
    user, _, host = name.partition("-")
    return User(user), (host,) if host else ("lab", "other")


def example_subject(route: Route, host: str, service: str) -> str:
    placeholders = {"host": host, "service": service, "instance": "one"}
    return re.sub(r"\{(\w+)\}", lambda found: placeholders.get(found[1], PORT), route.subject)


def route_permissions(name: str) -> dict[str, tuple[bool, bool]]:
    """Return, for every routed subject of both hosts, whether the user may publish and whether it may subscribe."""
    user, hosts = parse_user_name(name)
    service = user if user in PER_HOST_USERS | set(OWNERS) else "aer"
    senders = {user, User.VIEWER} if user is User.MONITOR else {user}
    return {
        example_subject(route, host, service): (
            not senders.isdisjoint(route.senders) and (host in hosts or "{host}" not in route.subject),
            user in route.receivers and (host in hosts or "{host}" not in route.subject),
        )
        for route in ROUTES
        for host in ("lab", "other")
    }


def jetstream_permissions(name: str) -> dict[str, bool]:
    """Return, for the subjects of records, streams and discovery, whether the user may publish."""
    user, hosts = parse_user_name(name)
    is_human = user in OUTSIDE_USERS
    keys: dict[str, bool] = {}
    for host in ("lab", "other"):
        keys |= {f"owner.{host}.{owner}": owner is user and host in hosts for owner in OWNERS}
        keys[f"recovery.{host}.{PORT}"] = user is User.COORDINATOR and host in hosts
        keys[f"device.{host}.{PORT}"] = user in {User.HOTPLUG, User.KERNEL} and host in hosts
    table = {f"$KV.PCIE.{key}": allowed for key, allowed in keys.items()}
    for stream in STREAMS:
        table[f"$JS.API.STREAM.INFO.{stream}"] = True
        table[f"$JS.API.STREAM.CREATE.{stream}"] = user in STREAM_CREATORS and not is_human
        for verb in ("STREAM.UPDATE", "STREAM.DELETE", "STREAM.PURGE", "STREAM.MSG.DELETE", "CONSUMER.CREATE"):
            table[f"$JS.API.{verb}.{stream}"] = False
    table["$JS.API.STREAM.CREATE.MINE"] = False
    table["$JS.API.STREAM.MSG.GET.KV_PCIE"] = True
    table["$JS.API.DIRECT.GET.PCIE_FACTS"] = is_human
    table |= {"$SRV.PING.fabric": is_human, "$SRV.STATS": user is User.OPERATOR}
    table["$SYS.REQ.SERVER.PING"] = False
    return table


@pytest.mark.parametrize("name", USER_NAMES)
async def test_each_user_may_publish_exactly_its_routes(server: SecuredServer, name: str) -> None:
    expected = {subject: allowed for subject, (allowed, _) in route_permissions(name).items()} | jetstream_permissions(
        name
    )
    responder, hosts = parse_user_name(name)
    for other in USER_NAMES:
        requester, requester_hosts = parse_user_name(other)
        expected[f"{server.inbox(other)}.x"] = requester in REPLIES_TO.get(responder, ()) and not {*hosts}.isdisjoint(
            requester_hosts
        )
    # The fabric checks for another running fabric.
    expected[f"{server.inbox(name)}.x"] = parse_user_name(name)[0] is User.FABRIC
    async with connect_as(server, name) as user:
        assert await user.permitted_publishes(expected) == {subject for subject, allowed in expected.items() if allowed}


@pytest.mark.parametrize("name", [name for name in USER_NAMES if name not in OUTSIDE_USERS])
async def test_each_service_may_subscribe_only_to_its_subjects(server: SecuredServer, name: str) -> None:
    expected = {subject: allowed for subject, (_, allowed) in route_permissions(name).items()}
    async with connect_as(server, name) as user:
        expected |= {f"{user.inbox}.x": True, f"{subjects.INBOX_PREFIX}.UANOTHER.x": False}
        expected |= dict.fromkeys((">", "*.>", "pcie.>", "_INBOX.>", "_R_.>", "$JS.>", "$KV.>", "$SYS.>"), False)
        expected |= {"$SRV.PING": True}
        assert await user.permitted_subscriptions(expected) == {
            subject for subject, allowed in expected.items() if allowed
        }


@pytest.mark.parametrize("name", ["operator", "viewer", "monitor"])
@pytest.mark.parametrize("pattern", [">", "pcie.>", "pcie.lab.>", "*.*.*", "pcie.lab.*.*.*"])
async def test_wildcard_shows_users_no_request_with_a_lease_key(server: SecuredServer, name: str, pattern: str) -> None:
    async with (
        connect_as(server, "coordinator") as coordinator,
        connect_as(server, "operator") as operator,
        connect_as(server, name) as listener,
    ):
        received = await subscribe_queue(listener, pattern)
        for request in ("release", "reset", "hold", "fabric.operator.beat"):
            await operator.send(f"pcie.lab.{request}", b"secret")
        await coordinator.send("pcie.lab.fabric.coordinator.beat", b"token")
        await coordinator.send(EVENT, b"an event")
        await listener.flush()
        if pattern != "*.*.*":
            assert (await next_message(received)).data == b"an event"
        assert received.empty()


async def test_a_viewer_does_not_see_the_replies_to_an_operator(server: SecuredServer) -> None:
    async with connect_as(server, "operator") as operator, connect_as(server, "viewer") as viewer:
        received = await subscribe_queue(viewer, "_INBOX.>")
        assert (await operator.request("$JS.API.STREAM.INFO.KV_PCIE", b"")).data
        await viewer.flush()
        assert received.empty()


# --- Unknown clients ---


@pytest.mark.parametrize("credential", ["none", "another"])
async def test_unknown_client_cannot_connect(server: SecuredServer, tmp_path: Path, credential: str) -> None:
    environment = server.settings("viewer")
    if credential == "none":
        del environment["HOLDFAST_NATS_CREDENTIAL"]
    else:
        (tmp_path / "stranger.nk").write_bytes(new_seed())
        environment["HOLDFAST_NATS_CREDENTIAL"] = str(tmp_path / "stranger.nk")
    with pytest.raises(BusAuthError) as refused:
        await connect(Settings.from_env("aer", environment), "aer", timeout_s=10.0)
    assert refused.value.code == 77
    expected_name = "stranger.nk" if credential == "another" else "HOLDFAST_NATS_CREDENTIAL"
    assert expected_name in str(refused.value)


# --- Attempts to bypass the permissions ---


async def read_stored(client: PlainClient, subject: str) -> bytes:
    """Read the value that the bucket stores at a subject, directly from the server."""
    request = json.dumps({"last_by_subj": subject}).encode()
    reply = json.loads((await client.request("$JS.API.STREAM.MSG.GET.KV_PCIE", request)).data)
    return base64.b64decode(reply["message"]["data"])


@pytest.mark.parametrize("name", ["viewer", "operator"])
async def test_user_cannot_redirect_a_service_reply_onto_a_record(server: SecuredServer, name: str) -> None:
    async with connect_as(server, "coordinator") as coordinator, connect_as(server, "fabric-lab") as fabric:
        await coordinator.request(JOURNAL, b"the journal")
        requests = await subscribe_queue(fabric, "pcie.lab.fabric.read")
        async with connect_as(server, name) as client:
            await client.send("pcie.lab.fabric.read", b"{}", reply=JOURNAL)
        request = await next_message(requests)
        await fabric.send(request.reply, b"an answer")
        assert await read_stored(coordinator, JOURNAL) == b"the journal"


@pytest.mark.parametrize("asked", ["$JS.API.STREAM.INFO.KV_PCIE", "$JS.API.DIRECT.GET.PCIE_FACTS"])
@pytest.mark.parametrize("over", [JOURNAL, "pcie.lab.fabric.coordinator.open"])
async def test_user_cannot_redirect_a_jetstream_reply_to_record_or_service(
    server: SecuredServer, asked: str, over: str
) -> None:
    async with (
        connect_as(server, "coordinator") as coordinator,
        connect_as(server, "fabric-lab") as fabric,
        connect_as(server, "viewer") as viewer,
    ):
        await coordinator.request(JOURNAL, b"the journal")
        await coordinator.request(EVENT, b"an event")
        commands = await subscribe_queue(fabric, "pcie.lab.fabric.coordinator.open")
        request = json.dumps({"last_by_subj": EVENT}).encode() if "DIRECT" in asked else b""
        assert (await viewer.request(asked, request)).data
        await viewer.send(asked, request, reply=over)
        await coordinator.send("pcie.lab.fabric.coordinator.open", b"the end")
        assert (await next_message(commands)).data == b"the end"
        assert await read_stored(coordinator, JOURNAL) == b"the journal"


async def test_stolen_service_key_cannot_redirect_a_reply_onto_a_record(server: SecuredServer) -> None:
    async with (
        connect_as(server, "coordinator") as coordinator,
        connect_as(server, "fabric-lab") as fabric,
        connect_as(server, "hotplug") as attacker,
    ):
        await coordinator.request(JOURNAL, b"the journal")
        commands = await subscribe_queue(fabric, "pcie.lab.fabric.hotplug.open")
        await attacker.send("pcie.lab.fabric.hotplug.open", b"{}", reply=JOURNAL)
        await fabric.send((await next_message(commands)).reply, b"an answer")
        assert fabric.violations
        assert await read_stored(coordinator, JOURNAL) == b"the journal"


async def test_stolen_service_key_cannot_erase_records_with_a_rollup_header(server: SecuredServer) -> None:
    async with connect_as(server, "coordinator") as coordinator, connect_as(server, "hotplug") as attacker:
        await coordinator.request(JOURNAL, b"the journal")
        answer = json.loads((await attacker.request(DEVICE, b"mine", headers={"Nats-Rollup": "all"})).data)
        assert "error" in answer
        assert await read_stored(coordinator, JOURNAL) == b"the journal"


async def test_no_user_can_subscribe_to_another_inbox(server: SecuredServer) -> None:
    async with connect_as(server, "aer") as aer, connect_as(server, "dpc") as dpc:
        assert not await dpc.permitted_subscriptions([f"{aer.inbox}.>"])


async def test_stolen_service_key_cannot_reply_for_another_service(server: SecuredServer) -> None:
    async with (
        connect_as(server, "coordinator") as coordinator,
        connect_as(server, "fabric-lab") as fabric,
        connect_as(server, "hotplug") as attacker,
    ):
        requests = await subscribe_queue(fabric, "pcie.lab.fabric.coordinator.open")
        request_task = asyncio.create_task(coordinator.request("pcie.lab.fabric.coordinator.open", b"{}"))
        request = await next_message(requests)
        await attacker.send(request.reply, b"forged")
        assert attacker.violations
        await fabric.send(request.reply, b"an answer")
        assert (await request_task).data == b"an answer"


async def test_reply_subjects_are_unpredictable(server: SecuredServer) -> None:
    """An attacker can make a service, or JetStream, send a reply to any subject that the attacker knows."""
    bus = await connect_user(server, "coordinator")
    try:
        async with connect_as(server, "fabric-lab") as fabric:
            requests = await subscribe_queue(fabric, "pcie.lab.urgent.fabric.read")
            tokens = []
            for _ in range(2):
                request_task = asyncio.create_task(
                    bus.request("pcie.lab.fabric.read", ReadRegisters(operations=()), ReadReply, timeout_s=3600.0)
                )
                tokens.append((await next_message(requests)).reply.rpartition(".")[2])
                request_task.cancel()
        assert [len(token) >= 22 for token in tokens] == [True, True]
        assert tokens[0][:6] != tokens[1][:6]  # nats-py's own share their first 12 characters
    finally:
        await bus.close()


# --- How Holdfast's client handles a denial ---


async def test_forbidden_operation_fails_at_once_and_names_the_subject(server: SecuredServer) -> None:
    bus = await connect_user(server, "viewer")
    try:
        with pytest.raises(NotPermitted, match=r"pcie\.lab\.inject"):
            await bus.request("pcie.lab.inject", ReadRegisters(operations=()), InjectReply, timeout_s=3600.0)
        with pytest.raises(NotPermitted, match=r"fabric\.leases"):
            await bus.subscribe("pcie.lab.fabric.leases", ReadRegisters, lambda _: None)
        with pytest.raises(NotPermitted, match=r"owner\.lab\.dpc"):
            await bus.put("owner.lab.dpc", OwnershipRecord(owner="me", heartbeat=1), revision=0)
    finally:
        await bus.close()


async def test_service_cannot_impersonate_another(server: SecuredServer) -> None:
    bus = await connect_user(server, "aer")
    try:
        with pytest.raises(NotPermitted, match=r"hotplug\.open"):
            await bus.request("pcie.lab.fabric.hotplug.open", ReadRegisters(operations=()), OpenReply, timeout_s=3600.0)
        with pytest.raises(NotPermitted, match="recover"):
            await bus.serve("coordinator", {"pcie.lab.recover": (ReadRegisters, lambda _: None)})
    finally:
        await bus.close()


async def test_p10_forbidden_event_stays_pending(server: SecuredServer) -> None:
    bus = await connect_user(server, "aer")
    port = Address.parse("0000:3b:00.0")
    now = dt.datetime.now(dt.UTC)
    try:
        bus.publish_event(Event(what=EventType.RECOVERY_CLOSED, host="lab", port=port, seq=1, at=now, service="aer"))
        async with connect_as(server, "viewer") as viewer:
            events = await subscribe_queue(viewer, f"pcie.lab.*.{EventType.RECOVERY_CLOSED}")
            assert events.empty()
        assert bus.statistics().events_pending == 1
    finally:
        await bus.close()


async def test_users_wait_for_streams_that_they_may_not_create(tmp_path: Path) -> None:
    async with SecuredServer(tmp_path / "bus", make_keys(tmp_path / "keys")) as empty:
        waiting = asyncio.create_task(connect_user(empty, "viewer"))
        service = await connect_user(empty, "fabric-lab")
        client = await waiting
        assert await client.get("owner.lab.dpc") is None
        await client.close()
        await service.close()


async def test_simulator_needs_no_streams(tmp_path: Path) -> None:
    async with SecuredServer(tmp_path / "bus", make_keys(tmp_path / "keys")) as empty:
        bus = await connect_user(empty, "machine-lab")
        assert bus.statistics().connected
        await bus.close()

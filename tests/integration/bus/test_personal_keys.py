"""Personal keys: the NATS server tells the services who sent a request, and rejects a revoked key."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio
from click.testing import CliRunner
from nats.aio.client import Client, ServerVersion
from structlog.testing import capture_logs

from holdfast.services.console.app import app
from holdfast.shared.protocol import Reason, make_refusal
from holdfast.shared.protocol.requests import BreakLease
from holdfast.shared.runtime import Bus, BusAuthError, BusUnreachable, NoReply, Request, Requester, Settings, connect
from tests.integration.secured import SecuredServer, connect_as, make_keys

TIMEOUT_S: Final = 60.0


def run_keys(*arguments: str | Path) -> None:
    result = CliRunner().invoke(app, ["keys", *map(str, arguments)])
    assert result.exit_code == 0, result.output


@pytest_asyncio.fixture
async def server(tmp_path: Path) -> AsyncIterator[SecuredServer]:
    directory = make_keys(tmp_path / "keys", "lab", "other")
    run_keys("add", directory, "alice", "--may", "operate", "--hosts", "lab")
    async with SecuredServer(tmp_path / "bus", directory) as running:
        yield running


@pytest.mark.parametrize(("key", "name"), [("operator-alice@lab", "alice"), ("operator", "operator")])
async def test_caller_identity_comes_from_the_server_not_the_client(server: SecuredServer, key: str, name: str) -> None:
    callers: list[Requester | None] = []

    def handle(request: Request) -> None:
        callers.append(request.requester)
        replies.append(asyncio.ensure_future(request.respond(make_refusal(Reason.POLICY, "heard"))))

    replies: list[asyncio.Future[None]] = []
    service = await connect(Settings.from_env("coordinator", server.settings("coordinator-lab")), "coordinator")
    await service.serve("coordinator-lab", {"pcie.lab.break": (BreakLease, handle)})
    async with connect_as(server, key) as client:
        forged = {"Nats-Request-Info": '{"acc": "bob", "id": 1}'}
        for headers in (None, forged):
            assert (await client.request("pcie.lab.break", b'{"lease": "x"}', headers)).data
        assert await client.permitted_publishes(["pcie.other.break"]) == (
            {"pcie.other.break"} if name == "operator" else set()
        )
    assert callers[0] is not None
    assert callers[0].name == name
    assert callers[1] == callers[0]
    await service.close()


@pytest.mark.parametrize(
    ("version", "verified"),
    [
        *((old, False) for old in ("2.11.14", "2.12.5", "2.12.6-RC.1")),
        *((fixed, True) for fixed in ("2.11.15", "2.12.6", "2.14.0")),
    ],
)
async def test_identities_are_unverified_on_a_server_that_allows_forgery(
    server: SecuredServer, monkeypatch: pytest.MonkeyPatch, version: str, verified: bool
) -> None:
    monkeypatch.setattr(Client, "connected_server_version", ServerVersion(version))
    with capture_logs() as logged:
        service = await connect(Settings.from_env("coordinator", server.settings("coordinator-lab")), "coordinator")
    requests: asyncio.Queue[Request] = asyncio.Queue()
    await service.serve("coordinator-lab", {"pcie.lab.break": (BreakLease, requests.put_nowait)})
    async with connect_as(server, "operator-alice@lab") as client:
        reply = asyncio.ensure_future(client.request("pcie.lab.break", b'{"lease": "x"}'))
        request = await requests.get()
        await request.respond(make_refusal(Reason.POLICY, "received"))
        await reply
    await service.close()
    assert request.requester is not None
    assert request.requester.name == ("alice" if verified else "unverified:alice")
    assert any("2.15.3" in line.get("advice", "") for line in logged) is not verified


async def follow_events(bus: Bus) -> None:
    while True:
        with contextlib.suppress(BusUnreachable, NoReply):  # disconnected during a request
            async for _ in bus.read_events(("pcie.lab.*.lease.>",), follow=True):
                pass


async def test_client_with_revoked_key_is_disconnected_with_a_reason(server: SecuredServer) -> None:
    assert server.keys is not None
    async with contextlib.AsyncExitStack() as connections:
        service = await connect(Settings.from_env("coordinator", server.settings("coordinator")), "coordinator")
        connections.push_async_callback(service.close)
        alice = Settings.from_env("console", server.settings("operator-alice@lab"))
        bus = await connect(alice, "console", create_streams=False)
        connections.push_async_callback(bus.close)
        run_keys("revoke", server.keys, "alice")
        assert await bus.get("owner.lab.dpc") is None  # still authorized until the reload
        await server.reload()
        async with asyncio.timeout(TIMEOUT_S):
            with pytest.raises(BusAuthError, match=r"operator-alice@lab\.nk"):
                await follow_events(bus)

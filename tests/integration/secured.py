"""A nats-server configured by `keys init`, and plain connections to it as each of its users."""

import asyncio
import contextlib
import datetime as dt
import signal
import ssl
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Final, Self

from nats.aio.client import Client
from nats.aio.msg import Msg

from holdfast.services.laboratory.stack import nats_server
from holdfast.shared.keys import store as _key_store
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.protocol import subjects
from holdfast.shared.runtime import public_key

START_TIMEOUT_S: Final = 60.0
STOP_GRACE_S: Final = 10.0
_MESSAGE_TIMEOUT_S: Final = 20
_VIOLATION: Final = "permissions violation"


def make_keys(directory: Path, *hosts: str, at: dt.datetime | None = None, days: int = 2) -> Path:
    """Create keys as `keys init` would at time `at`, and return the directory."""
    now = at or dt.datetime.now(dt.UTC)
    existing = _key_store.read_keys(directory)
    _key_store.write_keys(
        directory, _key_store.generate_missing_keys(existing, hosts or ("lab",), ("nats",), days, now)
    )
    return directory


class SecuredServer:
    """One nats-server with JetStream, TLS and users."""

    def __init__(self, directory: Path, keys: Path | None, port: int | None = None) -> None:
        self._directory = directory
        self.keys = keys
        self._port = port
        self._process: ChildProcess
        self.url = ""

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Start the server. After a restart it listens on the same port."""
        self._directory.mkdir(parents=True, exist_ok=True)
        command = nats_server.write_config_and_build_command(self._directory, self._port, self.keys)
        self._process = await ChildProcess.start(
            "nats",
            command,
            nats_server.server_environment(),
            on_line=lambda *_: None,
            is_ready=nats_server.is_ready_line,
        )
        self.url = nats_server.parse_listen_url(await self._process.wait_ready(START_TIMEOUT_S))
        self._port = int(self.url.rpartition(":")[2])

    async def stop(self) -> None:
        """Stop the server."""
        await self._process.stop(STOP_GRACE_S)

    async def reload(self) -> None:
        """Have the running server reload the current content of `keys`."""
        nats_server.write_config_and_build_command(self._directory, None, self.keys)
        self._process.send_signal(signal.SIGHUP)

    def settings(self, user: str) -> dict[str, str]:
        """Return the environment with which a service connects as `user`."""
        assert self.keys is not None
        return {
            "HOLDFAST_NATS_URL": self.url,
            "HOLDFAST_NATS_CREDENTIAL": str(self.keys / f"{user}.nk"),
            "HOLDFAST_NATS_CA": str(self.keys / "ca.pem"),
        }

    def inbox(self, user: str) -> str:
        """Return the inbox prefix of `user`."""
        assert self.keys is not None
        return subjects.inbox_prefix(public_key((self.keys / f"{user}.nk").read_bytes().strip()))


class PlainClient:
    """A plain nats-py client, without any Holdfast code between it and the server."""

    def __init__(self, client: Client, inbox: str) -> None:
        self.client = client
        self.inbox = inbox
        self.violations: list[str] = []

    async def permitted_publishes(self, subjects: Iterable[str]) -> set[str]:
        """Publish to each subject in turn, and return those that the server accepted."""
        return {subject for subject in subjects if await self._can_publish(subject)}

    async def permitted_subscriptions(self, subjects: Iterable[str]) -> set[str]:
        """Subscribe to each subject in turn, and return those that the server accepted."""
        return {subject for subject in subjects if await self._can_subscribe(subject)}

    async def send(self, subject: str, data: bytes, reply: str = "", headers: dict[str, str] | None = None) -> None:
        """Publish, and wait until the server has processed the message."""
        await self.client.publish(subject, data, reply=reply, headers=headers)
        await self.flush()

    async def request(self, subject: str, data: bytes, headers: dict[str, str] | None = None) -> Msg:
        """Send a request and return the reply."""
        return await self.client.request(subject, data, timeout=_MESSAGE_TIMEOUT_S, headers=headers)

    async def _can_publish(self, subject: str) -> bool:
        self.violations.clear()
        await self.send(subject, b"")
        return not self.violations

    async def _can_subscribe(self, subject: str) -> bool:
        self.violations.clear()
        subscription = await self.client.subscribe(subject)
        await self.flush()
        await subscription.unsubscribe()
        return not self.violations

    async def flush(self) -> None:
        """Wait until the server has processed everything that was sent."""
        # nats-py's first PING may overtake what is still queued; the second comes after it.
        await self.client.flush(_MESSAGE_TIMEOUT_S)
        await self.client.flush(_MESSAGE_TIMEOUT_S)

    async def on_error(self, error: Exception) -> None:
        if _VIOLATION in str(error):
            self.violations.append(str(error))


@contextlib.asynccontextmanager
async def connect_as(server: SecuredServer, user: str) -> AsyncIterator[PlainClient]:
    """Connect as one of the server's users."""
    assert server.keys is not None
    async with connect_to(server.url, server.keys, user) as connected:
        yield connected


@contextlib.asynccontextmanager
async def connect_to(url: str, keys: Path, user: str) -> AsyncIterator[PlainClient]:
    """Connect as one of the users of these keys."""
    seed = (keys / f"{user}.nk").read_bytes().strip()
    connected = PlainClient(Client(), subjects.inbox_prefix(public_key(seed)))
    await connected.client.connect(
        url,
        nkeys_seed_str=seed.decode(),
        tls=ssl.create_default_context(cafile=keys / "ca.pem"),
        inbox_prefix=connected.inbox,
        error_cb=connected.on_error,
        allow_reconnect=False,
    )
    try:
        yield connected
    finally:
        await connected.client.close()


async def subscribe_queue(client: PlainClient, subject: str) -> asyncio.Queue[Msg]:
    """Subscribe, and return the queue in which the messages arrive."""
    queue: asyncio.Queue[Msg] = asyncio.Queue()
    await client.client.subscribe(subject, cb=queue.put)
    await client.flush()
    return queue


async def next_message(queue: asyncio.Queue[Msg]) -> Msg:
    """Wait for the next message."""
    async with asyncio.timeout(_MESSAGE_TIMEOUT_S):
        return await queue.get()

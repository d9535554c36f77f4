"""A single connection for requests to the server's own APIs, with a key that is in no file. It does not reconnect."""

import contextlib
import ssl
from collections.abc import AsyncIterator
from typing import Final

import nats.errors
from nats.aio.client import Client

from holdfast.shared.protocol import subjects
from holdfast.shared.runtime._exit_codes import EXIT_BAD_CREDENTIAL, EXIT_UNTRUSTED

from ._bus import BusAuthError, BusUnreachable, NoReply
from ._nkeys import public_key

_TIMEOUT_S: Final = 20


class AdminConnection:
    """An open connection."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.server_id: Final = str(client._server_info["server_id"])  # noqa: SLF001 - nats-py does not expose it

    async def request(self, subject: str, payload: bytes = b"") -> bytes:
        """Return the payload of the reply. Raises NoReply."""
        try:
            return (await self._client.request(subject, payload, timeout=_TIMEOUT_S)).data
        except nats.errors.Error as error:
            raise NoReply(str(error)) from error

    async def publish(self, subject: str, payload: bytes) -> None:
        """Return when the server has received the message. Raises NoReply."""
        try:
            await self._client.publish(subject, payload)
            await self._client.flush(_TIMEOUT_S)
        except nats.errors.Error as error:
            raise NoReply(str(error)) from error


@contextlib.asynccontextmanager
async def connect_admin(url: str, tls: ssl.SSLContext, seed: bytes) -> AsyncIterator[AdminConnection]:
    """Connect to one server. Raises BusUnreachable or BusAuthError, with the bare reason as its message."""
    client = Client()
    errors = list[Exception]()

    async def record(error: Exception) -> None:  # nats-py requires a coroutine
        errors.append(error)

    try:
        await client.connect(
            url,
            nkeys_seed_str=seed.decode(),
            inbox_prefix=subjects.inbox_prefix(public_key(seed)),
            tls=tls,
            allow_reconnect=False,
            max_reconnect_attempts=1,
            reconnect_time_wait=0,
            connect_timeout=_TIMEOUT_S,
            error_cb=record,
        )
    except (OSError, nats.errors.Error) as error:
        cause = errors[0] if errors else error
        if isinstance(cause, ssl.SSLCertVerificationError):
            raise BusAuthError(cause.verify_message, EXIT_UNTRUSTED) from error
        if "authorization violation" in str(cause).lower():
            raise BusAuthError(str(cause), EXIT_BAD_CREDENTIAL) from error
        raise BusUnreachable(str(cause) or "timed out") from error
    try:
        yield AdminConnection(client)
    finally:
        await client.close()

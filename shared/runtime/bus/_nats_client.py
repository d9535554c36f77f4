"""A nats-py client tuned for a control system: it fails fast, buffers nothing and reconnects forever.

It makes eleven changes to nats-py (2.16 and 2.17), each in the only place where it can be made:

- Data that was unsent when the connection broke is discarded, so that a command is not executed seconds later.
- A reconnect does not wait for a frozen peer to accept the bytes that are still in the socket.
- The send queue is bounded. nats-py does not bound it when its reconnect buffer is disabled.
- A flush waits for everything sent before it. In nats-py the PING overtakes queued data, so a subscription or endpoint
  may not exist yet when the flush returns (1 request in 30 was not delivered).
- A write to a socket that has just closed is dropped like other unsent data, instead of raising in the sender.
- No credential is sent over a connection that should be encrypted but is not.
- Our SSL context is used if the server requires TLS, even if we do not. From 2.17 on, passing a context to `connect`
  makes TLS mandatory.
- An operation that the server does not permit fails at once instead of timing out.
- Several requests can be sent in one write, without a task for each.
- Reply subjects cannot be guessed. Otherwise any client could name one and make a service reply to it.
- All connections of a machine send their PINGs together with the heartbeats, so that an idle server wakes up once.
"""

import asyncio
import contextlib
import re
import secrets
import ssl
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

import nats.errors
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.nuid import NUID

from holdfast.shared.protocol.subjects import is_optional
from holdfast.shared.runtime import timeouts
from holdfast.shared.runtime._crashes import report_crash
from holdfast.shared.runtime._library_log import library_log
from holdfast.shared.runtime._settings import Settings, TlsMode
from holdfast.shared.runtime._tasks import sleep_until_tick

from . import _nats_security as security
from ._bus import UNAUTHENTICATED_SERVER_WARNING, BusAuthError

# That of the default heartbeats. A frozen server is noticed 2 to 3.7 s after it has stopped.
PING_INTERVAL_S: Final = timeouts.IDLE_TICK_S
PONG_TIMEOUT_S: Final = 2.0
RECONNECT_WAIT_S: Final = 0.2
CONNECT_TIMEOUT_S: Final = 2
_CANCEL_RETRY_S: Final = 0.1
DRAIN_TIMEOUT_S: Final = 2
FLUSH_TIMEOUT_S: Final = 2
MAX_UNSENT_BYTES: Final = 1 << 20  # queued but not yet taken by the socket
_PING_COMMAND: Final = b"PING\r\n"
_CONNECTION_WARNING_INTERVAL_S: Final = 3.0
_PERMISSION_VIOLATION_PATTERN: Final = re.compile(r'permissions violation for (publish|subscription) to "([^"]*)"')
_SUBSCRIPTION_VIOLATION_WORD: Final = "subscription"
_MAX_LOGGED_VIOLATIONS: Final = 256  # a client that invents reply subjects could cause any number


class NatsPermissionError(nats.errors.Error):
    """The server does not allow this credential to publish or subscribe to a subject."""


class _RandomInboxTokens(NUID):
    """Generates random reply tokens. Those of nats-py count up, so the next one can be predicted.

    A stolen credential may not publish to another user's inbox, but JetStream and shared services reply to whatever
    subject a request names. Only this token keeps such a reply from being mistaken for the awaited one.
    """

    def next(self) -> bytearray:
        """Return 128 random bits in 22 characters, the token length that nats-py assumes."""
        return bytearray(secrets.token_urlsafe(16), "ascii")


class PatchedNatsClient(Client):
    """The nats-py client with the changes listed above, and counters for its errors."""

    def __init__(self, *, retry_after_auth_error: bool = True) -> None:
        """Create the client.

        Without `retry_after_auth_error`, a rejected reconnect is final: `auth_error` holds the reason, and all calls
        fail.
        """
        super().__init__()
        self._retry_after_auth_error = retry_after_auth_error
        self.auth_error: BusAuthError | None = None
        self.before_write: Callable[[], None] = lambda: None  # a task that this wakes can still join the write
        self._nuid = _RandomInboxTokens()
        self.slow_consumer_count = 0
        self.closed = asyncio.Event()  # closed permanently: no reconnect follows
        self._logged_outage_causes: set[str] = set()
        self._last_warning_time: float | None = None
        self._redacted_url = ""
        self._shutting_down = False
        self._opening = False  # until the first connection succeeds
        self._auth_failure_count = 0  # attempts on which a credential or certificate was rejected
        self._security: security.SecurityConfig | None = None  # set by `open`
        self._subject_by_awaited_reply: dict[asyncio.Future[Msg], str] = {}
        self._violations: set[tuple[str, str]] = set()

    async def open(self, settings: Settings, name: str) -> None:
        """Connect, retrying indefinitely. The caller bounds this with a timeout.

        Raises BusAuthError if a credential or certificate is wrong, since retrying would not help.
        """
        self._security = config = security.load_security_config(settings)
        self._redacted_url = settings.nats_url_shown
        self._settings = settings
        self._opening = True
        connecting = self.connect(
            list(settings.servers),
            name=name,
            nkeys_seed_str=config.seed,
            inbox_prefix=config.inbox_prefix,
            tls=config.tls_context if config.tls_required else None,
            error_cb=self._on_error,
            disconnected_cb=self._on_disconnected,
            reconnected_cb=self._on_reconnected,
            closed_cb=self._on_closed,
            max_reconnect_attempts=-1,
            reconnect_time_wait=RECONNECT_WAIT_S,  # type: ignore[arg-type]  # only passed to sleep
            connect_timeout=CONNECT_TIMEOUT_S,
            pending_size=-1,
            drain_timeout=DRAIN_TIMEOUT_S,
        )
        await _await_with_reliable_cancel(connecting)
        self._opening = False
        self._logged_outage_causes.clear()
        if self.is_server_unauthenticated:
            library_log.warning(UNAUTHENTICATED_SERVER_WARNING, url=self._redacted_url)

    async def confirm_subscriptions(self, subjects: Sequence[str]) -> None:
        """Wait until the server has processed all subscriptions. Raises NatsPermissionError if it denied all of these.

        That indicates another user's credential. Permissions that an earlier release wrote lack only some subjects.
        """
        await self.flush(FLUSH_TIMEOUT_S)
        if subjects and self.denied_subscriptions.issuperset(map(str.lower, subjects)):
            raise NatsPermissionError(_permission_denied_message(_SUBSCRIPTION_VIOLATION_WORD, subjects[0]))

    @property
    def denied_subscriptions(self) -> set[str]:
        """The denied subjects, in lower case. nats-py subscribes to them again after each reconnect."""
        return {subject for verb, subject in self._violations if verb == _SUBSCRIPTION_VIOLATION_WORD}

    async def start_request(self, subject: str, payload: bytes, headers: dict[str, Any] | None) -> asyncio.Future[Msg]:
        """Send a request and return a future for its reply. Cancel the future to abandon the request."""
        if not self._resp_sub_prefix:
            await self._init_request_sub()
        assert self._resp_sub_prefix
        token = self._nuid.next().decode()
        answer = asyncio.get_running_loop().create_future()

        def forget(_: object) -> None:
            self._resp_map.pop(token, None)
            del self._subject_by_awaited_reply[answer]

        self._resp_map[token] = answer
        self._subject_by_awaited_reply[answer] = subject
        answer.add_done_callback(forget)
        try:
            await self.publish(subject, payload, self._resp_sub_prefix.decode() + token, headers)
        except BaseException:
            answer.cancel()
            raise
        return answer

    async def _request_new_style(
        self,
        subject: str,
        payload: bytes,
        timeout: float = 1,  # noqa: ASYNC109 - nats-py's name
        headers: dict[str, Any] | None = None,
    ) -> Msg:
        answer = await self.start_request(subject, payload, headers)
        timer = asyncio.get_running_loop().call_later(timeout, _time_out_reply, answer)
        try:
            return await answer
        finally:
            timer.cancel()

    @property
    def can_send(self) -> bool:
        """Whether the client is connected and its send queue has room."""
        return self.is_connected and not self.is_draining_pubs and self.pending_data_size < MAX_UNSENT_BYTES

    @property
    def server_name(self) -> str:
        """The name of the server of the last connection; empty before the first."""
        return str(self._server_info.get("server_name", ""))

    def abort(self) -> None:
        """Close the socket at once, discarding unsent data."""
        writer = getattr(self._transport, "_io_writer", None)
        if writer is not None:
            writer.transport.abort()

    async def shut_down(self, timeout_s: float) -> None:
        """Drain and close the connection within a bounded time, whatever the server does."""
        self._shutting_down = True
        closing = asyncio.ensure_future(self.drain() if self.is_connected else self.close())
        _, unfinished = await asyncio.wait({closing}, timeout=timeout_s)
        if unfinished:
            self.abort()
            closing.cancel()
            await asyncio.wait({closing}, timeout=timeout_s)
        elif (error := closing.exception()) is not None:
            library_log.debug("closing the connection", error=describe_error(error))

    async def _attempt_reconnect(self, *arguments: Any, **options: Any) -> None:
        """Reconnect. Releases of nats-py after 2.17 pass an argument."""
        self.abort()
        self._pending.clear()
        self._pending_data_size = 0
        self._violations.clear()  # the permissions may change; the new denials arrive before `_on_reconnected`
        # nats-py would wait for the aborted transport without a time limit, and report its error again.
        self._transport = None
        await super()._attempt_reconnect(*arguments, **options)

    async def _connect_to_server(self, server: Any) -> None:
        self.abort()  # nats-py leaks the socket if the server accepted but did not respond
        await super()._connect_to_server(server)

    async def _flush_pending(self, force_flush: bool = False) -> Any:
        self.before_write()
        # Once its flusher task has failed, nats-py writes in the caller's task until the reader notices the loss and
        # reconnects. uvloop raises RuntimeError for a closed socket.
        with contextlib.suppress(OSError, RuntimeError):
            return await super()._flush_pending(force_flush)

    async def _ping_interval(self) -> None:
        with contextlib.suppress(asyncio.CancelledError, RuntimeError, AttributeError):  # as in nats-py
            clock = asyncio.get_running_loop().time
            deadline = 0.0
            while True:
                await sleep_until_tick(PING_INTERVAL_S)
                if self._pings_outstanding:  # a PONG resets this
                    # Also after the deadline: if this process was frozen, the PONG has yet to be read.
                    await asyncio.sleep(max(deadline - clock(), PONG_TIMEOUT_S - PING_INTERVAL_S))
                if self.is_connected:
                    if self._pings_outstanding:
                        await self._process_op_err(nats.errors.StaleConnectionError())
                        return
                    if self._begin_ping():
                        self._pings_outstanding = 1
                        deadline = clock() + PONG_TIMEOUT_S
                        await self._send_ping()

    def _begin_ping(self) -> bool:
        """Return whether to test the connection in this interval."""
        return True

    async def _send_ping(self, future: asyncio.Future[bool] | None = None) -> None:
        self._pongs.append(future or asyncio.get_running_loop().create_future())
        await self._send_command(_PING_COMMAND)
        await self._flush_pending()

    def _connect_command(self) -> bytes:
        """Build the CONNECT command, which carries our key's signature, unless required TLS is missing."""
        if self._security is not None and self._security.tls_required and not self._is_encrypted:
            raise security.TlsMissingError
        self._mark_stream_encrypted()
        command: bytes = super()._connect_command()
        return command

    @property
    def is_server_unauthenticated(self) -> bool:
        """Whether we use a key without TLS, so that the server could be an impostor. False if TLS is `off`."""
        with_key = self._security is not None and self._security.seed is not None
        return with_key and not self._is_encrypted and self._settings.tls is TlsMode.AUTO

    @property
    def ssl_context(self) -> ssl.SSLContext:
        """The context that verifies the server's certificate, whichever side required TLS."""
        assert self._security is not None
        return self._security.tls_context

    @property
    def _is_encrypted(self) -> bool:
        writer = getattr(self._transport, "_io_writer", None)
        return writer is not None and writer.get_extra_info("ssl_object") is not None

    def _mark_stream_encrypted(self) -> None:
        """Mark the asyncio stream as TLS. nats-py does not, so asyncio would warn whenever TLS ends."""
        writer = getattr(self._transport, "_io_writer", None)
        if writer is not None and self._is_encrypted:
            if (protocol := writer.transport.get_protocol()) is None:
                raise ConnectionResetError("the server closed the connection after the TLS handshake")
            protocol._over_ssl = True  # noqa: SLF001 - no public way

    async def _on_error(self, error: Exception) -> None:
        if self._opening:
            self._raise_if_all_servers_reject(error)
        elif not self._retry_after_auth_error:
            self.auth_error = security.as_auth_error(error, self._redacted_url, self._settings) or self.auth_error
        if (violation := _PERMISSION_VIOLATION_PATTERN.search(str(error))) is not None:
            self._on_permission_violation(violation[1], violation[2])
        elif isinstance(error, nats.errors.SlowConsumerError):
            self.slow_consumer_count += 1
            library_log.warning("slow consumer", subject=error.subject, dropped=self.slow_consumer_count)
        elif isinstance(error, (OSError, asyncio.TimeoutError, nats.errors.Error)):
            self._log_connection_error(error)
        else:
            report_crash("handler crashed", error)

    def _raise_if_all_servers_reject(self, error: Exception) -> None:
        """While opening, give up once as many attempts were rejected as there are servers."""
        refused = security.as_auth_error(error, self._redacted_url, self._settings)
        if refused is None:
            return
        self._auth_failure_count += 1
        if self._auth_failure_count >= len(self._settings.servers):
            raise refused from error

    def _on_permission_violation(self, verb: str, subject: str) -> None:
        """Fail the requests to a denied subject, and log the denial once. `subject` is in lower case."""
        for future, request_subject in self._subject_by_awaited_reply.items():
            if verb != _SUBSCRIPTION_VIOLATION_WORD and request_subject.lower() == subject and not future.done():
                future.set_exception(NatsPermissionError(_permission_denied_message(verb, subject)))
        if (verb, subject) in self._violations:
            return
        # Denied subscriptions are few and are looked up later. Requesters can invent any number of reply subjects.
        if verb == _SUBSCRIPTION_VIOLATION_WORD or len(self._violations) < _MAX_LOGGED_VIOLATIONS:
            self._violations.add((verb, subject))
            if is_optional(subject):
                return
            library_log.error("not permitted", what=verb, subject=subject, url=self._redacted_url)

    def _log_connection_error(self, error: Exception) -> None:
        """Log an error of an open connection at most every few seconds, and each cause of an outage once."""
        now = asyncio.get_running_loop().time()
        if self.is_connected:
            if isinstance(error, nats.errors.UnexpectedEOF):  # the disconnection is logged next
                return
            if self._last_warning_time is None or now - self._last_warning_time >= _CONNECTION_WARNING_INTERVAL_S:
                self._last_warning_time = now
                library_log.warning("bus error", url=self._redacted_url, error=describe_error(error))
            return
        # A server that returns with another certificate or other keys is a new cause. All network errors are one.
        cause = str(security.as_auth_error(error, self._redacted_url, self._settings))
        if cause not in self._logged_outage_causes:
            self._logged_outage_causes.add(cause)
            library_log.warning("cannot connect to NATS, retrying", url=self._redacted_url, error=describe_error(error))

    async def _on_disconnected(self) -> None:
        if not self._shutting_down:
            library_log.warning("bus disconnected", url=self._redacted_url)

    async def _on_reconnected(self) -> None:
        self._logged_outage_causes.clear()
        library_log.info("bus reconnected", url=self._redacted_url)

    async def _on_closed(self) -> None:
        self.closed.set()


def _time_out_reply(answer: asyncio.Future[Msg]) -> None:
    if not answer.done():
        answer.set_exception(nats.errors.TimeoutError())


def _permission_denied_message(verb: str, subject: str) -> str:
    return f"permission denied by NATS: {verb} to {subject}"


def describe_error(error: BaseException | None) -> str:
    """Return an error's message, or its class name if the message is empty."""
    return str(error) or type(error).__name__


async def close_subscription(client: Client, subscription: Subscription) -> None:
    """Unsubscribe, unless the connection is closing anyway."""
    if client.is_closed or client.is_draining:
        return
    with contextlib.suppress(nats.errors.Error):
        await subscription.unsubscribe()


class SubscriptionGroup:
    """Several subscriptions that are closed together."""

    def __init__(self, client: PatchedNatsClient, subscriptions: list[Subscription]) -> None:
        self._client = client
        self._subscriptions = subscriptions

    def add(self, subscription: Subscription) -> None:
        """Add a subscription to the group."""
        self._subscriptions.append(subscription)

    async def close(self) -> None:
        """Stop delivery."""
        while self._subscriptions:
            await close_subscription(self._client, self._subscriptions.pop())


async def _await_with_reliable_cancel(work: Coroutine[Any, Any, None]) -> None:
    """Await `work`. If the caller is cancelled, keep cancelling `work` until it ends.

    One cancellation is not enough, because nats-py swallows `CancelledError` in several places.
    """
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    finally:
        while not task.done():
            task.cancel()
            await asyncio.wait({task}, timeout=_CANCEL_RETRY_S)

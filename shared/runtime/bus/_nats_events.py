"""Store events in JetStream, and read them without a JetStream consumer.

The reader fetches batches by sequence number and keeps no state in the server. After a server restart a consumer would
deliver nothing for 18 s; this reader is unaffected. Published messages only wake it, and the stream is authoritative.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from datetime import datetime
from typing import Final

import nats.errors
from msgspec.structs import replace
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.js.api import StreamInfo
from nats.js.errors import APIError, NoStreamResponseError

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.protocol import ProtocolError, decode, subjects
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.subjects import matches
from holdfast.shared.runtime._library_log import library_log
from holdfast.shared.runtime._tasks import wait_for_first

from ._bus import BusError, NoResponders
from ._nats_client import SubscriptionGroup
from ._nats_errors import translate_errors
from ._nats_fetch import stored_at, stream_sequence
from ._nats_stored import StoredEvents
from ._nats_streams import StreamManager
from ._outbox import EncodedEvent

_STORE_TIMEOUT_S: Final = 2.0
_EVENT_HEADERS: Final = {"Nats-Expected-Stream": subjects.EVENT_STREAM_NAME, "Content-Type": "application/msgpack"}
# A follower waits a moment after it is woken, so that it fetches a burst of events together. It then polls with
# backoff, because a message may wake it before the event is stored.
_COALESCE_DELAY_S: Final = 0.05
_MIN_POLL_INTERVAL_S: Final = 0.25
_MAX_POLL_INTERVAL_S: Final = 1.0


class EventWriter:
    """Stores events in the JetStream stream."""

    def __init__(self, streams: StreamManager) -> None:
        self._streams = streams

    async def store(self, events: Sequence[EncodedEvent], on_stored: Callable[[EncodedEvent], None]) -> None:
        """Send the events, or only the first, and call `on_stored` for each that the stream acknowledges.

        Raises BusError if an event was sent but not acknowledged. A standalone server stores a connection's messages in
        order, so all are sent at once. A cluster may lose one during a leader change and store the next, so there each
        event waits for the previous one.
        """
        await self._streams.ensure_exist()
        client = self._streams.client
        pending: dict[asyncio.Future[Msg], EncodedEvent] = {}
        try:
            with translate_errors(client, events[0].subject):
                for event in events[:1] if self._streams.clustered else events:
                    if self._streams.stores_subject(event.subject):
                        headers = {"Nats-Msg-Id": event.dedup_id, **_EVENT_HEADERS}
                        pending[await client.start_request(event.subject, event.data, headers)] = event
                    else:  # not stored, but subscribers get it; retrying would block all later events
                        await client.publish(event.subject, event.data)
                        on_stored(event)
                if pending:
                    await asyncio.wait(pending, timeout=_STORE_TIMEOUT_S)
                errors = {event: _publish_ack_error(answer) for answer, event in pending.items()}
                for event in (event for event in pending.values() if errors[event] is None):
                    on_stored(event)
                for error in filter(None, errors.values()):
                    raise error
        except NoResponders:
            self._streams.require_recheck()
            raise
        finally:
            for answer in pending:
                answer.cancel()


def _publish_ack_error(answer: asyncio.Future[Msg]) -> nats.errors.Error | None:
    """Return the error that nats-py would raise for a publish, or None if the stream stored the event."""
    if not answer.done():
        return nats.errors.TimeoutError()
    try:
        if not (data := answer.result().data):  # the server's own reply if nothing listens
            return NoStreamResponseError()
        if error := json.loads(data).get("error"):
            APIError.from_error(error)
    except nats.errors.Error as failure:
        return failure
    return None


class EventReader:
    """Reads the event stream forwards from a sequence number, or backwards from its end."""

    def __init__(self, streams: StreamManager) -> None:
        self._streams = streams
        self._stored = StoredEvents(streams)
        self.malformed_count = 0

    async def read(self, filters: tuple[str, ...], first: int, *, follow: bool) -> AsyncIterator[Event]:
        """Iterate over stored events from sequence number `first`, where 0 means the end of the stream.

        With `follow`, continue with new events, even across outages.
        """
        outages = (BusError,) if follow else ()
        woken = asyncio.Event()
        wake_subscriptions = await self._subscribe_wakeups(filters, woken) if follow else []
        async with AsyncExitStack() as stack:
            stack.push_async_callback(SubscriptionGroup(self._streams.client, wake_subscriptions).close)
            stream = await self._stored.read_stream_info()
            first = first or await self._stored.read_last_sequence(stream) + 1
            fetcher = await stack.enter_async_context(aclosing(await self._stored.open_fetcher(stream, filters)))
            backoff = Backoff(_MIN_POLL_INTERVAL_S, _MAX_POLL_INTERVAL_S)
            expects_events = False
            while True:
                if self._streams.client.auth_error is not None:
                    raise self._streams.client.auth_error
                woken.clear()
                batch: list[Msg] = []
                complete = True
                with suppress(*outages):
                    batch, complete = await fetcher.fetch(first)
                for message in batch:
                    first = stream_sequence(message) + 1
                    event = self._decode_if_matching(message, filters)
                    if event is not None:
                        yield event
                if not complete:
                    continue
                if not follow:
                    return
                if expects_events and not batch:
                    stream, first = await self._find_resume_position(stream, first)
                pause_s = backoff.next_delay_s()
                await wait_for_first(woken.wait(), timeout_s=pause_s)
                expects_events = woken.is_set() or pause_s == _MAX_POLL_INTERVAL_S
                if woken.is_set():
                    backoff.reset()
                    await asyncio.sleep(_COALESCE_DELAY_S)

    async def _find_resume_position(self, stream: StreamInfo, first: int) -> tuple[StreamInfo, int]:
        """Return the stream and the sequence number to continue at, which is 1 if the stream was recreated."""
        with suppress(BusError):
            current = await self._stored.read_stream_info()
            if current.created != stream.created:
                return current, 1
        return stream, first

    async def read_backwards(
        self, filters: tuple[str, ...], before: int | None, stored_after: datetime | None = None
    ) -> AsyncIterator[tuple[int, Event]]:
        """Iterate backwards from the end, or from before a sequence number. `stored_after`: see `Bus`."""

        def is_too_old(message: Msg) -> bool:
            # Both times must agree: an event may be stored late, and either clock may be wrong.
            if stored_after is None or stored_at(message) >= stored_after:
                return False
            with suppress(ProtocolError):
                event: Event = decode(message.data, Event)
                return event.at < stored_after
            return False

        async with aclosing(self._stored.search_backwards(filters, before, is_too_old)) as messages:
            async for message in messages:
                if is_too_old(message):
                    return
                if (event := self._decode_if_matching(message, filters)) is not None:
                    yield stream_sequence(message), event

    async def _subscribe_wakeups(self, filters: tuple[str, ...], woken: asyncio.Event) -> list[Subscription]:
        async def wake(_message: Msg) -> None:  # nats-py requires a coroutine
            woken.set()

        client = self._streams.client
        with translate_errors(client, "facts"):
            subscriptions = [await client.subscribe(subject, cb=wake) for subject in _wakeup_subjects(filters)]
            try:
                await client.confirm_subscriptions([subscription.subject for subscription in subscriptions])
            except BaseException:
                await SubscriptionGroup(client, subscriptions).close()
                raise
            return subscriptions

    async def read_last_sequence(self) -> int:
        """Return the sequence number of the last stored event."""
        return await self._stored.read_last_sequence(await self._stored.read_stream_info())

    def _decode_if_matching(self, message: Msg, filters: tuple[str, ...]) -> Event | None:
        assert message.headers is not None
        subject = message.headers["Nats-Subject"]
        if filters and not any(matches(pattern, subject) for pattern in filters):
            return None
        try:
            event: Event = decode(message.data, Event)
            if self._streams.is_hub:  # its subject names the link that sent it; the host may have been renamed since
                return replace(event, host=subject.split(".")[1])
            check_event_host(event, subject)
        except ProtocolError as error:
            self.malformed_count += 1
            library_log.warning("malformed event in the stream", subject=subject, error=str(error))
            return None
        return event


def check_event_host(event: Event, subject: str) -> None:
    """Raise ProtocolError unless an event names the host of its subject. NATS authorises only the subject."""
    if subject.split(".")[1:2] != [event.host]:
        raise ProtocolError(f"it claims to be from host {event.host!r}")


def _wakeup_subjects(filters: tuple[str, ...]) -> tuple[str, ...]:
    """Return the subjects that wake a follower. They may match more than the filters, which is harmless."""
    if not filters:
        return subjects.EVENT_SUBJECTS
    widened = (subjects.with_any_port(name) for pattern in filters for name in subjects.expand_event_pattern(pattern))
    return tuple(dict.fromkeys(widened))

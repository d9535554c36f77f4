"""Fetch stored messages with direct get (ADR-31, nats-server 2.11), which keeps no state in the server."""

import asyncio
import json
from collections.abc import Mapping
from datetime import datetime
from math import inf
from typing import Final, NamedTuple

from nats.aio.msg import Msg
from nats.aio.subscription import Subscription

from holdfast.shared.protocol import subjects

from ._bus import NoReply, NoResponders
from ._nats_client import close_subscription
from ._nats_errors import translate_errors
from ._nats_streams import StreamManager

BATCH_SIZE: Final = 256
_BATCH_TIMEOUT_S: Final = 2.0
_MAX_SUBJECT_PATTERNS: Final = 8
_EVENT_SUBJECT_TOKENS: Final = 5  # pcie, host, port, category and event name
_STATUS_OK: Final = "200"  # stands for the reply to a request without `batch`, which has no status
_STATUS_END_OF_BATCH: Final = "204"
_STATUS_NOT_FOUND: Final = "404"


class _Reply(NamedTuple):
    """The reply to one request, as far as it has arrived."""

    is_batch: bool
    messages: list[Msg]
    status: asyncio.Future[str]


class BatchFetcher:
    """Fetches batches of the messages that match some filters, through a single inbox."""

    def __init__(
        self,
        streams: StreamManager,
        filters: tuple[str, ...],
        subject: str = f"$JS.API.DIRECT.GET.{subjects.EVENT_STREAM_NAME}",
        *,
        max_patterns: int = _MAX_SUBJECT_PATTERNS,
    ) -> None:
        self._streams = streams
        self._subject = subject
        self._last_sequence_by_pattern = dict.fromkeys(_covering_patterns(filters, max_patterns), inf)
        self._has_fixed_end = False
        self._inbox = ""
        self._subscription: Subscription | None = None
        self._reply_by_request_id: dict[str, _Reply] = {}
        self._request_count = 0

    async def fetch(self, first: int, limit: int = BATCH_SIZE) -> tuple[list[Msg], bool]:
        """Return the next messages from `first` on, in order, and whether the end of the stream was reached."""
        patterns = [pattern for pattern, last in self._last_sequence_by_pattern.items() if last >= first]
        # The requests run at different moments, and only what was stored before the first is sure to be in its reply.
        stable_until = await self._read_end() if len(patterns) > 1 and not self._has_fixed_end else inf
        batches = await self._request_all(*({"seq": first, "batch": limit, "next_by_subj": item} for item in patterns))
        # A full batch may be followed by more messages, so results beyond its end could have gaps.
        complete_until = min((stream_sequence(batch[-1]) for batch in batches if len(batch) >= limit), default=inf)
        by_sequence = {stream_sequence(message): message for batch in batches for message in batch}
        last = min(complete_until, stable_until)
        messages = [by_sequence[sequence] for sequence in sorted(by_sequence) if sequence <= last]
        return messages, complete_until == inf and len(messages) == len(by_sequence)

    async def _read_end(self) -> int:
        newest = await self.fetch_newest()
        return 0 if newest is None else stream_sequence(newest)

    async def fetch_newest(self) -> Msg | None:
        """Return the last message of the stream, whatever its subject."""
        (reply,) = await self._request_all({"last_by_subj": ">"})
        return reply[0] if reply else None

    async def fetch_oldest(self) -> Msg | None:
        """Return the first message of the stream, whatever its subject."""
        (reply,) = await self._request_all({"seq": 1, "next_by_subj": ">"})
        return reply[0] if reply else None

    async def fetch_last(self) -> list[Msg]:
        """Return the last message of each pattern from the index, in order. `fetch` may then omit newer ones."""
        patterns = tuple(self._last_sequence_by_pattern)
        replies = await self._request_all(*({"last_by_subj": pattern} for pattern in patterns))
        last = {pattern: reply[0] for pattern, reply in zip(patterns, replies, strict=True) if reply}
        self._last_sequence_by_pattern = {pattern: stream_sequence(message) for pattern, message in last.items()}
        self._has_fixed_end = True
        return sorted(last.values(), key=stream_sequence)

    async def fetch_at(self, sequence: int) -> Msg | None:
        """Return the message with this sequence number, whatever its subject; None if it has expired."""
        (reply,) = await self._request_all({"seq": sequence})
        return reply[0] if reply else None

    async def aclose(self) -> None:
        """Unsubscribe from the inbox."""
        if self._subscription is not None:
            await close_subscription(self._streams.client, self._subscription)

    async def _request_all(self, *queries: Mapping[str, object]) -> list[list[Msg]]:
        await self._streams.ensure_exist()
        if self._subscription is None:
            with translate_errors(self._streams.client, self._subject):
                self._inbox = self._streams.client.new_inbox()
                self._subscription = await self._streams.client.subscribe(f"{self._inbox}.*", cb=self._collect)
        return await asyncio.gather(*map(self._request, queries))

    async def _request(self, query: Mapping[str, object]) -> list[Msg]:
        client = self._streams.client
        self._request_count += 1
        request_id = str(self._request_count)
        reply = _Reply("batch" in query, [], asyncio.get_running_loop().create_future())
        with translate_errors(client, self._subject):
            self._reply_by_request_id[request_id] = reply
            try:
                await client.publish(self._subject, json.dumps(query).encode(), reply=f"{self._inbox}.{request_id}")
                async with asyncio.timeout(_BATCH_TIMEOUT_S):
                    status = await reply.status
            except TimeoutError as error:
                raise NoReply(f"{self._subject}: timed out") from error
            finally:
                del self._reply_by_request_id[request_id]
        if status in (_STATUS_OK, _STATUS_END_OF_BATCH, _STATUS_NOT_FOUND):
            return reply.messages
        self._streams.require_recheck()
        raise NoResponders(f"{self._subject}: status {status}")

    async def _collect(self, message: Msg) -> None:  # nats-py requires a coroutine
        reply = self._reply_by_request_id.get(message.subject.rpartition(".")[2])
        if reply is None or reply.status.done():
            return  # the request has timed out
        if (status := (message.headers or {}).get("Status")) is None:
            reply.messages.append(message)
        if status is not None or not reply.is_batch:
            reply.status.set_result(status or _STATUS_OK)


def stored_at(message: Msg) -> datetime:
    """Return when the server stored a message from a direct get, by its own clock."""
    assert message.headers is not None
    return datetime.fromisoformat(message.headers["Nats-Time-Stamp"])


def stream_sequence(message: Msg) -> int:
    """Return the sequence number of a message from a direct get."""
    assert message.headers is not None
    return int(message.headers["Nats-Sequence"])


def _merge_categories(filters: tuple[str, ...]) -> tuple[str, ...]:
    """Replace the filters of a port by one if they name every category. The stream stores nothing but events."""
    given = {*filters}

    def merge(pattern: str) -> str:
        port = ".".join(pattern.split(".")[:3])
        return f"{port}.>" if all(f"{port}.{name}.>" in given for name in subjects.EVENT_CATEGORIES) else pattern

    return tuple(map(merge, filters))


def _covering_patterns(filters: tuple[str, ...], max_patterns: int) -> tuple[str, ...]:
    """Return a few patterns that cover all the filters, because each request can name only one."""
    exact = [pattern.split(".") for pattern in _merge_categories(filters) or (">",)]
    # Another port's events of the same type are fewer than all events of these ports, among which may be a flood.
    any_port = [[*words[:2], "*", *words[3:]] if words[3:] else words for words in exact]
    for token_lists, tokens in (
        (exact, _EVENT_SUBJECT_TOKENS),
        (any_port, _EVENT_SUBJECT_TOKENS),
        (exact, 3),
        (exact, 2),
    ):
        patterns = dict.fromkeys(
            ".".join(words if len(words) <= tokens else [*words[:tokens], ">"]) for words in token_lists
        )
        if len(patterns) <= max_patterns:
            return tuple(patterns)
    return (">",)

"""Choose the streams that have the events of a read.

A host has one event stream. On a hub a read continues into the histories of the hosts, for the events which that stream
has dropped, and a limited key reads only those histories.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from math import inf
from typing import Final

from nats.aio.msg import Msg
from nats.js.api import StreamInfo

from holdfast.shared.protocol import subjects

from ._bus import NotPermitted
from ._nats_backwards import BackwardSearch
from ._nats_errors import translate_errors
from ._nats_fetch import BatchFetcher, stream_sequence
from ._nats_host_histories import HostHistories, select_filters
from ._nats_hub import list_hosts_with_history
from ._nats_streams import StreamManager

# A backward read requests only the patterns that have events, so it can afford more of them than a follower.
_MAX_BACKWARD_PATTERNS: Final = 128


class StoredEvents:
    """The stored messages of events, with the sequence numbers of the event stream."""

    def __init__(self, streams: StreamManager) -> None:
        self.streams: Final = streams
        self._oldest_by_host: dict[str, int] = {}  # no event in a host's history has a lower number

    async def read_stream_info(self) -> StreamInfo:
        """Return the state of the event stream."""
        await self.streams.ensure_exist()
        with translate_errors(self.streams.client, subjects.EVENT_STREAM_NAME):
            return await self.streams.jetstream.stream_info(subjects.EVENT_STREAM_NAME)

    async def read_last_sequence(self, stream: StreamInfo) -> int:
        """Return the sequence number of the last event that the key may read."""
        if not self.streams.has_limited_key:
            return stream.state.last_seq
        async with aclosing(HostHistories(self.streams, await self._select_hosts(stream, ()), ())) as histories:
            return max((await histories.read_ends(newest=True)).values(), default=0)

    async def read_oldest_sequence(self) -> int:
        """Return the number below which the event stream has dropped all messages."""
        async with aclosing(BatchFetcher(self.streams, ())) as fetcher:
            oldest = await fetcher.fetch_oldest()
        return (await self.read_stream_info()).state.first_seq if oldest is None else stream_sequence(oldest)

    async def select_with_older_events(self, hosts: list[str], sequence: float) -> list[str]:
        """Return the hosts whose history begins below a sequence number."""
        candidates = [host for host in hosts if self._oldest_by_host.get(host, 1) < sequence]
        async with aclosing(HostHistories(self.streams, candidates, ())) as histories:
            oldest_by_host = await histories.read_ends(newest=False)
        self._oldest_by_host |= oldest_by_host
        return [host for host, oldest in oldest_by_host.items() if oldest < sequence]

    async def open_fetcher(
        self, stream: StreamInfo, filters: tuple[str, ...]
    ) -> BatchFetcher | HostHistories | HubFetcher:
        """Return the fetcher for a forward read. The caller closes it. Raises NotPermitted."""
        hosts = await self._select_hosts(stream, filters)
        if self.streams.has_limited_key:
            return HostHistories(self.streams, hosts, filters)
        return HubFetcher(self, hosts, filters) if hosts else BatchFetcher(self.streams, filters)

    async def search_backwards(
        self, filters: tuple[str, ...], before: int | None, is_too_old: Callable[[Msg], bool]
    ) -> AsyncGenerator[Msg]:
        """Iterate over the messages, newest first. Raises NotPermitted."""
        stream = await self.read_stream_info()
        hosts = await self._select_hosts(stream, filters)
        end: float = inf if before is None else before
        if not self.streams.has_limited_key:
            sequences = range(max(stream.state.first_seq, 1), stream.state.last_seq + 1 if before is None else before)
            async with aclosing(BatchFetcher(self.streams, filters, max_patterns=_MAX_BACKWARD_PATTERNS)) as fetcher:
                async for message in BackwardSearch(fetcher, is_too_old).read(sequences):
                    end = stream_sequence(message)
                    yield message
            if not hosts:
                return
            end = min(end, await self.read_oldest_sequence())
            hosts = await self.select_with_older_events(hosts, end)
        histories = HostHistories(self.streams, hosts, filters, max_patterns=_MAX_BACKWARD_PATTERNS)
        async with aclosing(histories), aclosing(histories.read_backwards(end, is_too_old)) as messages:
            async for message in messages:
                yield message

    async def _select_hosts(self, stream: StreamInfo, filters: tuple[str, ...]) -> list[str]:
        """Return the hosts whose histories the filters select."""
        hosts = await list_hosts_with_history(self.streams, stream)
        named = {pattern.split(".")[1] for pattern in filters} - {"*", ">"} if self.streams.has_limited_key else set()
        if others := sorted(named.difference(hosts)):
            raise NotPermitted(f"the key may not read the events of {', '.join(others)}")
        return [host for host in hosts if select_filters(filters, host)]


class HubFetcher:
    """Fetches from the histories of some hosts until it has reached what the hub's event stream still has."""

    def __init__(self, stored: StoredEvents, hosts: list[str], filters: tuple[str, ...]) -> None:
        self._stored = stored
        self._hosts = hosts
        self._filters = filters
        self._events = BatchFetcher(stored.streams, filters)
        self._histories: HostHistories | None = None
        self._dropped = range(0)  # the sequence numbers that are read from them
        self._has_caught_up = False

    async def fetch(self, first: int) -> tuple[list[Msg], bool]:
        """Return the next messages, as `BatchFetcher.fetch` does."""
        if self._has_caught_up:
            return await self._events.fetch(first)
        if self._histories is None:
            return await self._fetch_unless_dropped(max(first, self._dropped.stop))
        batch, is_complete = await self._histories.fetch(max(first, self._dropped.start))
        dropped = [message for message in batch if stream_sequence(message) < self._dropped.stop]
        if is_complete or len(dropped) < len(batch):
            await self._histories.aclose()
            self._histories = None
        return dropped, False

    async def _fetch_unless_dropped(self, first: int) -> tuple[list[Msg], bool]:
        batch, is_complete = await self._events.fetch(first)
        oldest = await self._stored.read_oldest_sequence()  # only now, because a full stream keeps dropping events
        self._has_caught_up = first >= oldest
        end = min(oldest, stream_sequence(batch[0])) if batch else oldest
        if first >= end or not (hosts := await self._stored.select_with_older_events(self._hosts, end)):
            return batch, is_complete
        self._histories = HostHistories(self._stored.streams, hosts, self._filters)
        self._dropped = range(first, end)
        return [], False

    async def aclose(self) -> None:
        """Unsubscribe from the inboxes."""
        await self._events.aclose()
        if self._histories is not None:
            await self._histories.aclose()

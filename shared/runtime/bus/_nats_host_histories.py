"""Read the histories that a hub keeps for single hosts, as if they were its event stream.

That stream drops its oldest events whichever host has filled it, and a key that is limited to some hosts may not read
it. The history of a host copies its events from there, and each copy has the sequence number that it had in the event
stream. Callers use only those numbers, so a read can continue from one into the other.
"""

import asyncio
import heapq
import re
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, aclosing
from math import inf
from typing import Final

from nats.aio.msg import Msg

from holdfast.shared.protocol import subjects

from ._nats_backwards import BackwardSearch
from ._nats_fetch import BatchFetcher, stream_sequence
from ._nats_streams import StreamManager

_SOURCE_REGEX: Final = re.compile(r"\S+ (\d+)")  # the header Nats-Stream-Source: a stream and a sequence number


def select_filters(filters: tuple[str, ...], host: str) -> tuple[str, ...]:
    """Return the filters that can match the events of a host. No filters match all events."""
    return tuple(pattern for pattern in filters or ("pcie.>",) if pattern.split(".")[1] in {host, "*", ">"})


def _read_source_sequence(message: Msg) -> int:
    assert message.headers is not None
    match = _SOURCE_REGEX.match(message.headers.get("Nats-Stream-Source", ""))
    return int(match[1]) if match else 0


def _renumber(message: Msg) -> Msg:
    """Return a message with the sequence number that it had in the event stream."""
    assert message.headers is not None
    numbered = message.headers | {"Nats-Sequence": str(_read_source_sequence(message))}
    return Msg(message._client, message.subject, data=message.data, headers=numbered)  # noqa: SLF001 - no public way


async def _run_all(steps: Iterable[Awaitable[None]]) -> None:
    """Raise the first error only once all steps have ended, so that the caller can repeat them or close their state."""
    for error in await asyncio.gather(*steps, return_exceptions=True):
        if error is not None:
            raise error


class _History:
    """The history of one host, and the position of a forward read in it."""

    def __init__(self, fetcher: BatchFetcher) -> None:
        self.fetcher = fetcher
        self.next_own_sequence = 1
        self.unread: deque[Msg] = deque()
        self.is_complete = False

    async def locate(self, sequence: float) -> int:
        """Return this stream's own number of the first message that had at least this number in the event stream."""
        if sequence <= 1:
            return 1
        first, last = await self.fetcher.fetch_oldest(), await self.fetcher.fetch_newest()
        if first is None or last is None:
            return 1
        if _read_source_sequence(first) >= sequence:
            return stream_sequence(first)
        if _read_source_sequence(last) < sequence:
            return stream_sequence(last) + 1
        low, high = stream_sequence(first), stream_sequence(last)
        while high - low > 1:
            middle = (low + high) // 2
            message = await self.fetcher.fetch_at(middle)
            low, high = (
                (middle, high) if message is None or _read_source_sequence(message) < sequence else (low, middle)
            )
        return high

    async def seek(self, sequence: int) -> None:
        self.next_own_sequence = await self.locate(sequence)
        self.unread.clear()
        self.is_complete = False

    async def refill(self) -> None:
        if not self.unread and not self.is_complete:
            batch, self.is_complete = await self.fetcher.fetch(self.next_own_sequence)
            self.next_own_sequence = stream_sequence(batch[-1]) + 1 if batch else self.next_own_sequence
            self.unread.extend(map(_renumber, batch))

    async def read_backwards(self, before: float, is_too_old: Callable[[Msg], bool]) -> AsyncGenerator[Msg]:
        if (oldest := await self.fetcher.fetch_oldest()) is not None:
            own_sequences = range(stream_sequence(oldest), await self.locate(before))
            async for message in BackwardSearch(self.fetcher, is_too_old).read(own_sequences):
                if own_sequences.start <= stream_sequence(message) < own_sequences.stop:
                    yield _renumber(message)


class HostHistories:
    """One read, in one direction, of the histories of some hosts. `options` are those of BatchFetcher."""

    def __init__(self, streams: StreamManager, hosts: Iterable[str], filters: tuple[str, ...], **options: int) -> None:
        self._histories = {
            host: _History(BatchFetcher(streams, select_filters(filters, host), subjects.hub_history(host), **options))
            for host in hosts
        }
        self._next_sequence: int | None = None

    async def fetch(self, first: int) -> tuple[list[Msg], bool]:
        """Return the next messages, as `BatchFetcher.fetch` does.

        Each history keeps its position while the caller continues after the last message. So an event is not skipped
        if its copy is made after that of another host's later event.
        """
        histories = self._histories.values()
        if first != self._next_sequence:
            await _run_all(history.seek(first) for history in histories)
            self._next_sequence = first
        await _run_all(history.refill() for history in histories)
        incomplete = [history.unread for history in histories if not history.is_complete]
        last = min((stream_sequence(unread[-1]) if unread else 0 for unread in incomplete), default=inf)
        messages = []
        for history in histories:
            while history.unread and stream_sequence(history.unread[0]) <= last:
                messages.append(history.unread.popleft())
            history.is_complete &= bool(incomplete)  # after the end of all, each may have new messages
        messages.sort(key=stream_sequence)
        self._next_sequence = stream_sequence(messages[-1]) + 1 if messages else first
        return messages, not incomplete

    async def read_backwards(self, before: float, is_too_old: Callable[[Msg], bool]) -> AsyncGenerator[Msg]:
        """Iterate over the messages before a sequence number, newest first. `is_too_old`: see BackwardSearch."""
        async with AsyncExitStack() as stack:
            readers = [
                await stack.enter_async_context(aclosing(history.read_backwards(before, is_too_old)))
                for history in self._histories.values()
            ]
            heads: list[tuple[int, int, Msg]] = []

            async def advance(index: int) -> None:
                if (message := await anext(readers[index], None)) is not None:
                    heapq.heappush(heads, (-stream_sequence(message), index, message))

            await _run_all(map(advance, range(len(readers))))
            while heads:
                _, index, newest = heapq.heappop(heads)
                yield newest
                await advance(index)

    async def read_ends(self, *, newest: bool) -> dict[str, int]:
        """Return the sequence number of the oldest or newest event of each host that has one."""
        fetchers = (history.fetcher for history in self._histories.values())
        ends = await asyncio.gather(*(item.fetch_newest() if newest else item.fetch_oldest() for item in fetchers))
        return {host: _read_source_sequence(end) for host, end in zip(self._histories, ends, strict=True) if end}

    async def aclose(self) -> None:
        """Unsubscribe from the inboxes."""
        for history in self._histories.values():
            await history.fetcher.aclose()

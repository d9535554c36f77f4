"""Read what only a hub has: the hosts that have joined it, their summaries, and the state of their inboxes."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

import msgspec
from nats.aio.msg import Msg
from nats.js.api import StreamInfo

from holdfast.shared.protocol import ProtocolError, decode, subjects
from holdfast.shared.protocol.hosts import HostSummary
from holdfast.shared.runtime import timeouts

from ._bus import BusError, InboxState, ReceivedSummary
from ._nats_errors import STREAM_NOT_FOUND, translate_errors
from ._nats_fetch import BatchFetcher, stored_at, stream_sequence
from ._nats_streams import StreamManager

_FULL_FRACTION: Final = 0.95
_MAX_CONCURRENT_REQUESTS: Final = 32


class _Config(msgspec.Struct):
    max_bytes: int = 0


class _State(msgspec.Struct):
    bytes: int = 0
    last_ts: datetime | None = None


class _Source(msgspec.Struct):
    lag: int = 0


class _StreamInfo(msgspec.Struct):
    """A reply to STREAM.INFO. `ts` is the server's time, which nats-py does not decode; None in an error reply."""

    ts: datetime | None = None
    config: _Config = msgspec.field(default_factory=_Config)
    state: _State = msgspec.field(default_factory=_State)
    sources: tuple[_Source, ...] = ()
    error: dict[str, object] = {}


async def _request(streams: StreamManager, subject: str) -> Msg:
    with translate_errors(streams.client, subject):
        return await streams.client.request(subject, timeout=timeouts.JETSTREAM_REPLY_TIMEOUT_S)


async def _list_permitted_hosts(streams: StreamManager, make_subject: Callable[[str], str]) -> tuple[str, ...]:
    """Return the hosts for which a limited key may use a subject."""
    reply = msgspec.json.decode((await _request(streams, subjects.USER_INFO_SUBJECT)).data)
    prefix = make_subject("")
    permitted = reply["data"]["permissions"]["publish"]["allow"]
    return tuple(sorted(subject.removeprefix(prefix) for subject in permitted if subject.startswith(prefix)))


async def list_joined_hosts(streams: StreamManager) -> tuple[str, ...]:
    """Return the hosts whose events the hub copies, as far as the key is valid for them."""
    if streams.has_limited_key:
        return await _list_permitted_hosts(streams, subjects.hub_inbox)
    with translate_errors(streams.client, subjects.EVENT_STREAM_NAME):
        info = await streams.jetstream.stream_info(subjects.EVENT_STREAM_NAME)
    prefixes = (source.external.api for source in info.config.sources or () if source.external is not None)
    return tuple(sorted(prefix.split(".")[1] for prefix in prefixes))


async def list_hosts_with_history(streams: StreamManager, events: StreamInfo) -> tuple[str, ...]:
    """Return the hosts whose own history the key may read. There are none on a host, or on a hub of 0.11."""
    if streams.has_limited_key:
        return await _list_permitted_hosts(streams, subjects.hub_history)
    return tuple(filter(None, (events.config.metadata or {}).get(subjects.HUB_HOSTS_METADATA_KEY, "").split(",")))


async def read_inboxes(streams: StreamManager, hosts: Sequence[str]) -> dict[str, InboxState]:
    """Return the inboxes of these hosts. A hub of 0.11 reports none."""
    with translate_errors(streams.client, subjects.EVENT_STREAM_NAME):
        events = await streams.jetstream.stream_info(subjects.EVENT_STREAM_NAME)
    known = set(await list_hosts_with_history(streams, events))
    limit = asyncio.Semaphore(_MAX_CONCURRENT_REQUESTS)

    async def read(host: str) -> tuple[str, InboxState]:
        try:
            async with limit:
                reply = await _request(streams, subjects.hub_inbox(host))
        except BusError as error:
            return host, InboxState(error=str(error))
        return host, _to_inbox_state(msgspec.json.decode(reply.data, type=_StreamInfo))

    return dict(await asyncio.gather(*(read(host) for host in hosts if host in known)))


def _to_inbox_state(info: _StreamInfo) -> InboxState:
    if info.error.get("err_code") == STREAM_NOT_FOUND:
        return InboxState(exists=False)
    if info.ts is None or info.state.last_ts is None:
        return InboxState(error=str(info.error.get("description")))
    return InboxState(
        is_full=info.state.bytes > _FULL_FRACTION * info.config.max_bytes,
        lag=sum(source.lag for source in info.sources),
        idle_s=(info.ts - info.state.last_ts).total_seconds(),
    )


async def _fetch_summaries(streams: StreamManager) -> list[Msg]:
    if streams.has_limited_key:  # only the last of each host can be read without those of the others
        hosts = await list_joined_hosts(streams)
        replies = await asyncio.gather(*(_request(streams, subjects.hub_summary(host)) for host in hosts))
        return [reply for reply in replies if "Nats-Subject" in (reply.headers or {})]
    fetcher = BatchFetcher(streams, (), f"$JS.API.DIRECT.GET.{subjects.SUMMARY_STREAM_NAME}")
    messages: list[Msg] = []
    complete = False
    try:
        while not complete:
            batch, complete = await fetcher.fetch(stream_sequence(messages[-1]) + 1 if messages else 1)
            messages += batch
    finally:
        await fetcher.aclose()
    return messages


async def read_summaries(streams: StreamManager) -> tuple[ReceivedSummary, ...]:
    """Return the stored summaries, each host's oldest first. Their ages come from the hub's clock alone."""
    stream = subjects.EVENT_STREAM_NAME if streams.has_limited_key else subjects.SUMMARY_STREAM_NAME
    reply = await _request(streams, f"$JS.API.STREAM.INFO.{stream}")
    if (now := msgspec.json.decode(reply.data, type=_StreamInfo).ts) is None:
        raise BusError(f"the hub has no stream {stream}; run `holdfast hub init` there")
    messages = await _fetch_summaries(streams)
    summaries = []
    for message in messages:
        assert message.headers is not None
        host = message.headers["Nats-Subject"].split(".")[1]
        received = stored_at(message)
        age_s = (now - received).total_seconds()
        summary: HostSummary | None = None
        with suppress(ProtocolError):
            summary = decode(message.data, HostSummary)
        summaries.append(ReceivedSummary(host, received, age_s, summary))
    return tuple(summaries)

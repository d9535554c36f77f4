"""Read what only a hub has: the hosts that have joined it, and their summaries."""

from contextlib import suppress
from datetime import datetime

import msgspec
from nats.aio.msg import Msg

from holdfast.shared.protocol import ProtocolError, decode, subjects
from holdfast.shared.protocol.hosts import HostSummary
from holdfast.shared.runtime import timeouts

from ._bus import BusError, ReceivedSummary
from ._nats_errors import translate_errors
from ._nats_fetch import BatchFetcher, stored_at, stream_sequence
from ._nats_streams import StreamManager


class _StreamInfo(msgspec.Struct):
    """The server's time in a reply to STREAM.INFO, which nats-py does not decode. None in an error reply."""

    ts: datetime | None = None


async def list_joined_hosts(streams: StreamManager) -> tuple[str, ...]:
    """Return the hosts whose events the hub copies."""
    with translate_errors(streams.client, subjects.EVENT_STREAM_NAME):
        info = await streams.jetstream.stream_info(subjects.EVENT_STREAM_NAME)
    prefixes = (source.external.api for source in info.config.sources or () if source.external is not None)
    return tuple(sorted(prefix.split(".")[1] for prefix in prefixes))


async def read_summaries(streams: StreamManager) -> tuple[ReceivedSummary, ...]:
    """Return the stored summaries, oldest first. Their ages come from the hub's clock alone."""
    fetcher = BatchFetcher(streams, (), subjects.SUMMARY_STREAM_NAME)
    messages: list[Msg] = []
    complete = False
    try:
        with translate_errors(streams.client, subjects.SUMMARY_STREAM_NAME):
            subject = f"$JS.API.STREAM.INFO.{subjects.SUMMARY_STREAM_NAME}"
            reply = await streams.client.request(subject, timeout=timeouts.JETSTREAM_REPLY_TIMEOUT_S)
        if (now := msgspec.json.decode(reply.data, type=_StreamInfo).ts) is None:
            raise BusError(f"the hub has no stream {subjects.SUMMARY_STREAM_NAME}; run `holdfast hub init` there")
        while not complete:
            batch, complete = await fetcher.fetch(stream_sequence(messages[-1]) + 1 if messages else 1)
            messages += batch
    finally:
        await fetcher.close()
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

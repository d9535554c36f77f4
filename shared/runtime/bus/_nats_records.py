"""Key-value records as plain JetStream messages, avoiding the pitfalls of nats-py's key-value API.

Every write is conditional. A write that timed out is read back and compared, so that a lost acknowledgement is not
mistaken for a lost race. The bucket keeps one value per key and is read from its leader, because a replica may be
stale.

One stream holds all keys, so a write can be made conditional on the revision of *another* key, the ownership record.
Each heartbeat of the owner advances that revision, so even a write that was delayed in transit is rejected after the
next heartbeat.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import nats.js.errors
from nats.js import JetStreamContext, api

from holdfast.shared.protocol import Message, encode
from holdfast.shared.protocol.subjects import KV_SUBJECT_PREFIX, jetstream_api
from holdfast.shared.runtime import timeouts

from ._bus import KvRecordEntry, NoResponders, WrongRevision, write_and_confirm
from ._nats_errors import STREAM_NOT_FOUND, WRONG_LAST_SEQUENCE_CODES, translate_errors
from ._nats_streams import BUCKET_STREAM_NAME, StreamManager

_MAX_CONCURRENT_GETS: Final = 64
_EXPECTED_SEQUENCE_HEADER: Final = "Nats-Expected-Last-Subject-Sequence"
_EXPECTED_SUBJECT_HEADER: Final = "Nats-Expected-Last-Subject-Sequence-Subject"
_RECORD_NOTE_HEADER: Final = "Holdfast-Note"
_TOMBSTONE_HEADERS: Final = ("KV-Operation", "Nats-Marker-Reason")


class _Listing(NamedTuple):
    """The records below a prefix, read after the bucket had reached `revision`."""

    scope: tuple[object, ...]  # the bucket, the connection and the keys; revisions can be compared only within it
    revision: int
    entries: tuple[KvRecordEntry, ...]


class KvRecordStore:
    """Reads and writes the records in the key-value bucket."""

    def __init__(self, streams: StreamManager) -> None:
        self._streams = streams
        self._listing_by_prefix: dict[str, _Listing] = {}

    async def get(self, key: str) -> KvRecordEntry | None:
        """Read a record from the stream's leader. Return None if it does not exist or was deleted."""
        return _entry_unless_deleted(key, await self._last_message(KV_SUBJECT_PREFIX + key))

    async def put(self, key: str, message: Message, *, revision: int, note: str = "") -> int:
        """Write a record if its revision is still `revision` (0: it must not exist)."""
        value = encode(message)
        try:
            return await self._write(
                key, value, {_EXPECTED_SEQUENCE_HEADER: str(revision), **_note_header(note)}, previous_revision=revision
            )
        except WrongRevision:
            tombstone = None if revision else await self._last_message(KV_SUBJECT_PREFIX + key)
            if tombstone is None or _entry_unless_deleted(key, tombstone) is not None:
                raise
            assert tombstone.seq is not None
            # The key was deleted, so the write must name the revision of its tombstone.
            return await self._write(
                key,
                value,
                {_EXPECTED_SEQUENCE_HEADER: str(tombstone.seq), **_note_header(note)},
                previous_revision=tombstone.seq,
            )

    async def put_if_owner(
        self, key: str, message: Message, *, owner_key: str, owner_revision: int, note: str = ""
    ) -> int:
        """Write a record if the ownership record still has `owner_revision`, whatever the key's own revision."""
        headers = {
            _EXPECTED_SEQUENCE_HEADER: str(owner_revision),
            _EXPECTED_SUBJECT_HEADER: KV_SUBJECT_PREFIX + owner_key,
            **_note_header(note),
        }
        return await self._write(key, encode(message), headers, previous_revision=0)

    async def keys(self, prefix: str) -> tuple[KvRecordEntry, ...]:
        """List the records whose key starts with `prefix`, in the order of their keys.

        Each record takes a request, so they are read again only if one has changed since the previous call.
        """
        await self._streams.ensure_exist()
        reconnects = self._streams.client.stats["reconnects"]
        with self._reading(KV_SUBJECT_PREFIX + prefix) as jetstream:
            info = await jetstream.stream_info(BUCKET_STREAM_NAME, subjects_filter=f"{KV_SUBJECT_PREFIX}{prefix}>")
        names = sorted(subject.removeprefix(KV_SUBJECT_PREFIX) for subject in info.state.subjects or ())
        scope = (info.created, reconnects, names)
        known = self._listing_by_prefix.get(prefix)
        if known is not None and known.scope == scope and not await self._is_written_after(prefix, known.revision):
            return known.entries
        entries: list[KvRecordEntry | None] = []
        for first in range(0, len(names), _MAX_CONCURRENT_GETS):
            entries += await asyncio.gather(*map(self.get, names[first : first + _MAX_CONCURRENT_GETS]))
        listing = _Listing(scope, info.state.last_seq, tuple(entry for entry in entries if entry is not None))
        if names and not self._streams.is_hub:  # a hub does not notice that a host's store was restored
            self._listing_by_prefix[prefix] = listing
        return listing.entries

    async def _is_written_after(self, prefix: str, revision: int) -> bool:
        subjects = f"{KV_SUBJECT_PREFIX}{prefix}>"
        with self._reading(subjects) as jetstream:
            try:
                await jetstream.get_msg(BUCKET_STREAM_NAME, seq=revision + 1, subject=subjects, next=True)
            except nats.js.errors.NotFoundError as error:
                return error.err_code == STREAM_NOT_FOUND
        return True

    async def _last_message(self, subject: str) -> api.RawStreamMsg | None:
        await self._streams.ensure_exist()
        with self._reading(subject) as jetstream:
            try:
                return await jetstream.get_last_msg(BUCKET_STREAM_NAME, subject)
            except nats.js.errors.NotFoundError as error:
                if error.err_code == STREAM_NOT_FOUND:
                    self._streams.require_recheck()
                return None

    @contextmanager
    def _reading(self, subject: str) -> Iterator[JetStreamContext]:
        """Yield the JetStream that has a record. On a hub that is the one of its host, so it is never stale."""
        client = self._streams.client
        host = subject.removeprefix(KV_SUBJECT_PREFIX).partition(".")[2].partition(".")[0]
        try:
            with translate_errors(client, subject):
                yield (
                    client.jetstream(prefix=jetstream_api(host), timeout=timeouts.JETSTREAM_REPLY_TIMEOUT_S)
                    if self._streams.is_hub
                    else self._streams.jetstream
                )
        except NoResponders as error:
            if self._streams.is_hub:
                raise NoResponders(f"host {host!r} is not connected to the hub; see `holdfast hosts`") from error
            raise

    async def _write(self, key: str, value: bytes, headers: dict[str, str], *, previous_revision: int) -> int:
        await self._streams.ensure_exist()
        try:
            return await write_and_confirm(
                self._publish(KV_SUBJECT_PREFIX + key, value, headers),
                lambda: self.get(key),
                value,
                previous_revision=previous_revision,
            )
        except NoResponders:
            self._streams.require_recheck()
            raise

    async def _publish(self, subject: str, value: bytes, headers: dict[str, str]) -> int:
        with translate_errors(self._streams.client, subject):
            try:
                ack = await self._streams.jetstream.publish(
                    subject,
                    value,
                    timeout=timeouts.JETSTREAM_REPLY_TIMEOUT_S,
                    stream=BUCKET_STREAM_NAME,
                    headers=headers,
                )
            except nats.js.errors.APIError as error:
                if error.err_code not in WRONG_LAST_SEQUENCE_CODES:
                    raise
                raise WrongRevision(f"{subject}: {error.description}") from error
        return ack.seq


def _entry_unless_deleted(key: str, message: api.RawStreamMsg | None) -> KvRecordEntry | None:
    """Return the record, or None if the message marks a deleted or expired key."""
    if message is None or any(header in (message.headers or {}) for header in _TOMBSTONE_HEADERS):
        return None
    assert message.seq is not None
    note = (message.headers or {}).get(_RECORD_NOTE_HEADER, "")
    return KvRecordEntry(key=key, value=message.data or b"", revision=message.seq, note=note)


def _note_header(note: str) -> dict[str, str]:
    return {_RECORD_NOTE_HEADER: note} if note else {}

"""The context that a service gets for each host that it serves."""

import asyncio
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final

import msgspec
import structlog

from holdfast.shared.health import Assessment
from holdfast.shared.protocol import Message, decode, encode
from holdfast.shared.protocol.events import Event
from holdfast.shared.runtime._nondeterminism import random_id
from holdfast.shared.runtime._settings import Settings
from holdfast.shared.runtime._traces import get_trace_book
from holdfast.shared.runtime.bus import Bus, KvRecordEntry, WrongRevision
from holdfast.shared.runtime.logs import register_traces
from holdfast.shared.runtime.metrics import Metrics

from ._event_publisher import EventPublisher
from ._ownership import HostOwnership

_DEDUP_ID_BYTES: Final = 12


class _AttachedEvent(msgspec.Struct, frozen=True):
    """An encoded event that is stored in a record's note, and the id by which the stream deduplicates it."""

    dedup_id: str = msgspec.field(name="identity")
    encoded_event: bytes = msgspec.field(name="fact")


class ServiceContext:
    """The resources of one service for one host, valid for one period of ownership."""

    def __init__(
        self,
        service: str,
        host: str,
        bus: Bus,
        settings: Settings,
        ownership: HostOwnership | None,
        stopping: asyncio.Event | None = None,
        metrics: Metrics | None = None,
    ) -> None:
        self.service = service
        self.host = host
        self.bus = bus
        self.settings = settings
        self.ownership = ownership  # None if the service needs no ownership
        self.log = structlog.get_logger().bind(service=service, host=host)
        self.metrics = Metrics(service) if metrics is None else metrics
        self.traces = get_trace_book(bus, host)
        register_traces(host, self.traces)
        self.events = EventPublisher(bus, service, host, self.metrics)
        self._unconfirmed_events: dict[str, tuple[_AttachedEvent, ...]] = {}  # by key; perhaps not in the stream yet
        self._replay_needed = True  # a predecessor's events have not been replayed yet
        # Once this is set, accept no new work, finish the work that must not be interrupted, and return.
        self.stopping = asyncio.Event() if stopping is None else stopping
        self.not_ready_reason: str | None = "port registers have not been read yet"  # None while it is ready
        self.was_ready = False  # at least once, which proves that the credential is right
        self.ledger_health: Assessment | None = None  # only the fabric has a ledger
        # Returns why the service is degraded although it is ready; an empty string if it is not.
        self.describe_degradation: Callable[[], str] = lambda: ""

    def set_ready(self) -> None:
        """Report that the registers were read and requests are served. Idempotent.

        This logs the line that supervisors and tests wait for, and makes /readyz succeed.
        """
        self.was_ready = True
        if self.not_ready_reason is not None:
            self.not_ready_reason = None
            self.log.info("ready")

    def set_not_ready(self, why: str) -> None:
        """Report that the service is not ready, for the reason that /readyz will show. Logs the transition."""
        if self.not_ready_reason is None:
            self.log.warning("not ready", why=why)
        self.not_ready_reason = why

    async def put_if_owner(self, key: str, record: Message, event: Event | None = None, dedup_id: str = "") -> None:
        """Write a record if this instance still owns the host, then publish the event that belongs to it.

        The event is also stored in the record's note, so that a successor can publish it if this process dies in
        between. Raises WrongRevision if another instance owns the host. `dedup_id`: for an event that another service
        may publish too.
        """
        if self.ownership is None:
            raise WrongRevision(f"{key}: {self.service} does not own this host")
        if not self.bus.statistics().events_pending:
            self._unconfirmed_events.clear()
        unconfirmed = self._unconfirmed_events.get(key, ())
        if event is not None:
            unconfirmed = (*unconfirmed, _AttachedEvent(dedup_id or random_id(_DEDUP_ID_BYTES), encode(event)))

        def on_stored() -> None:
            if event is not None:
                self._unconfirmed_events[key] = unconfirmed
                self.events.publish_prepared(event, unconfirmed[-1].dedup_id)

        await self.ownership.put_if_owner(
            key, record, on_stored, note=msgspec.json.encode(unconfirmed).decode() if unconfirmed else ""
        )

    def decode_and_replay[R: Message](self, entries: Iterable[KvRecordEntry], kind: type[R]) -> tuple[R, ...]:
        """Decode the records. On the first call, also publish the events that a predecessor may not have.

        The stream may have some of those events already; it deduplicates them by id.
        """
        decoded = [(entry, record) for entry in entries if (record := entry.decode_as(kind)) is not None]
        if self._replay_needed and self.ownership is not None:
            published = self.ownership.published_revision
            unpublished = (
                ()
                if published is None
                else (entry for entry, _ in decoded if entry.revision > published and entry.note)
            )
            for entry in sorted(unpublished, key=attrgetter("revision")):
                for unconfirmed in self._decode_note(entry):
                    self.events.publish_prepared(decode(unconfirmed.encoded_event, Event), unconfirmed.dedup_id)
            self.ownership.mark_events_replayed(max((entry.revision for entry, _ in decoded), default=0))
            self._replay_needed = False
        return tuple(record for _, record in decoded)

    def _decode_note(self, entry: KvRecordEntry) -> tuple[_AttachedEvent, ...]:
        try:
            return msgspec.json.decode(entry.note, type=tuple[_AttachedEvent, ...])
        except msgspec.MsgspecError as error:  # skipped, like a malformed record
            self.log.warning("malformed record metadata skipped", key=entry.key, error=str(error))
            return ()

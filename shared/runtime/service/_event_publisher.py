"""Publish a service's events: each is numbered, timestamped, sent to NATS, counted and logged (P10)."""

from collections.abc import Callable
from datetime import datetime
from typing import Any

import structlog
from msgspec.structs import replace

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import to_builtins
from holdfast.shared.protocol.events import Event, EventData, EventType
from holdfast.shared.runtime._failpoints import hit_event_failpoints
from holdfast.shared.runtime._nondeterminism import wall_clock
from holdfast.shared.runtime._traces import current_trace_id, get_trace_book
from holdfast.shared.runtime.bus import Bus
from holdfast.shared.runtime.logs import event_log_level
from holdfast.shared.runtime.metrics import Metrics


class EventPublisher:
    """Publishes events about one host in the name of one service."""

    def __init__(self, bus: Bus, service: str, host: str, metrics: Metrics | None = None) -> None:
        self._bus = bus
        self._service = service
        self._host = host
        self._seq = 0
        self._traces = get_trace_book(bus, host)
        self.find_trace: Callable[[Event], str | None] = self._get_carried_trace  # of an event that brings none
        self._count_event = None if metrics is None else metrics.make_event_counter(host)
        self._log = structlog.get_logger().bind(service=service, host=host)

    def publish(
        self,
        data: EventData,
        port: Address,
        *,
        lease: str | None = None,
        cause: str | None = None,
        at: datetime | None = None,
        dedup_id: str = "",
    ) -> Event:
        """Publish an event about `port`. Never blocks: the event waits in the outbox until NATS is reachable.

        `at` is its time, if not now. Of two events with the same `dedup_id`, the stream keeps the first.
        """
        return self.publish_raw(
            data.event_type, to_builtins(data), port, lease=lease, cause=cause, at=at, dedup_id=dedup_id
        )

    def publish_raw(
        self,
        event_type: EventType,
        data: dict[str, Any],
        port: Address,
        *,
        lease: str | None = None,
        cause: str | None = None,
        at: datetime | None = None,
        dedup_id: str = "",
        trace_id: str | None = None,
    ) -> Event:
        """Publish an event whose data is already plain values, as the fabric's ledger stores it. See `publish`."""
        event = self._next_event(event_type, data, port, lease, cause, at, trace_id)
        self.publish_prepared(event, dedup_id)
        return event

    def prepare_event(
        self, data: EventData, port: Address, *, lease: str | None = None, cause: str | None = None
    ) -> Event:
        """Build an event without publishing it, so that it can be persisted first."""
        return self._next_event(data.event_type, to_builtins(data), port, lease, cause)

    def publish_prepared(self, event: Event, dedup_id: str) -> None:
        """Queue a complete event for NATS, count it and log it."""
        self._bus.publish_event(event, dedup_id)
        hit_event_failpoints(event.what, event.data)
        if self._count_event is not None:
            self._count_event(event)
        keys = {"port": str(event.port), "lease": event.lease, "cause": event.cause, "trace_id": event.trace_id}
        log_keys = {key: value for key, value in keys.items() if value is not None}
        self._log.log(event_log_level(event.what, event.data), event.what.value, **log_keys, **event.data)

    def _next_event(
        self,
        event_type: EventType,
        data: dict[str, Any],
        port: Address,
        lease: str | None,
        cause: str | None,
        at: datetime | None = None,
        trace_id: str | None = None,
    ) -> Event:
        self._seq += 1
        event = Event(
            what=event_type,
            host=self._host,
            port=port,
            service=self._service,
            seq=self._seq,
            at=at or wall_clock(),
            lease=lease,
            cause=cause,
            data=data,
            trace_id=trace_id,
        )
        if trace_id or event_type is EventType.ERROR_CORRECTABLE:
            return event
        return replace(event, trace_id=self.find_trace(event))

    def _get_carried_trace(self, event: Event) -> str | None:
        return self._traces.of_lease(event.lease) or current_trace_id.get()

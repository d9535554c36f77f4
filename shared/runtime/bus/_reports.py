"""The counters of a connection, and the summaries that it reads from a hub."""

from datetime import datetime

import msgspec

from holdfast.shared.protocol.hosts import HostSummary


class BusStatistics(msgspec.Struct, frozen=True):
    """Counters since the start."""

    reconnects: int
    malformed: int
    dropped_messages: int  # because too many arrived, or they had no reply subject
    events_pending: int  # in the outbox, not yet stored
    connected: bool
    server_unauthenticated: bool = False  # the client has a key, but the server has not proven its identity
    server_disk_full: bool = False  # the server runs on its reserve of disk space
    event_error: str = ""  # why events are not stored, after several attempts in a row have failed
    is_hub: bool = False  # the server runs no services, and relays requests to the servers of the hosts
    denied_subscriptions: tuple[str, ...] = ()  # subjects that the server's permissions lack


class ReceivedSummary(msgspec.Struct, frozen=True):
    """A summary on a hub, with its time and age by the hub's clock. `summary` is None if it is malformed."""

    host: str
    received_at: datetime
    age_s: float
    summary: HostSummary | None

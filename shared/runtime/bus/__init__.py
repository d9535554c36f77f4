"""The messaging interface (requests, events and key-value records), over NATS or in memory.

Only the modules named `_nats*` import nats-py. Nothing here knows PCI or interprets a message. Start with `_bus`, which
lists what is not guaranteed: delivery, uniqueness, order and freshness.
"""

from typing import TYPE_CHECKING

from holdfast.shared.base.lazy import make_lazy_getattr

from ._bus import (
    UNAUTHENTICATED_SERVER_WARNING,
    Bus,
    BusAuthError,
    BusError,
    BusStatistics,
    BusUnreachable,
    EndpointTable,
    KvRecordEntry,
    NoReply,
    NoResponders,
    NotPermitted,
    ReceivedSummary,
    Request,
    Requester,
    StoreRejected,
    Subscription,
    WriteIgnored,
    WrongRevision,
)

if TYPE_CHECKING:
    from ._nats import NatsBus, connect
    from ._nats_admin import AdminConnection, connect_admin
    from ._nkeys import new_seed, public_key
    from .memory import DeliveryDelays, MemoryBus, MemoryServer
else:  # a command needs one transport at most
    __getattr__ = make_lazy_getattr(
        __name__,
        {
            "._nats": ("NatsBus", "connect"),
            "._nats_admin": ("AdminConnection", "connect_admin"),
            "._nkeys": ("new_seed", "public_key"),
            ".memory": ("MemoryBus", "MemoryServer", "DeliveryDelays"),
        },
    )

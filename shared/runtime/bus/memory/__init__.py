"""An in-memory replacement for NATS, for simulations and tests: one server and its connections.

A `DeliveryDelays` function decides when each message arrives. Start with `_connection`, which implements `Bus`.
"""

from ._connection import MemoryBus
from ._server import DeliveryDelays, MemoryServer

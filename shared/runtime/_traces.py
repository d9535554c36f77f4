"""Give each event and log line the trace id of its cause: one id for one fault or operation (docs/reference/logs.md).

A service that handles a fault or request propagates its trace id, with `use_trace` or in a lease. Several services
detect a fault independently, before it has a lease. So every read of a port returns the ids of its latched events.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final
from weakref import WeakKeyDictionary

from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol.fabric import LeaseList, PortTrace
from holdfast.shared.protocol.trace_context import TRACE_ID_BYTES

from ._library_log import library_log
from ._nondeterminism import random_id

TRACE_MERGED_LOG_EVENT: Final = "trace.merged"
_MAX_LEASES: Final = 4096


class TraceBook:
    """One process's cache of the trace ids of a host's leases and ports."""

    def __init__(self) -> None:
        self.get_topology: Callable[[], Topology] = Topology
        self._by_lease: dict[str, str] = {}
        self._by_port: dict[Address, PortTrace] = {}

    def note_lease(self, lease: str, trace_id: str | None) -> None:
        """Record the trace of a lease."""
        if trace_id:
            self._by_lease[lease] = trace_id
            if len(self._by_lease) > _MAX_LEASES:
                del self._by_lease[next(iter(self._by_lease))]

    def note_reply(self, reply: LeaseList) -> None:
        """Record all traces in a reply of the fabric."""
        self._by_port.update(reply.traces)
        for retired in reversed(reply.retired):
            if self._by_lease.get(retired.lease.id) != retired.trace_id:
                self.note_lease(retired.lease.id, retired.trace_id)
        for lease in reply.leases:
            self.note_lease(lease.id, lease.trace_id)

    def of_lease(self, lease: str | None) -> str | None:
        """Return the trace of a lease, if it is known."""
        return self._by_lease.get(lease or "")

    def of_port(self, function: Address) -> PortTrace:
        """Return the ids of a function's port, as of the last read of that port."""
        topology = self.get_topology()
        port = topology.lease_address(function) if topology.find(function) else function
        if port not in self._by_port:
            self._by_port[port] = PortTrace(make_trace_id())
        return self._by_port[port]


_books_by_connection: Final = WeakKeyDictionary[object, dict[str, TraceBook]]()


def get_trace_book(connection: object, host: str) -> TraceBook:
    """Return the book of the service that uses this bus. A simulation runs many services in one process."""
    return _books_by_connection.setdefault(connection, {}).setdefault(host, TraceBook())


current_trace_id: Final = ContextVar[str | None]("trace_id", default=None)


@contextmanager
def use_trace(trace_id: str | None) -> Iterator[None]:
    """Give this id to the requests, events and log lines of the block, and of the tasks that it starts.

    Those that name a lease have the lease's id.
    """
    token = current_trace_id.set(trace_id)
    try:
        yield
    finally:
        current_trace_id.reset(token)


def make_trace_id() -> str:
    """Return a new trace id."""
    return random_id(TRACE_ID_BYTES)


def log_merge(host: str, port: Address, trace_id: str | None, into: str | None) -> None:
    """Log that a fault or operation goes on under the id of another, unless they have the same."""
    if trace_id and into and trace_id != into:
        library_log.info(TRACE_MERGED_LOG_EVENT, host=host, port=str(port), trace_id=trace_id, into_trace_id=into)

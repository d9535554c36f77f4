"""Find the trace id of an event or a log line: one id for one fault or operation (docs/reference/logs.md).

Several services notice a fault on their own, before it has a lease. So the fabric keeps an id ready for the next fault
of each port, and returns it with every read of that port. The fault's lease then stores that id.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import LeaseList, PortTrace
from holdfast.shared.protocol.trace_context import TRACE_ID_BYTES

from ._library_log import library_log
from ._nondeterminism import random_id, wall_clock

TRACE_MERGED_LOG_EVENT: Final = "trace.merged"
_MAX_LEASES: Final = 4096
# After its last sign, for how long a fault or operation may still have consequences at its port. This exceeds the
# grace periods for a removal and for the attention button.
_AFTERMATH_S: Final = 10.0
_LINK_AFTERMATH_S: Final = 1.0  # a link that drops later has a new fault
_ERRORS: Final = frozenset({EventType.CONTAINMENT_ENTERED, EventType.ERROR_FATAL, EventType.ERROR_NONFATAL})
# These begin a fault, unless they are a consequence of the previous one. All other events can only be that.
_AFTERMATH_S_BY_SIGN: Final = {
    EventType.LINK_DOWN: _LINK_AFTERMATH_S,
    EventType.ERROR_IGNORED: _LINK_AFTERMATH_S,
    EventType.CONTAINMENT_IGNORED: _LINK_AFTERMATH_S,
    EventType.SLOT_DEFERRED: _AFTERMATH_S,
    EventType.SLOT_BUTTON: _AFTERMATH_S,
    EventType.SLOT_LATCH: _AFTERMATH_S,
    EventType.SLOT_POWER_FAULT: _AFTERMATH_S,
}


class _Sign(NamedTuple):
    """The last sign of a fault or operation at a port."""

    at: float
    trace_id: str | None


_NO_SIGN: Final = _Sign(-inf, None)


class TraceBook:
    """One process's cache of the trace ids of a host's leases and ports."""

    def __init__(self) -> None:
        self.get_topology: Callable[[], Topology] = Topology
        self._by_lease: dict[str, str] = {}
        self._by_port: dict[Address, PortTrace] = {}
        self._last_signs: dict[Address, _Sign] = {}

    def note_lease(self, lease: str, trace_id: str | None) -> None:
        """Record the trace of a lease."""
        if trace_id:
            self._by_lease[lease] = trace_id
            if len(self._by_lease) > _MAX_LEASES:
                del self._by_lease[next(iter(self._by_lease))]

    def note_sign(self, port: Address, trace_id: str | None, age_s: float = 0.0) -> None:
        """Record that a fault or operation has been seen at a port, unless another has been seen there since."""
        at = _now() - age_s
        if trace_id and (not age_s or at >= self._last_signs.get(port, _NO_SIGN).at):
            self._last_signs[port] = _Sign(at, trace_id)

    def note_reply(self, reply: LeaseList) -> None:
        """Record all traces in a reply of the fabric."""
        self._by_port.update(reply.traces)
        oldest_first = [retired for retired in reversed(reply.retired) if retired.trace_id]
        for retired in oldest_first:
            if self._by_lease.get(retired.lease.id) != retired.trace_id:
                self.note_lease(retired.lease.id, retired.trace_id)
        if reply.traces:
            for port, last in {retired.lease.port: retired for retired in oldest_first}.items():
                self.note_sign(Address.parse(port), last.trace_id, reply.retired_age_s.get(last.lease.id, inf))
        for lease in reply.leases:
            self.note_lease(lease.id, lease.trace_id)

    def of_lease(self, lease: str | None) -> str | None:
        """Return the trace of a lease, if it is known."""
        return self._by_lease.get(lease or "")

    def find_current(self, function: Address, within_s: float = _AFTERMATH_S) -> str | None:
        """Return the trace of what is happening at a function or above it, or has just happened there."""
        path = self._list_path(function)
        if (known := self._by_port.get(path[0])) is not None and known.of_lease:
            return known.of_lease
        last = max((self._last_signs.get(port, _NO_SIGN) for port in path), key=lambda sign: sign.at)
        return last.trace_id if _now() - last.at <= within_s else None

    def begin_error(self, function: Address) -> str:
        """Return the trace of an error. It is part of a recovery that covers it, or of a fault that has begun above."""
        path = self._list_path(function)
        own = self._by_port.setdefault(path[0], PortTrace(make_trace_id()))
        trace_id = own.of_lease if own.is_recovering and own.of_lease else self._find_begun(path) or own.of_next_fault
        self.note_sign(path[0], trace_id)
        return trace_id

    def begin_or_continue(self, function: Address, within_s: float = _AFTERMATH_S) -> str:
        """Return the trace of something that may be either a new fault or a consequence of the last one."""
        path = self._list_path(function)
        own = self._by_port.setdefault(path[0], PortTrace(make_trace_id()))
        trace_id = own.of_lease or self._find_begun(path) or self.find_current(function, within_s) or own.of_next_fault
        self.note_sign(path[0], trace_id)
        return trace_id

    def for_event(self, event_type: EventType, function: Address, lease: str | None) -> str | None:
        """Return the trace of an event, and record the event as its latest sign. None if it belongs to none."""
        if event_type is EventType.ERROR_CORRECTABLE:
            return None
        if (trace_id := self.of_lease(lease)) is not None or event_type.startswith("lease."):
            self.note_sign(function, trace_id)
            return trace_id
        if event_type in _ERRORS:
            return self.begin_error(function)
        if event_type in _AFTERMATH_S_BY_SIGN:
            return self.begin_or_continue(function, _AFTERMATH_S_BY_SIGN[event_type])
        return self.find_current(function)

    def _find_begun(self, path: tuple[Address, ...]) -> str | None:
        """Return the topmost fault on a path that has begun, and has not had its lease yet."""
        for port in reversed(path):
            if (known := self._by_port.get(port)) is not None:
                last = self._last_signs.get(port, _NO_SIGN)
                if known.is_injected or (last.trace_id == known.of_next_fault and _now() - last.at <= _AFTERMATH_S):
                    return known.of_next_fault
        return None

    def _list_path(self, function: Address) -> tuple[Address, ...]:
        """Return the port of a function, and the bridges above that port."""
        topology = self.get_topology()
        return topology.path_to_root(topology.lease_address(function)) if topology.find(function) else (function,)


_books_by_connection: Final = WeakKeyDictionary[object, dict[str, TraceBook]]()


def get_trace_book(connection: object, host: str) -> TraceBook:
    """Return the book of the service that uses this bus. A simulation runs many services in one process."""
    return _books_by_connection.setdefault(connection, {}).setdefault(host, TraceBook())


current_trace_id: Final = ContextVar[str | None]("trace_id", default=None)


@contextmanager
def use_trace(trace_id: str) -> Iterator[None]:
    """Send this id with every request of the block, and of the tasks that it starts."""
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


def _now() -> float:
    return wall_clock().timestamp()

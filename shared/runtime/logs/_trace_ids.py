"""Add `trace_id` to the log lines that are not events. An event has its own."""

import contextlib
from typing import Any, Final

from holdfast.shared.pcie import Address, AddressError
from holdfast.shared.protocol.events import EventType
from holdfast.shared.runtime._traces import TraceBook, current_trace_id

_EVENT_NAMES: Final = frozenset(EventType)
_books_by_host: Final[dict[str, TraceBook]] = {}


def register_traces(host: str, book: TraceBook) -> None:
    """Register the traces of a host."""
    _books_by_host[host] = book


def add_trace_id(_logger: Any, _method: str, line: dict[str, Any]) -> dict[str, Any]:
    """Add the trace of a line's lease, of the request that is being handled, or of the lease that covers its port."""
    if "trace_id" in line or line["event"] in _EVENT_NAMES:
        return line
    only_host = next(iter(_books_by_host)) if len(_books_by_host) == 1 else ""
    book = _books_by_host.get(line.get("host", only_host))
    trace_id = (book and book.of_lease(line.get("lease"))) or current_trace_id.get()
    if not trace_id and book is not None and "port" in line:
        with contextlib.suppress(AddressError):
            trace_id = book.of_port(Address.parse(str(line["port"]))).of_lease
    if trace_id:
        line["trace_id"] = trace_id
    return line

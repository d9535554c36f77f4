"""Trace ids, and the header that carries one, as in W3C Trace Context."""

import re
from collections.abc import Mapping
from typing import Final

TRACEPARENT_HEADER: Final = "traceparent"
TRACE_ID_BYTES: Final = 16
TRACE_ID_PATTERN: Final = re.compile(r"[0-9a-f]{32}")
# A later version may append fields. Version ff and ids of all zeros are invalid.
_TRACEPARENT_PATTERN: Final = re.compile(
    r"(?:00|(?!00|ff)(?P<later>[0-9a-f]{2}))-(?!0{32})(?P<id>[0-9a-f]{32})"
    r"-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?(later)(-.*)?)"
)


def parse_traceparent(headers: Mapping[str, str] | None) -> str | None:
    """Return the trace id of a request; None if its header is missing or malformed."""
    value = next((value for name, value in (headers or {}).items() if name.lower() == TRACEPARENT_HEADER), "")
    match = _TRACEPARENT_PATTERN.fullmatch(value.strip())
    return match["id"] if match else None


def format_traceparent(trace_id: str) -> str:
    """Return the header's value. Holdfast has no spans, so the parent id only has to be valid."""
    return f"00-{trace_id}-{1:016x}-01"

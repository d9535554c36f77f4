"""The console log format: time, level, service, event and port in columns, then `key=value` pairs."""

import json
import re
from collections.abc import Mapping
from typing import Any, Final

import structlog

from holdfast.shared.protocol.events import EventType
from holdfast.shared.text.printable import escape_line, escape_unprintable

from ._events import RECOVERY_REQUESTED_LOG_EVENT, with_hex_registers

_UNQUOTED_VALUE_REGEX: Final = re.compile(r'[^\s"]+')
_TRAILING_KEYS: Final = (
    "cause",
    "lease",
    "lease_port",
    "endpoints",
    "host",
    "trace_id",
    "instance",
)  # these repeat on many lines
_INTERNAL_KEYS: Final = frozenset({"row", "reach", "rank"})  # these refer to tables in the source code
_HIDDEN_KEYS_BY_EVENT: Final[dict[Any, tuple[str, ...]]] = {
    EventType.FINDING_MADE: ("why", "advice", "remedies", "details", "evidence"),  # see `holdfast history --explain`
    EventType.LEASE_UNMASKED: ("verdict",),  # `because` says it in words
}
_EVENTS_WITH_KERNEL_TEXT: Final = frozenset({*EventType, RECOVERY_REQUESTED_LOG_EVENT})
_KEYS_IN_KERNEL_TEXT: Final = frozenset({"status", "mask", "reason", "source", "header"})
_COLOR_BY_LEVEL: Final = {"debug": "2", "warning": "33", "error": "31", "critical": "1;31"}
_TIMESTAMP_LENGTH: Final = len("2026-01-01T00:00:00.000")


class ConsoleRenderer:
    """Renders one line per event. Only a traceback takes more."""

    def __init__(self, *, color: bool) -> None:
        self._color = color

    def __call__(self, logger: Any, method: str, event: dict[str, Any]) -> bytes:
        fields = dict(structlog.processors.format_exc_info(logger, method, event))
        timestamp = fields.pop("at")
        level = fields.pop("level")
        traceback = fields.pop("exception", None)
        head = f"{level.upper():<7} {fields.pop('service'):<11} {escape_line(str(fields['event'])):<20}"
        if self._color and level in _COLOR_BY_LEVEL:
            head = f"\x1b[{_COLOR_BY_LEVEL[level]}m{head}\x1b[0m"
        line = f"{timestamp[:_TIMESTAMP_LENGTH]}Z {head} {format_console_fields(fields)}".rstrip()
        return (line if traceback is None else f"{line}\n{escape_unprintable(traceback)}").encode(
            errors="backslashreplace"
        )


def format_console_fields(entry: Mapping[str, Any]) -> str:
    """Return the port and the `key=value` pairs that an operator can use. JSON has the others."""
    hidden = {"event", *_HIDDEN_KEYS_BY_EVENT.get(entry.get("event"), ())}
    if entry.get("event") in _EVENTS_WITH_KERNEL_TEXT and entry.get("text"):
        hidden |= _KEYS_IN_KERNEL_TEXT
    plain = {key: value for key, value in entry.items() if not key.endswith("_hex")}
    fields = {
        key: value
        for key, value in with_hex_registers(plain, replace=True).items()
        if key not in hidden | _INTERNAL_KEYS
    }
    port = [_format_value(fields.pop("port"))] if "port" in fields else []
    trailing = {key: fields.pop(key) for key in _TRAILING_KEYS if key in fields}
    return " ".join((*port, *_format_pairs(fields | trailing)))


def _format_pairs(fields: dict[str, Any]) -> list[str]:
    return [
        f"{escape_line(str(key))}={_format_value(value)}"
        for key, value in fields.items()
        if value not in (None, [], (), {})
    ]


def _format_value(value: Any) -> str:
    if isinstance(value, dict):
        return f"{{{' '.join(_format_pairs(value))}}}"
    if isinstance(value, list | tuple):
        return ",".join(map(_format_value, value))
    text = str(value).lower() if isinstance(value, bool) else str(value)
    return escape_unprintable(text if _UNQUOTED_VALUE_REGEX.fullmatch(text) else json.dumps(text, ensure_ascii=False))

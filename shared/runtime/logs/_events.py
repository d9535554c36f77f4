"""Log levels of the published events, and the fields of each that hold register values."""

import logging
from collections.abc import Mapping
from typing import Any, Final

from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Verdict

RECOVERY_REQUESTED_LOG_EVENT: Final = "recovery.requested"  # logged only: it links a lease to the error that caused it
RECOVERY_OBSERVED_LOG_EVENT: Final = "recovery.observed"  # the same for a recovery that the kernel runs
REGISTER_WRITE_EVENTS: Final = frozenset(
    {EventType.LEASE_EXECUTED, EventType.LEASE_ACKNOWLEDGED, EventType.SLOT_RECONCILED}
)

# A log store gives each field one type. So JSON logs rename these, whose names have another type in other events.
LOG_NAMES_BY_EVENT: Final[Mapping[str, Mapping[str, str]]] = {
    EventType.FINDING_MADE: {"evidence": "evidence_lines"},
    EventType.RECOVERY_ERRORS: {"cleared": "cleared_errors"},
}

_ERROR_LEVEL_EVENTS: Final = frozenset(
    {EventType.ERROR_FATAL, EventType.CONTAINMENT_ENTERED, EventType.QUARANTINE_ENTERED, EventType.SLOT_POWER_FAULT}
)
_WARNING_LEVEL_EVENTS: Final = frozenset(
    {
        EventType.ERROR_CORRECTABLE,
        EventType.ERROR_NONFATAL,
        EventType.LINK_DOWN,
        EventType.SLOT_NOT_READY,
        EventType.LEASE_TAKEN_OVER,
        EventType.LEASE_ORPHANED,
        EventType.RECOVERY_ESCALATED,
        EventType.RECOVERY_BROKEN,
        EventType.FINDING_MADE,
    }
)
_FAILED_VERDICTS: Final = frozenset({Verdict.FAILED, Verdict.QUARANTINED})
_LOST_VERDICTS: Final = frozenset({Verdict.REMOVED, Verdict.REPLACED})


def event_log_level(event_type: EventType, data: Mapping[str, Any]) -> int:
    """Return an event's `logging` level: error for a hardware failure, warning if it may need attention."""
    if event_type is EventType.RECOVERY_CLOSED:
        verdicts = set(data.get("verdicts", {}).values())
        if verdicts & _FAILED_VERDICTS:
            return logging.ERROR
        return logging.WARNING if verdicts & _LOST_VERDICTS or data.get("degraded") else logging.INFO
    if event_type in _ERROR_LEVEL_EVENTS:
        return logging.ERROR
    timed_out = event_type is EventType.RECOVERY_VOTE and not data.get("answered", True)
    return logging.WARNING if event_type in _WARNING_LEVEL_EVENTS or timed_out else logging.INFO


_EVENTS_WITH_REGISTERS: Final = frozenset({*EventType, RECOVERY_REQUESTED_LOG_EVENT})
_HEX_DIGITS_BY_FIELD: Final = {
    **dict.fromkeys(("status", "mask", "value", "header", "uncorrectable", "correctable"), 8),
    **dict.fromkeys(("rp_pio_status", "rp_pio_mask", "root_error_status", "error_source", "subsystem"), 8),
    **dict.fromkeys(("dpc_status", "dpc_source", "latched", "cleared", "enables", "saved_enables", "set"), 4),
    "vendor": 4,
    "device": 4,
    "class_code": 6,
    "revision": 2,
    "serial": 16,
    "offset": 3,
}
_STATUS_HEX_DIGITS_BY_EVENT: Final = {
    EventType.CONTAINMENT_ENTERED: 4,
    EventType.CONTAINMENT_IGNORED: 4,
    EventType.LEASE_FIRMWARE_ANSWERED: 2,
}


def with_hex_registers(line: Mapping[str, Any], *, replace: bool) -> dict[str, Any]:
    """Return a log line with its register values in hex: in place of each number, or beside it as `<key>_hex`."""
    event = line.get("event")
    if event not in _EVENTS_WITH_REGISTERS:
        return dict(line)
    return _hex_convert_fields(
        line, replace, {"status": _STATUS_HEX_DIGITS_BY_EVENT.get(event, _HEX_DIGITS_BY_FIELD["status"])}
    )


def _hex_convert_fields(fields: Mapping[str, Any], replace: bool, digits: Mapping[str, int]) -> dict[str, Any]:
    if isinstance(width := fields.get("width"), int):  # a register access states its size in bytes
        digits = {"value": 2 * width, "mask": 2 * width}
    is_count = fields.get("verb") is not None and fields.get("offset") is None  # a rescan: `value` counts functions
    result = {}
    for key, value in fields.items():
        text = (
            None
            if is_count or key not in _HEX_DIGITS_BY_FIELD
            else _format_hex(value, digits.get(key, _HEX_DIGITS_BY_FIELD[key]))
        )
        if text is None:
            result[key] = _hex_convert_nested(value, replace)
        else:
            result |= {key: text} if replace else {key: value, f"{key}_hex": text}
    return result


def _hex_convert_nested(value: Any, replace: bool) -> Any:
    if isinstance(value, dict):
        return _hex_convert_fields(value, replace, {})
    return [_hex_convert_nested(item, replace) for item in value] if isinstance(value, list | tuple) else value


def _format_hex(value: Any, digits: int) -> str | list[str] | None:
    if isinstance(value, int) and not isinstance(value, bool):
        return f"0x{value:0{digits}x}"
    if isinstance(value, list | tuple) and value and all(isinstance(item, int) for item in value):
        return [f"0x{item:0{digits}x}" for item in value]
    return None

"""`holdfast history --keep-days` and `--keep-mb`: change the limits of the event stream, without deleting an event."""

from datetime import datetime, timedelta
from typing import Any, Final

import msgspec

from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.permissions import CHANGE_EVENT_STREAM_SUBJECT
from holdfast.shared.runtime import Bus, NotPermitted, wall_clock

_INFO_SUBJECT: Final = f"$JS.API.STREAM.INFO.{subjects.EVENT_STREAM_NAME}"
_TIMEOUT_S: Final = 10.0
_NANOSECONDS_PER_DAY: Final = 86_400 * 10**9
_BYTES_PER_MB: Final = 1 << 20


class _StreamState(msgspec.Struct):
    messages: int = 0
    bytes: int = 0
    first_ts: datetime | None = None


class _StreamReply(msgspec.Struct):
    """`config` keeps every field, because an update resets those that it lacks."""

    config: dict[str, Any] = {}
    state: _StreamState = msgspec.field(default_factory=_StreamState)
    error: dict[str, Any] | None = None


async def change_limits(bus: Bus, days: int | None, mb: int | None) -> tuple[float | None, float | None]:
    """Set the limits that are given. Return both, in days and MB, with None for no limit. Raises Failure."""
    stream = await _request(bus, _INFO_SUBJECT)
    if subjects.HUB_METADATA_KEY in stream.config.get("metadata", {}):
        raise UsageError("this is a hub: give `holdfast hub init` the option --history-days or --history-gb")
    config = dict(stream.config)
    if days is not None:
        config["max_age"] = days * _NANOSECONDS_PER_DAY
    if mb is not None:
        config["max_bytes"] = mb * _BYTES_PER_MB
    _check_nothing_is_deleted(stream, config)
    try:
        config = (await _request(bus, CHANGE_EVENT_STREAM_SUBJECT, msgspec.json.encode(config))).config
    except NotPermitted as error:
        advice = "pass admin.nk from the key directory to --credential"
        raise Failure(ExitCode.DENIED, f"this key may not change the limits of the history; {advice}") from error
    return config["max_age"] / _NANOSECONDS_PER_DAY or None, max(config["max_bytes"], 0) / _BYTES_PER_MB or None


def _check_nothing_is_deleted(stream: _StreamReply, config: dict[str, Any]) -> None:
    state = stream.state
    if 0 < config["max_bytes"] < state.bytes:
        size_mb = -(-state.bytes // _BYTES_PER_MB)
        raise Failure(ExitCode.POLICY, f"--keep-mb would delete events: the history has {size_mb} MB")
    if config["max_age"] != stream.config["max_age"] and state.messages and state.first_ts is not None:
        age = wall_clock() - state.first_ts
        if age > timedelta(days=config["max_age"] / _NANOSECONDS_PER_DAY):
            raise Failure(ExitCode.POLICY, f"--keep-days would delete events: the history has {age.days + 1} days")


async def _request(bus: Bus, subject: str, payload: bytes = b"") -> _StreamReply:
    reply = msgspec.json.decode(await bus.query_server(subject, _TIMEOUT_S, payload), type=_StreamReply)
    if reply.error is not None:
        raise Failure(ExitCode.POLICY, f"NATS refused, and the limits are unchanged: {reply.error.get('description')}")
    return reply

"""Logs: one line per event on stdout, as JSON or in the console format, and optionally as JSON in a file."""

import contextlib
import logging
import socket
import sys
from collections.abc import MutableMapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from holdfast.shared.protocol import ProtocolError, from_builtins
from holdfast.shared.protocol.events import LeaseExecuted
from holdfast.shared.protocol.requests import Level
from holdfast.shared.protocol.write_effects import classify_writes
from holdfast.shared.runtime._settings import LogFormat

from ._console import ConsoleRenderer
from ._devices import add_related_addresses
from ._events import LOG_NAMES_BY_EVENT, REGISTER_WRITE_EVENTS, with_hex_registers
from ._flood import LogRateLimiter, truncate_long_values
from ._log_file import LogFileWriter
from ._trace_ids import add_trace_id
from ._writer import LINES_DROPPED_LOG_EVENT, BackgroundWriter, make_room_check, write_line

# These keys come first and have the same names everywhere, so that one query finds a lease in all services' logs.
LEADING_LOG_KEYS: Final = ("at", "level", "service", "event", "host", "port", "lease", "token", "cause", "step")
_JSON_ENCODER: Final = msgspec.json.Encoder(enc_hook=str)


class _StructlogForwarder(logging.Handler):
    """Forwards the log records of libraries (asyncio, nats) to structlog."""

    def emit(self, record: logging.LogRecord) -> None:
        # The event loop leaves the error of a failed name look-up unread. The connection
        # attempt reports the same error.
        if record.name == "asyncio" and record.exc_info and isinstance(record.exc_info[1], socket.gaierror):
            return
        structlog.get_logger().log(
            record.levelno, record.getMessage(), logger=record.name, exc_info=record.exc_info or None
        )


_LEVEL_NUMBERS: Final = {name.lower(): number for name, number in logging.getLevelNamesMapping().items()}


class _LevelFilter:
    """Drops entries below the current level.

    It is a processor, so that the level can change at runtime. structlog's own filter is built into each logger, and
    cached loggers would keep their original level.
    """

    def __init__(self) -> None:
        self.level = Level.INFO
        self._lowest = _LEVEL_NUMBERS[self.level]

    def set_level(self, level: Level) -> Level:
        previous = self.level
        self.level = level
        self._lowest = _LEVEL_NUMBERS[level]
        return previous

    def __call__(self, _logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
        if _LEVEL_NUMBERS[method] < self._lowest:
            raise structlog.DropEvent
        return event


_level_filter: Final = _LevelFilter()


def set_log_level(level: Level) -> Level:
    """Set the log level with immediate effect, and return the previous one."""
    return _level_filter.set_level(level)


def configure_logging(
    service: str,
    level: Level = Level.INFO,
    file: Path | None = None,
    log_format: LogFormat = LogFormat.JSON,
    *,
    to_stdout: bool = True,
    instance: str = "",
    in_background: bool = False,
) -> None:
    """Set up logging for this process. Every line names `service`, and is also written to `file` if given.

    With `in_background`, no call waits for its line to be written. Raises FatalError if the file cannot be written.
    """
    _level_filter.set_level(level)
    header: list[Any] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="at"),
        _ProcessNameAdder(service, instance or service),
    ]

    def render_loss(renderer: Any, count: int) -> bytes:
        entry: Any = {"event": LINES_DROPPED_LOG_EVENT, "dropped": count}
        for processor in (*header, renderer):
            entry = processor(None, "warning", entry)
        return bytes(entry)

    as_json = _JsonRenderer()
    common: list[Any] = [
        _level_filter,
        LogRateLimiter(),
        truncate_long_values,
        structlog.contextvars.merge_contextvars,
        *header,
        add_related_addresses,
        add_trace_id,
    ]
    if file is not None:
        common.append(LogFileWriter(file, as_json, partial(render_loss, as_json) if in_background else None))
    console = [_drop_register_writes, ConsoleRenderer(color=sys.stdout.isatty())]
    renderers = console if log_format is LogFormat.CONSOLE else [as_json]
    stdout = None
    if in_background:
        descriptor = sys.stdout.fileno()
        write = partial(write_line, descriptor)
        stdout = BackgroundWriter(write, partial(render_loss, renderers[-1]), make_room_check(descriptor))
    structlog.configure(
        processors=[*common, *(renderers if to_stdout else [_drop_all])],
        wrapper_class=structlog.make_filtering_bound_logger(logging.NOTSET),
        logger_factory=structlog.BytesLoggerFactory() if stdout is None else lambda *_: stdout,
        cache_logger_on_first_use=True,
    )
    root = logging.getLogger()
    root.handlers[:] = [_StructlogForwarder()]
    root.setLevel(logging.WARNING)
    logging.getLogger("nats").setLevel(logging.ERROR)


class _ProcessNameAdder:
    """Adds the instance's name to every line, and the service's to those of loggers that are not bound to it."""

    def __init__(self, service: str, instance: str) -> None:
        self._service = service
        self._instance = instance

    def __call__(self, _logger: Any, _method: str, event: dict[str, Any]) -> dict[str, Any]:
        event.setdefault("service", self._service)
        event["instance"] = self._instance
        return event


def _drop_all(_logger: Any, _method: str, _event: dict[str, Any]) -> dict[str, Any]:
    raise structlog.DropEvent


def _drop_register_writes(_logger: Any, _method: str, event: dict[str, Any]) -> dict[str, Any]:
    """Below level debug, show only a reset or a restore on the console. JSON has all writes: scripts may read them."""
    if event["event"] not in REGISTER_WRITE_EVENTS or _level_filter.level is Level.DEBUG:
        return event
    with contextlib.suppress(ProtocolError):
        writes = classify_writes(from_builtins(event, LeaseExecuted), event.get("cause"))
        if effects := dict.fromkeys(effect for effect, _ in writes):
            kept = {key: value for key, value in event.items() if key not in LeaseExecuted.__struct_encode_fields__}
            return kept | {"text": ", ".join(effects)}
    raise structlog.DropEvent


class _JsonRenderer:
    """Renders an entry as JSON. Tracebacks omit local variables, which are long and may hold secrets."""

    def __init__(self) -> None:
        transformer = structlog.tracebacks.ExceptionDictTransformer(show_locals=False)
        self._tracebacks = structlog.processors.ExceptionRenderer(transformer)

    def __call__(self, logger: Any, method: str, event: MutableMapping[str, Any]) -> bytes:
        rendered = with_hex_registers(self._tracebacks(logger, method, event), replace=False)
        for name, log_name in LOG_NAMES_BY_EVENT.get(rendered["event"], {}).items():
            if name in rendered:
                rendered[log_name] = rendered.pop(name)
        first = {key: rendered.pop(key) for key in LEADING_LOG_KEYS if key in rendered}
        return _JSON_ENCODER.encode(first | rendered)

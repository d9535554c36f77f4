"""Serve an operator's requests to change the log level. Each process does, owner or standby."""

import asyncio

import structlog

from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.requests import Level, LogLevel, SetLogLevel
from holdfast.shared.runtime._tasks import start_tracked_task
from holdfast.shared.runtime.bus import Bus, Request, Subscription
from holdfast.shared.runtime.logs import set_log_level

_log = structlog.get_logger()


async def serve_log_level(bus: Bus, service: str, *names: str) -> Subscription:
    """Serve log level requests until closed. This also makes the service discoverable by its name."""
    reply_tasks: set[asyncio.Task[None]] = set()

    def on_request(request: Request) -> None:
        assert isinstance(request.message, SetLogLevel)
        start_tracked_task(reply_tasks, request.respond(_apply_log_level(request.message)))

    return await bus.serve(service, {subjects.log_level(service, name): (SetLogLevel, on_request) for name in names})


def _apply_log_level(request: SetLogLevel) -> LogLevel:
    previous = set_log_level(Level.DEBUG)  # so that the change itself is always logged
    _log.warning("log level changed", now=request.level, was=previous)
    set_log_level(request.level)
    return LogLevel(level=request.level, previous=previous)

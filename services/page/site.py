"""The URLs of the web UI, and their handlers."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from importlib.resources import files
from importlib.resources.abc import Traversable
from typing import Any, Final

import msgspec
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.health.remedies import RemedyTarget
from holdfast.shared.history.lease_log import LeaseLogBuilder
from holdfast.shared.history.search import find_lease_record
from holdfast.shared.history.text import is_verbose_only
from holdfast.shared.history.timeline import build_timeline, format_lane_summary
from holdfast.shared.protocol import ProtocolError
from holdfast.shared.runtime import BusError, random_id, wall_clock

from . import access
from .buttons import BUTTON_COMMANDS, ButtonRequest, ButtonRunner
from .explain import ExplainHandler
from .hosts import Hosts
from .middleware import AccessMiddleware
from .uploads import MAX_BODY_BYTES
from .view_state import NO_HOST

_CONTENT_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
}
_INDEX_FILE: Final = "page.html"
_MAX_HISTORY_LINES: Final = 1000  # of one lease
_MAX_BUTTON_REQUEST_BYTES: Final = 4096
_RECONNECT_DELAY_MS: Final = 1000  # for a browser that has lost its connection
_EXPECTED_ERRORS: Final = (Failure, BusError, ProtocolError, msgspec.ValidationError, msgspec.DecodeError)


class _EventStreamResponse(StreamingResponse):
    """Server-sent events. Closes the generator when the browser disconnects, which ends its subscription."""

    def __init__(self, events: AsyncGenerator[bytes]) -> None:
        super().__init__(events, media_type="text/event-stream")
        self._events = events

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with contextlib.aclosing(self._events):
            await super().__call__(scope, receive, send)


class Site:
    """Handles the web UI's requests. It has buttons only if `buttons` is given."""

    def __init__(self, hosts: Hosts, buttons: ButtonRunner | None) -> None:
        self._buttons = buttons
        self._hosts = hosts
        self._token = random_id(16)

    def build_app(self, *, scheme: str, password: str | None) -> ASGIApp:
        """Return the ASGI application, including its access checks."""
        explain = ExplainHandler()
        routes = [
            *(_static_file_route(file) for file in (files("holdfast.services.page") / "files").iterdir()),
            Route("/events", self._get_events),
            Route("/story", self._get_history),
            Route("/explain", explain.handle, methods=["POST"]),
            Route("/report", explain.get_report),
            Route("/press", self._post_button, methods=["POST"], max_body_size=_MAX_BUTTON_REQUEST_BYTES),
        ]
        app = Starlette(
            routes=routes,
            exception_handlers=dict.fromkeys(_EXPECTED_ERRORS, _error_response),
        )
        app.router.redirect_slashes = False
        return AccessMiddleware(app, scheme=scheme, password=password)

    async def _get_events(self, request: Request) -> Response:
        """Stream the view state and its changes as server-sent events. `host` selects one of several hosts."""
        shown = request.query_params.get("host", NO_HOST)
        hello = {
            "hosts": self._hosts.names,
            "token": self._token,
            "max_upload_bytes": MAX_BODY_BYTES,
            "buttons": tuple(BUTTON_COMMANDS) if self._buttons else (),
        }

        async def stream() -> AsyncGenerator[bytes]:
            yield b"retry: %d\nevent: hello\ndata: %s\n\n" % (_RECONNECT_DELAY_MS, msgspec.json.encode(hello))
            async with contextlib.aclosing(self._hosts.stream_updates(shown)) as changes:
                async for update in changes:
                    data = b"" if update is None else b"data: %s\n\n" % msgspec.json.encode(update)
                    # The browser's clock may be wrong, so ages are by this one.
                    yield data + b"event: beat\ndata: %.3f\n\n" % asyncio.get_running_loop().time()

        return _EventStreamResponse(stream())

    async def _get_history(self, request: Request) -> Response:
        """Return the history of one lease, as `logs` and `timeline` show it."""
        session = await self._hosts.get_session(request.query_params.get("host", ""))
        qualify = RemedyTarget(session.host).qualify
        try:
            search_result = await find_lease_record(session, request.query_params.get("lease") or None)
        except Failure as failure:
            raise Failure(failure.code, qualify(str(failure))) from failure
        history = LeaseLogBuilder(search_result.lease, search_result.events)
        timeline = build_timeline(search_result.events, search_result.lease)
        lines = [
            {"since_s": line.elapsed_s, "service": line.event.service, "text": qualify(line.text)}
            for line in history.stored_lines()
            if not is_verbose_only(line.event)
        ]
        body = {
            "lease": search_result.lease,
            "port": timeline.port,
            "cause": history.opening_event.cause,
            "at": timeline.started,
            "length_s": timeline.length_s,
            "now_s": (wall_clock() - timeline.started).total_seconds(),
            "lanes": [
                {"name": lane.name, "result": format_lane_summary(lane), "bars": lane.bars} for lane in timeline.lanes
            ],
            "lines": lines[-_MAX_HISTORY_LINES:],
            "over": history.is_finished,
        }
        return _json_response(body)

    async def _post_button(self, request: Request) -> Response:
        """Run a button's command on the simulator."""
        if self._buttons is None or not access.has_valid_token(request, self._token):
            return _json_response({"error": "this web UI is read-only, or the request did not come from it"}, 403)
        button_request = msgspec.json.decode(await request.body(), type=ButtonRequest)
        session = await self._hosts.get_session(button_request.host)
        result = await self._buttons.run(session, button_request)
        self._hosts.request_reading(button_request.host)
        return _json_response(result)


def _static_file_route(file: Traversable) -> Route:
    """Return the route of a static file. It is read once, so that an upgrade cannot mix files of two releases."""
    content = file.read_bytes()
    content_type = _CONTENT_TYPES[file.name.rpartition(".")[2]]

    async def get_file(_: Request) -> Response:
        return Response(content, media_type=content_type)

    return Route("/" if file.name == _INDEX_FILE else f"/{file.name}", get_file)


async def _error_response(_: Request, error: Exception) -> Response:
    is_absent = isinstance(error, Failure) and error.code is ExitCode.ABSENT
    return _json_response({"error": str(error)}, 404 if is_absent else 400)


def _json_response(value: Any, status: int = 200) -> Response:
    return Response(msgspec.json.encode(value, enc_hook=str), status, media_type="application/json")

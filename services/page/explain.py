"""Handle the form that explains a kernel log, as `holdfast explain --html` does."""

import asyncio
import contextlib
import sys
from collections import deque
from hmac import compare_digest
from typing import Final

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.runtime import random_id, run_until_stopped

from .uploads import UploadTooLargeError, read_uploads

TIME_LIMIT_S: Final = 120
_MAX_REPORTS: Final = 4  # that no browser has fetched yet
_REPORT_ID_BYTES: Final = 16
_WORKER_ARGUMENTS: Final = ("-P", "-m", "holdfast.services.page.explain_worker")
# The report has inline styles, and is shown in a frame. No script in it can run.
_FRAME_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'self'; sandbox"
}


class ExplainHandler:
    """Explains one submission at a time, because a long log keeps a CPU core busy."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._reports: deque[tuple[str, bytes]] = deque(maxlen=_MAX_REPORTS)  # each with its secret ID

    async def get_report(self, request: Request) -> Response:
        """Return a recent report once, for the frame of the browser that has submitted its log."""
        for report in self._reports:
            if compare_digest(report[0].encode(), request.query_params.get("id", "").encode()):
                self._reports.remove(report)
                return HTMLResponse(report[1], headers=_FRAME_HEADERS)
        return _text_response("this report is no longer kept; explain the log again", 404)

    async def handle(self, request: Request) -> Response:
        """Return the report or a one-line refusal. The work is cancelled if the browser disconnects."""
        try:
            uploads = await read_uploads(request)
        except UploadTooLargeError as error:
            return _text_response(str(error), 413)
        if not uploads:
            return _text_response("paste a log, or choose a file", 400)
        work = await run_until_stopped(_wait_for_disconnect(request), self._explain(uploads))
        if work.cancelled():
            raise ClientDisconnect
        return work.result()

    async def _explain(self, uploads: list[tuple[str, bytes]]) -> Response:
        try:
            async with self._lock, asyncio.timeout(TIME_LIMIT_S):
                code, output = await _run_worker(uploads)
        except TimeoutError:
            return _text_response(f"the analysis exceeded the limit of {TIME_LIMIT_S} s; run `holdfast explain`", 503)
        if code == ExitCode.OK:
            report_id = random_id(_REPORT_ID_BYTES)
            self._reports.append((report_id, output))
            return HTMLResponse(output, headers=_FRAME_HEADERS | {"Content-Location": f"/report?id={report_id}"})
        if code == ExitCode.USAGE:
            return _text_response(output.decode().strip(), 400)
        return _text_response(f"the analysis failed with exit code {code}; run `holdfast explain`", 500)


async def _run_worker(uploads: list[tuple[str, bytes]]) -> tuple[int, bytes]:
    """Return the worker's exit code and output. It is killed if this task is cancelled."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, *_WORKER_ARGUMENTS, stdin=pipe, stdout=pipe)
    try:
        output, _ = await process.communicate(msgspec.msgpack.encode(uploads))
        return await process.wait(), output
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()


async def _wait_for_disconnect(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass


def _text_response(text: str, status: int) -> Response:
    return PlainTextResponse(f"{text}\n", status, _FRAME_HEADERS)

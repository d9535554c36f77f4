"""Read the kernel logs that a browser submits to the `explain` form."""

from collections.abc import AsyncGenerator
from typing import Final

from starlette.datastructures import UploadFile
from starlette.formparsers import MultiPartException, MultiPartParser
from starlette.requests import Request

MAX_BODY_BYTES: Final = 64 << 20  # the kernel log of a long error storm
_PASTED_TEXT_NAME: Final = "pasted text"


class UploadTooLargeError(Exception):
    """The request body exceeds MAX_BODY_BYTES."""

    def __init__(self) -> None:
        super().__init__(
            f"the upload exceeds the limit of {MAX_BODY_BYTES >> 20} MiB; compress the log, or run `holdfast explain`"
        )


class _InMemoryParser(MultiPartParser):
    """Never spools an upload to disk: the service runs on a read-only file system."""

    spool_max_size = MAX_BODY_BYTES


async def read_uploads(request: Request) -> list[tuple[str, bytes]]:
    """Return the name and content of each file and of any pasted text; nothing if the body is not a valid form.

    Raises UploadTooLargeError.
    """
    if not request.headers.get("content-type", "").lower().startswith("multipart/form-data"):
        return []
    try:
        form = await _InMemoryParser(request.headers, _read_body(request), max_part_size=MAX_BODY_BYTES).parse()
    except MultiPartException:
        return []
    uploads = []
    for _, field in form.multi_items():
        if isinstance(field, UploadFile):
            name = field.filename or _PASTED_TEXT_NAME
            content = await field.read()
        else:
            name = _PASTED_TEXT_NAME
            content = field.encode()
        if content.strip() or name != _PASTED_TEXT_NAME:
            uploads.append((name, content))
    await form.close()
    return uploads


async def _read_body(request: Request) -> AsyncGenerator[bytes]:
    if int(request.headers.get("content-length", 0)) > MAX_BODY_BYTES:  # h11 has checked that it is a number
        raise UploadTooLargeError
    size = 0
    async for chunk in request.stream():
        size += len(chunk)
        if size > MAX_BODY_BYTES:
            raise UploadTooLargeError
        yield chunk

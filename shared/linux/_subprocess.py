"""Sysfs writes that may block for hours, each done in a subprocess that the caller can abandon.

**A blocked writer cannot be killed.** A driver releases a device only when its user does. Until then the writing thread
sleeps in the kernel, and a process with such a thread can neither exit nor close its files.
"""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from ._sysfs import GONE_ERRNOS, SysfsError

_GONE_MESSAGES: Final = tuple(map(os.strerror, GONE_ERRNOS))
_CHILD_ENV: Final = {"PATH": os.defpath, "LC_ALL": "C"}  # so that dd's errors match strerror(3)


async def write_in_subprocess(file: Path, text: str) -> bool:
    """Write a line to a sysfs file. Return False if the file or its device is gone. Raises SysfsError."""
    return await run_in_subprocess("dd", "status=none", f"of={file}", "conv=notrunc,nocreat", text=text)


async def run_in_subprocess(*command: str, text: str = "") -> bool:
    """Run a command that accesses the kernel. Return False if its target is gone. Raises SysfsError.

    Its input is the line `text`.
    """
    with _as_sysfs_error(command):
        stdin = _pipe_with_line(text)
        try:
            process = await _start_process(command, stdin)
        finally:
            os.close(stdin)
    return await _wait_for_result(command, process)


async def run_with_confirmation(*command: str, confirm: Callable[[], Awaitable[str | None]]) -> bool:
    """Like `run_in_subprocess`, for a command that prints a line and then reads one before its last step.

    It gets the line that `confirm` returns. If that is None, or this process dies, it reads end of file.
    """
    with _as_sysfs_error(command):
        process = await _start_process(command, asyncio.subprocess.PIPE)
    assert process.stdin is not None
    assert process.stdout is not None
    with contextlib.closing(process.stdin):
        if await process.stdout.readline() and (line := await confirm()) is not None:
            process.stdin.write(f"{line}\n".encode())
    return await _wait_for_result(command, process)


@contextlib.contextmanager
def _as_sysfs_error(command: Sequence[str]) -> Iterator[None]:
    try:
        yield
    except OSError as error:  # out of descriptors or memory
        raise SysfsError(f"{command[0]}: {error.strerror}") from error


async def _start_process(command: Sequence[str], stdin: int) -> asyncio.subprocess.Process:
    pipe = asyncio.subprocess.PIPE
    return await asyncio.create_subprocess_exec(
        *command, env=_CHILD_ENV, stdin=stdin, stdout=pipe, stderr=pipe, start_new_session=True
    )


async def _wait_for_result(command: Sequence[str], process: asyncio.subprocess.Process) -> bool:
    assert process.stderr is not None
    stderr_text = (await process.stderr.read()).decode(errors="replace").strip()
    await process.wait()
    if process.returncode and not stderr_text.endswith(_GONE_MESSAGES):
        raise SysfsError(stderr_text or f"{' '.join(command)}: exited with code {process.returncode}")
    return not process.returncode


def _pipe_with_line(text: str) -> int:
    """Return the read end of a pipe that already holds the line.

    Writing it later would fail with a broken pipe if the child exited without reading.
    """
    read_end, write_end = os.pipe()
    os.write(write_end, f"{text}\n".encode())
    os.close(write_end)
    return read_end

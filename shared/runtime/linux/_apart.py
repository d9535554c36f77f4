"""Writes to the kernel that may wait for hours: each is done by a process of its own, which its maker can leave behind.

**Who waits cannot be killed.** A driver lets go of a device when its program does. Whoever has asked for that stands in the
kernel until then, and a process that has such a thread neither ends nor closes its files.
"""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from ._sysfs import GONE, SysfsError

_GONE: Final = tuple(map(os.strerror, GONE))
_PLAIN: Final = {"PATH": os.defpath, "LC_ALL": "C"}  # dd says what is wrong as strerror(3) does


async def write_apart(file: Path, text: str) -> bool:
    """Write a line to a file of the kernel. False: it is gone, or what stands behind it. Raises SysfsError."""
    return await run_apart("dd", "status=none", f"of={file}", "conv=notrunc,nocreat", text=text)


async def run_apart(*command: str, text: str = "") -> bool:
    """Run a command that speaks to the kernel. False: what it speaks to is gone. Raises SysfsError."""
    with _as_sysfs_error(command):
        line = _line(text)
        try:
            process = await _start(command, line)
        finally:
            os.close(line)
    return await _result(command, process)


async def run_with_confirmation(*command: str, confirm: Callable[[], Awaitable[bool]]) -> bool:
    """Like `run_apart`, for a command that prints a line and then reads one before its last step.

    It gets that line only if `confirm` returns True. Otherwise, also if this process dies, it reads end of file.
    """
    with _as_sysfs_error(command):
        process = await _start(command, asyncio.subprocess.PIPE)
    assert process.stdin is not None
    assert process.stdout is not None
    with contextlib.closing(process.stdin):
        if await process.stdout.readline() and await confirm():
            process.stdin.write(b"\n")
    return await _result(command, process)


@contextlib.contextmanager
def _as_sysfs_error(command: Sequence[str]) -> Iterator[None]:
    try:
        yield
    except OSError as error:  # no descriptor, no memory
        raise SysfsError(f"{command[0]}: {error.strerror}") from error


async def _start(command: Sequence[str], stdin: int) -> asyncio.subprocess.Process:
    pipe = asyncio.subprocess.PIPE
    return await asyncio.create_subprocess_exec(
        *command, env=_PLAIN, stdin=stdin, stdout=pipe, stderr=pipe, start_new_session=True
    )


async def _result(command: Sequence[str], process: asyncio.subprocess.Process) -> bool:
    assert process.stderr is not None
    why = (await process.stderr.read()).decode(errors="replace").strip()
    await process.wait()
    if process.returncode and not why.endswith(_GONE):
        raise SysfsError(why or f"{' '.join(command)}: exited with code {process.returncode}")
    return not process.returncode


def _line(text: str) -> int:
    """Return a pipe with a line in it. It is there before its reader: one that ends without reading breaks a pipe that is written to later."""
    line, writing = os.pipe()
    os.write(writing, f"{text}\n".encode())
    os.close(writing)
    return line

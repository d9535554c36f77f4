"""Where the kernel says what it does: its uevents, its log, and a trace of our own. Each is a stream of events.

One that is not to be had is said once, and the others go on: a container has no log, and an old kernel no trace.
"""

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from pathlib import Path
from typing import Final

import msgspec
import structlog

from shared.pcie import timing
from shared.runtime.linux import SysfsError, uevents, write_text

from ._events import KernelEvent, Seen, line_of, of_log, of_trace, of_uevent

_LOG: Final = "dev/kmsg"
_INSTANCE: Final = "sys/kernel/tracing/instances/holdfast"
_ERRORS: Final = "events/ras/aer_event/enable"
_LINKS: Final = "events/pci/pcie_link_event/enable"  # since Linux 7.0
_RECORD_MAX: Final = 8192  # bytes; a record of /dev/kmsg has less (linux kernel/printk/printk.c, PRINTKRB_RECORD_MAX)
_LOG_FIRST_S: Final = 0.05  # the log tells the cause of a recovery, and is up to 14 ms behind the uevent that begins it

Hear = Callable[[KernelEvent], object]
Read = Callable[[str], object]
_log = structlog.get_logger()


async def listen(hear: Hear, read: Read, root: Path = Path("/")) -> None:
    """Hand over every event from now on, and to `read` every line of the log, until cancelled."""
    async with asyncio.TaskGroup() as sources:
        sources.create_task(_follow("uevents", heard_uevents(), _later(hear)))
        sources.create_task(_follow("kernel log", logged(root, read), _and_while_it_resets(hear)))
        sources.create_task(_follow("AER tracepoint", traced(root), hear))


async def _follow(name: str, source: AsyncGenerator[KernelEvent, None], hear: Hear) -> None:
    try:
        async with contextlib.aclosing(source):
            async for event in source:
                hear(event)
    except (OSError, SysfsError) as missing:
        _log.warning("kernel event source unavailable", source=name, why=str(missing))


def _later(hear: Hear) -> Hear:
    return lambda event: asyncio.get_running_loop().call_later(_LOG_FIRST_S, hear, event)


def _and_while_it_resets(hear: Hear) -> Hear:
    """Hear of an error once more, after a time that no recovery with a reset stays below."""

    def heard(event: KernelEvent) -> None:
        hear(event)
        if event.seen is Seen.REPORTED:
            again = msgspec.structs.replace(event, seen=Seen.RECOVERING)
            asyncio.get_running_loop().call_later(timing.RESET_TO_FIRST_CONFIG_S, hear, again)

    return heard


async def heard_uevents() -> AsyncGenerator[KernelEvent, None]:
    """Yield what uevents say. Raises OSError where they cannot be heard."""
    async with contextlib.aclosing(uevents()) as source:
        async for uevent in source:
            if (event := of_uevent(uevent)) is not None:
                yield event


async def logged(root: Path, read: Read) -> AsyncGenerator[KernelEvent, None]:
    """Yield what the log says from now on; `read` gets each line. Raises OSError where it cannot be read."""
    descriptor = os.open(root / _LOG, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        with contextlib.suppress(OSError):  # a test's pipe has no end to go to
            os.lseek(descriptor, 0, os.SEEK_END)
        async with contextlib.aclosing(_chunks(descriptor)) as records:
            async for record in records:
                if record is None:
                    yield KernelEvent(seen=Seen.MISSED)
                    continue
                read(line := line_of(record.decode(errors="replace")))
                if (event := of_log(line)) is not None:
                    yield event
    finally:
        os.close(descriptor)


async def traced(root: Path) -> AsyncGenerator[KernelEvent, None]:
    """Yield what the kernel traces of errors and links, in an instance of our own. Raises OSError, SysfsError where it has none."""
    instance = root / _INSTANCE
    instance.mkdir(exist_ok=True)  # it is there if our predecessor was killed
    if not write_text(instance / _ERRORS, "1"):
        raise SysfsError(f"{instance / _ERRORS} does not exist: this kernel was built without the tracepoint")
    write_text(instance / _LINKS, "1")
    descriptor = os.open(instance / "trace_pipe", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        async for line in _lines(descriptor):
            if (event := of_trace(line)) is not None:
                yield event
    finally:
        os.close(descriptor)
        for events in (_ERRORS, _LINKS):
            write_text(instance / events, "0")
        with contextlib.suppress(OSError):
            instance.rmdir()


async def _lines(descriptor: int) -> AsyncIterator[str]:
    rest = b""
    async with contextlib.aclosing(_chunks(descriptor)) as chunks:
        async for chunk in chunks:
            *whole, rest = (rest + (chunk or b"")).split(b"\n")
            for line in whole:
                yield line.decode(errors="replace")


async def _chunks(descriptor: int) -> AsyncGenerator[bytes | None, None]:
    """Yield what can be read, as it comes; None where the kernel has overwritten what was not read in time."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(descriptor, readable.set)
    try:
        while True:
            await readable.wait()
            readable.clear()
            try:
                chunk = os.read(descriptor, _RECORD_MAX)
            except BlockingIOError:
                continue
            except OSError as error:
                if error.errno != errno.EPIPE:
                    raise
                yield None
            else:
                yield chunk
    finally:
        loop.remove_reader(descriptor)

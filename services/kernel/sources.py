"""Read the kernel's event sources: uevents, the kernel log and a private trace instance.

An unavailable source is logged once and the others continue. A container has no kernel log, and an old kernel no
tracepoint.
"""

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import Final

import structlog

from holdfast.shared.linux import (
    SysfsError,
    configure_trace_buffer,
    open_uevent_socket,
    read_pending_uevents,
    receive_uevents,
    write_text,
)

from .event_order import EventOrder
from .events import KernelEvent, KernelEventType, kmsg_record_text, parse_log_line, parse_trace_line, parse_uevent
from .interface import KernelEventHandler, LogLineHandler

_KMSG_PATH: Final = "dev/kmsg"
_TRACE_INSTANCE_PATH: Final = "sys/kernel/tracing/instances/holdfast"
_AER_TRACEPOINT_ENABLE: Final = "events/ras/aer_event/enable"
_LINK_TRACEPOINT_ENABLE: Final = "events/pci/pcie_link_event/enable"  # since Linux 7.0
_MAX_RECORD_BYTES: Final = 8192  # linux kernel/printk/printk.c, PRINTKRB_RECORD_MAX
_MAX_LOG_RECORDS_PER_WAKEUP: Final = 256  # a flood must neither stop the event loop nor fill a mailbox at once

_log = structlog.get_logger()


async def listen_to_kernel(on_event: KernelEventHandler, on_log_line: LogLineHandler, root: Path = Path("/")) -> None:
    """Pass every kernel event to `on_event` and every log line to `on_log_line`, until cancelled."""
    order, uevents = EventOrder(on_event), _UeventSource()

    def on_logged_event(event: KernelEvent) -> None:
        if event.kind is KernelEventType.RECOVERED:  # its uevents have been sent, but perhaps not read
            for uevent in uevents.read_pending():
                order.on_uevent(uevent)
        order.on_logged_event(event)

    async with asyncio.TaskGroup() as sources:
        sources.create_task(_forward_events("uevents", uevents.read(), order.on_uevent))
        sources.create_task(_forward_events("kernel log", read_kernel_log(root, on_log_line), on_logged_event))
        sources.create_task(_forward_events("AER tracepoint", read_tracepoints(root), on_event))


async def _forward_events(name: str, source: AsyncGenerator[KernelEvent, None], on_event: KernelEventHandler) -> None:
    try:
        async with contextlib.aclosing(source):
            async for event in source:
                on_event(event)
    except (OSError, SysfsError) as error:
        _log.warning("kernel event source unavailable", source=name, why=str(error))


class _UeventSource:
    """The events from uevents."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None  # while `read` runs

    async def read(self) -> AsyncGenerator[KernelEvent, None]:
        """Yield the events as they arrive. Raises OSError if the netlink socket is unavailable."""
        self._socket = open_uevent_socket()
        try:
            async with contextlib.aclosing(receive_uevents(self._socket)) as source:
                async for uevent in source:
                    if (event := parse_uevent(uevent)) is not None:
                        yield event
        finally:
            self._socket = None

    def read_pending(self) -> list[KernelEvent]:
        """Return the events that have arrived, and that `read` has not yielded yet."""
        uevents = () if self._socket is None else read_pending_uevents(self._socket)
        return [event for event in map(parse_uevent, uevents) if event is not None]


async def read_kernel_log(root: Path, on_log_line: LogLineHandler) -> AsyncGenerator[KernelEvent, None]:
    """Yield the events from new kernel log lines. Raises OSError if the log cannot be read."""
    descriptor = os.open(root / _KMSG_PATH, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        with contextlib.suppress(OSError):  # tests use a pipe, which cannot seek
            os.lseek(descriptor, 0, os.SEEK_END)
        # A read returns one record. A backlog is read without a pause, or its uevents would overtake it.
        async with contextlib.aclosing(_read_chunks(descriptor, _MAX_LOG_RECORDS_PER_WAKEUP)) as records:
            async for record in records:
                if record is None:
                    yield KernelEvent(kind=KernelEventType.EVENTS_LOST)
                    continue
                on_log_line(line := kmsg_record_text(record.decode(errors="replace")))
                if (event := parse_log_line(line)) is not None:
                    yield event
    finally:
        os.close(descriptor)


async def read_tracepoints(root: Path) -> AsyncGenerator[KernelEvent, None]:
    """Yield AER and link events from a private trace instance. Raises OSError or SysfsError if unavailable."""
    instance = root / _TRACE_INSTANCE_PATH
    instance.mkdir(exist_ok=True)  # it exists if a predecessor was killed
    configure_trace_buffer(instance)
    if not write_text(instance / _AER_TRACEPOINT_ENABLE, "1"):
        raise SysfsError(
            f"{instance / _AER_TRACEPOINT_ENABLE} does not exist: this kernel was built without the tracepoint"
        )
    write_text(instance / _LINK_TRACEPOINT_ENABLE, "1")
    descriptor = os.open(instance / "trace_pipe", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        async for line in _read_lines(descriptor):
            if (event := parse_trace_line(line)) is not None:
                yield event
    finally:
        os.close(descriptor)
        for events in (_AER_TRACEPOINT_ENABLE, _LINK_TRACEPOINT_ENABLE):
            write_text(instance / events, "0")
        with contextlib.suppress(OSError):
            instance.rmdir()


async def _read_lines(descriptor: int) -> AsyncIterator[str]:
    rest = b""
    async with contextlib.aclosing(_read_chunks(descriptor)) as chunks:
        async for chunk in chunks:
            *lines, rest = (rest + (chunk or b"")).split(b"\n")
            for line in lines:
                yield line.decode(errors="replace")


async def _read_chunks(descriptor: int, reads_per_wakeup: int = 1) -> AsyncGenerator[bytes | None, None]:
    """Yield data as it becomes readable, or None if the kernel has overwritten unread records."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(descriptor, readable.set)
    try:
        while True:
            await readable.wait()
            readable.clear()
            for _ in range(reads_per_wakeup):
                try:
                    chunk = os.read(descriptor, _MAX_RECORD_BYTES)
                except BlockingIOError:
                    break
                except OSError as error:
                    if error.errno != errno.EPIPE:
                        raise
                    yield None
                else:
                    yield chunk
    finally:
        loop.remove_reader(descriptor)

"""Write log lines from a thread, so that no service waits for a slow reader or a slow disk."""

import atexit
import os
import select
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final

MAX_QUEUED_BYTES: Final = 4 << 20  # several hundred recoveries
LINES_DROPPED_LOG_EVENT: Final = "log.dropped"
_FLUSH_TIMEOUT_S: Final = 2.0


class BackgroundWriter:
    """Queues lines for `write`, which may block. If the queue is full it drops them, and says so afterwards.

    `write` returns whether it has succeeded. `render_loss` returns the line for a number of lost lines.
    """

    def __init__(self, write: Callable[[bytes], bool], render_loss: Callable[[int], bytes]) -> None:
        self._write = write
        self._render_loss = render_loss
        self._queue: SimpleQueue[bytes | threading.Event] = SimpleQueue()
        self._put_lock = threading.Lock()
        self._queued_bytes = self._refused_count = 0  # written only under that lock
        self._taken_bytes = self._failed_count = self._reported_count = 0  # written only by the thread
        threading.Thread(target=self._run, name="log writer", daemon=True).start()
        atexit.register(self.flush)

    def put(self, line: bytes) -> None:
        """Queue a line, or drop it. Never blocks."""
        with self._put_lock:
            if self._queued_bytes - self._taken_bytes > MAX_QUEUED_BYTES:
                self._refused_count += 1
            else:
                self._queued_bytes += len(line)
                self._queue.put(line)

    debug = info = warning = error = critical = put  # so that it is a logger for structlog

    def flush(self) -> None:
        """Wait until the queued lines are written, but not for a reader that has stalled."""
        done = threading.Event()
        self._queue.put(done)
        done.wait(_FLUSH_TIMEOUT_S)

    def _run(self) -> None:
        while True:
            try:
                item = self._queue.get_nowait()
            except Empty:
                self._report_loss()
                item = self._queue.get()
            if isinstance(item, threading.Event):
                self._report_loss()
                item.set()
            else:
                self._failed_count += not self._write(item)
                self._taken_bytes += len(item)

    def _report_loss(self) -> None:
        lost = self._refused_count + self._failed_count - self._reported_count
        if lost and self._write(self._render_loss(lost)):
            self._reported_count += lost


def write_line(descriptor: int, line: bytes) -> bool:
    """Write a whole line, and return whether that has succeeded. Python's own stream would hold a lock at the exit."""
    remaining = line + b"\n"
    while remaining:
        try:
            remaining = remaining[os.write(descriptor, remaining) :]
        except BlockingIOError:  # another process has made the pipe non-blocking
            select.select((), (descriptor,), ())
        except OSError:
            return False
    return True

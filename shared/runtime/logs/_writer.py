"""Leave to a thread each log line that cannot be written at once, so that no service waits for its log."""

import atexit
import os
import select
import stat
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final

MAX_QUEUED_BYTES: Final = 4 << 20  # several hundred recoveries
LINES_DROPPED_LOG_EVENT: Final = "log.dropped"
_FLUSH_TIMEOUT_S: Final = 2.0


class BackgroundWriter:
    """Queues lines for `write`, which may block. If the queue is full it drops them, and says so afterwards.

    `write` returns whether it has succeeded. `render_loss` returns the line for a number of lost lines. A line for
    which `has_room` is true skips the thread: waking that costs more than the write.
    """

    def __init__(
        self,
        write: Callable[[bytes], bool],
        render_loss: Callable[[int], bytes],
        has_room: Callable[[bytes], bool] = lambda _: False,
    ) -> None:
        self._has_room = has_room
        self._write = write
        self._render_loss = render_loss
        self._queue: SimpleQueue[bytes | threading.Event] = SimpleQueue()
        self._put_lock = threading.Lock()
        self._queued_bytes = self._refused_count = 0  # written only under that lock
        self._taken_bytes = self._failed_count = self._reported_count = 0  # written only by the thread
        threading.Thread(target=self._run, name="log writer", daemon=True).start()
        atexit.register(self.flush)

    def put(self, line: bytes) -> None:
        """Write a line, queue it, or drop it. Never blocks."""
        with self._put_lock:
            if self._queued_bytes == self._taken_bytes and not self._count_unreported() and self._has_room(line):
                self._refused_count += not self._write(line)
            elif self._queued_bytes - self._taken_bytes > MAX_QUEUED_BYTES:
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

    def _count_unreported(self) -> int:
        return self._refused_count + self._failed_count - self._reported_count

    def _report_loss(self) -> None:
        lost = self._count_unreported()
        if lost and self._write(self._render_loss(lost)):
            self._reported_count += lost


def make_room_check(descriptor: int) -> Callable[[bytes], bool]:
    """Return a function that says whether a line can be written at once. Only a pipe or a socket can promise that."""
    poll = select.poll()
    mode = os.fstat(descriptor).st_mode
    if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
        poll.register(descriptor, select.POLLOUT)
    return lambda line: len(line) < select.PIPE_BUF and bool(poll.poll(0))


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

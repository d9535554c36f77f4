"""An optional log file in addition to stdout: JSON lines, rotated by size."""

import atexit
import fcntl
import logging
import logging.handlers
import os
import sys
from collections.abc import Callable
from io import TextIOWrapper
from pathlib import Path
from typing import Any, Final

import structlog

from holdfast.shared.runtime._exit_codes import EXIT_UNWRITABLE, FatalError
from holdfast.shared.runtime._settings import Settings

from ._writer import BackgroundWriter

MAX_FILE_BYTES: Final = 10 << 20
ROTATED_FILES_KEPT: Final = 5  # in addition to the current one
_FILE_MODE: Final = 0o640  # not world-readable, because lines contain fencing tokens

_log = structlog.get_logger()


def log_file_path(service: str, settings: Settings) -> Path | None:
    """Return the path of the log file, or None if there is none. A named instance has its own file."""
    if settings.log_dir is None:
        return None
    instance = settings.instance
    if instance == f"{service}-{os.getpid()}":
        return settings.log_dir / f"{service}.log"
    return settings.log_dir / f"{instance if instance.startswith(service) else f'{service}-{instance}'}.log"


class LogFileWriter:
    """A structlog processor that writes each entry to a file, formatted by `render`, and passes it on."""

    def __init__(
        self,
        path: Path,
        render: Callable[[Any, str, dict[str, Any]], bytes],
        render_loss: Callable[[int], bytes] | None = None,
    ) -> None:
        """Open and lock the file. Raises FatalError if it cannot be written. `render_loss`: write in the background."""
        self._render = render
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._handler = _LockedRotatingHandler(path)
        except BlockingIOError as error:
            raise FatalError(
                f"another process is writing to {path}; give each instance a unique HOLDFAST_INSTANCE",
                EXIT_UNWRITABLE,
            ) from error
        except OSError as error:
            raise FatalError(
                f"cannot write the log file {path} ({error.strerror}); set HOLDFAST_LOG_DIR to a writable directory",
                EXIT_UNWRITABLE,
            ) from error
        self._put = self._write if render_loss is None else BackgroundWriter(self._write, render_loss).put

    def __call__(self, logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
        self._put(self._render(logger, method, dict(event)))
        return event

    def _write(self, line: bytes) -> bool:
        self._handler.emit(logging.makeLogRecord({"msg": line.decode()}))
        return not self._handler.is_failing

    def release(self) -> None:
        """Close and unlock the file. The next entry opens it again."""
        self._handler.close()


def release_log_file() -> None:
    """Let another process write to this one's log file, if it has one."""
    for processor in structlog.get_config()["processors"]:
        if isinstance(processor, LogFileWriter):
            processor.release()


class _LockedRotatingHandler(logging.handlers.RotatingFileHandler):
    """A rotating handler that locks its file, because two processes that rotate one file lose lines.

    A write error loses lines but does not stop the service.
    """

    def __init__(self, path: Path) -> None:
        self.is_failing = self._failed_before = False
        super().__init__(path, maxBytes=MAX_FILE_BYTES, backupCount=ROTATED_FILES_KEPT, encoding="utf-8")
        atexit.unregister(logging.shutdown)  # its flush would wait for a disk that hangs; each line is flushed anyway

    def _open(self) -> TextIOWrapper:
        stream = super()._open()
        try:
            fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.fchmod(stream.fileno(), _FILE_MODE)
        except OSError:
            stream.close()
            raise
        return stream

    def emit(self, record: logging.LogRecord) -> None:
        """Write a line."""
        self._failed_before = self.is_failing
        self.is_failing = False
        super().emit(record)

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: ARG002, N802 - the library's name
        """Warn on stdout, once per run of failures."""
        self.is_failing = True
        if not self._failed_before:
            _log.warning("log file not written", path=self.baseFilename, error=str(sys.exc_info()[1]))

"""A shell that waits on a pipe, and starts the cleanup if the pipe closes before the command has finished (P2)."""

import contextlib
import os
import subprocess
import sys
from typing import Final

# The program is passed in the environment, so that `pkill -f holdfast` does not match the janitor.
_JANITOR_SCRIPT: Final = 'read -r finished || exec "$JANITOR_PYTHON" -P -m "$JANITOR_MODULE"'


class CleanupOnDeathProcess:
    """A shell that starts the cleanup if the command dies. In its own session, it gets neither Ctrl-C nor a hangup."""

    def __init__(self, module: str) -> None:
        """Start it. `module` is run for the cleanup. Raises OSError."""
        self._process = subprocess.Popen(  # noqa: S603 - a fixed script
            ("/bin/sh", "-c", _JANITOR_SCRIPT),
            env={**os.environ, "JANITOR_PYTHON": sys.executable, "JANITOR_MODULE": module},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def exit_without_cleanup(self) -> None:
        """Let it exit without a cleanup, and wait for that."""
        with contextlib.suppress(BrokenPipeError):
            self._process.communicate(b"\n")

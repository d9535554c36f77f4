"""A temporary directory that is removed when the command exits, even if it is killed."""

import subprocess
import tempfile
from pathlib import Path
from typing import Final

# `read` returns when the other end of its pipe closes, which the kernel does when this process is killed. The children
# that still write to the directory die at the same moment, hence the retries.
_REMOVE_DIRECTORY_SCRIPT: Final = 'read _; for _ in 1 2 3 4 5; do rm -rf "$0" 2>/dev/null && break; sleep 0.2; done'


class ScratchDirectory:
    """A temporary directory whose path is short enough for Unix sockets."""

    def __init__(self) -> None:
        self.path = Path(tempfile.mkdtemp(prefix="holdfast-"))
        # The remover gets its own session, so that Ctrl-C at the terminal does not reach it.
        self._remover = subprocess.Popen(  # noqa: S603 - fixed script
            ("/bin/sh", "-c", _REMOVE_DIRECTORY_SCRIPT, str(self.path)), stdin=subprocess.PIPE, start_new_session=True
        )

    def remove(self) -> None:
        """Remove the directory, and wait until that is done."""
        self._remover.communicate()

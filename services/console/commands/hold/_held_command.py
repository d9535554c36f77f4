"""The command that runs under a hold: in a process group of its own, with the terminal, and never longer than its lease."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Final, Self

from services.console.processes import tie_to_parent
from services.console.terminal import SIGNAL_BASE, UsageError, complain

from . import _guard

_GRACE_S: Final = 5.0  # between SIGTERM and SIGKILL
_STDIN: Final = 0


class HeldCommand:
    """A running command. Everything that it starts is in its group, and ends with it."""

    def __init__(self, child: asyncio.subprocess.Process, guard: subprocess.Popen[bytes], *, on_terminal: bool) -> None:
        self._child = child
        self._guard = guard
        self._on_terminal = on_terminal

    @classmethod
    async def start(
        cls, command: Sequence[str], variables: Mapping[str, str], *, silence_s: float, heard: float
    ) -> Self:
        """Start `command`, guarded: it is killed `silence_s` after the last beat that was heard. Raises Failure if it cannot start.

        `heard`: when the last beat was sent that was accepted, by the loop's clock.
        """
        on_terminal = os.isatty(_STDIN)
        guard = subprocess.Popen(  # noqa: ASYNC220, S603 - our own program; fork and exec, nothing that waits
            (sys.executable, "-I", _guard.__file__, str(silence_s), str(heard)),
            stdin=subprocess.PIPE,
            start_new_session=True,  # a signal to the terminal's group must not end the guard
        )

        def begin() -> None:
            """Run in the child: the guard knows the group before there is anything in it that could be left behind."""
            tie_to_parent()
            _tell(guard, _guard.GROUP, os.getpid())
            if on_terminal:
                _give_terminal_to(os.getpid())

        try:
            child = await asyncio.create_subprocess_exec(*command, env={**os.environ, **variables}, preexec_fn=begin)
        except OSError as error:
            await _dismiss(guard)
            raise UsageError(f"{command[0]} cannot be started: {error.strerror}") from error
        return cls(child, guard, on_terminal=on_terminal)

    def heard(self, at: float) -> None:
        """Tell the guard that a beat sent at this moment was accepted. Without a guard the command does not go on."""
        if not _tell(self._guard, _guard.HEARD, at):
            self.kill()

    async def ended(self) -> int:
        """Wait for the command itself. Return its exit code as a shell reports it."""
        code = await self._child.wait()
        return code if code >= 0 else SIGNAL_BASE - code

    def kill(self) -> None:
        """End the group at once: its lease is lost."""
        self._signal(signal.SIGKILL)

    async def terminate(self) -> None:
        """Ask the group to end; kill what does not."""
        self._signal(signal.SIGTERM)
        self._signal(signal.SIGCONT)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_GRACE_S):
                await self._child.wait()

    async def clear(self) -> bool:
        """Leave nothing of the group behind, dismiss the guard, and take the terminal back.

        Tells whether the guard had killed it, or was gone itself.
        """
        self._signal(signal.SIGKILL)
        await self._child.wait()
        code = await _dismiss(self._guard)
        if self._on_terminal:
            _give_terminal_to(os.getpgrp())
        return code != 0

    def _signal(self, number: int) -> None:
        try:
            os.killpg(self._child.pid, number)
        except ProcessLookupError:
            pass
        except PermissionError:
            complain(
                "cannot kill the command because it runs as another user; run `sudo holdfast hold` instead of sudo inside the hold"
            )


def _tell(guard: subprocess.Popen[bytes], word: bytes, value: object = "") -> bool:
    """Write a line to the guard. False if it is gone."""
    assert guard.stdin is not None
    try:
        os.write(guard.stdin.fileno(), b"%s %s\n" % (word, str(value).encode()))
    except BrokenPipeError:
        return False
    return True


async def _dismiss(guard: subprocess.Popen[bytes]) -> int:
    _tell(guard, _guard.QUIT)
    assert guard.stdin is not None
    guard.stdin.close()
    return await asyncio.to_thread(guard.wait)


def _give_terminal_to(group: int) -> None:
    """Make `group` the foreground group. A background process may do so only while it ignores SIGTTOU."""
    before = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    with contextlib.suppress(OSError):
        os.tcsetpgrp(_STDIN, group)
    signal.signal(signal.SIGTTOU, before)

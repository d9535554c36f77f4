"""Signal handling in a command that has started child processes."""

import asyncio
import os
import signal

import pytest

from holdfast.shared.command.signals import run_interruptible

_ENDLESS_S = 3600.0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_the_work_cleanly_and_sets_the_exit_code(
    number: signal.Signals, capsys: pytest.CaptureFixture[str]
) -> None:
    stderr_at_cleanup: list[str] = []

    async def work() -> None:
        os.kill(os.getpid(), number)
        try:
            await asyncio.sleep(_ENDLESS_S)
        finally:
            stderr_at_cleanup.append(capsys.readouterr().err)

    with pytest.raises(SystemExit) as raised:
        run_interruptible(work())
    assert raised.value.code == 128 + number
    (message,) = stderr_at_cleanup  # printed before the slow cleanup, not after it
    assert "received a signal" in message

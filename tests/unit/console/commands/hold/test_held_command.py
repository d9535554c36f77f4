"""The command under a hold: P7 says that it is killed before its lease ends, whatever happens to the `hold`."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from services.console.commands.hold._held_command import HeldCommand
from services.console.terminal import ExitCode, Failure

LONG_S = 30.0
# A tool with a child of its own, as a firmware updater has.
TOOL = "sleep 600 & echo $! > child.pid; sleep 600"


async def run(code: str, directory: Path, silence_s: float = LONG_S) -> HeldCommand:
    script = ("sh", "-c", f"cd {directory}; {code}")
    return await HeldCommand.start(script, {"HOLDFAST_LEASE": "h-1"}, silence_s=silence_s, heard=time.monotonic())


def gone(pid: int) -> bool:
    for _ in range(1000):
        try:
            if psutil.Process(pid).status() == psutil.STATUS_ZOMBIE:
                return True
        except psutil.NoSuchProcess:
            return True
        time.sleep(0.01)
    return False


def grandchild(directory: Path) -> int:
    file = directory / "child.pid"
    for _ in range(1000):
        if file.exists() and (text := file.read_text().strip()):
            return int(text)
        time.sleep(0.01)
    raise AssertionError("the tool did not start")


async def test_the_command_knows_its_lease_and_its_code_comes_through(tmp_path: Path) -> None:
    command = await run("echo $HOLDFAST_LEASE > lease; exit 7", tmp_path)
    assert await command.ended() == 7
    await command.clear()
    assert (tmp_path / "lease").read_text() == "h-1\n"


async def test_a_death_by_signal_is_told_as_a_shell_tells_it(tmp_path: Path) -> None:
    command = await run("kill -TERM $$", tmp_path)
    assert await command.ended() == 128 + signal.SIGTERM
    await command.clear()


async def test_a_command_that_does_not_exist_is_a_usage_error() -> None:
    with pytest.raises(Failure, match="no-such-tool cannot be started") as failed:
        await HeldCommand.start(("no-such-tool",), {}, silence_s=LONG_S, heard=time.monotonic())
    assert failed.value.code is ExitCode.USAGE


async def test_clearing_leaves_nothing_of_the_group(tmp_path: Path) -> None:
    command = await run("sleep 600 & echo $! > child.pid", tmp_path)
    assert await command.ended() == 0
    await command.clear()
    assert gone(grandchild(tmp_path))


async def test_p7_a_lost_lease_ends_the_whole_group(tmp_path: Path) -> None:
    command = await run(TOOL, tmp_path)
    child = grandchild(tmp_path)
    command.kill()
    assert await command.ended() == 128 + signal.SIGKILL
    assert gone(child)
    await command.clear()


async def test_p7_a_command_whose_client_is_not_heard_is_killed(tmp_path: Path) -> None:
    command = await run(TOOL, tmp_path, silence_s=0.3)
    child = grandchild(tmp_path)
    assert await asyncio.wait_for(command.ended(), LONG_S) == 128 + signal.SIGKILL
    assert gone(child)
    assert await command.clear()


async def test_a_command_whose_client_is_heard_lives_on(tmp_path: Path) -> None:
    command = await run("sleep 1", tmp_path, silence_s=0.5)
    work = asyncio.create_task(command.ended())
    while not work.done():
        command.heard(time.monotonic())
        await asyncio.sleep(0.1)
    assert await work == 0
    assert not await command.clear()


async def test_p7_an_answer_that_is_read_late_saves_no_command(tmp_path: Path) -> None:
    """A `hold` that was frozen finds it when it wakes: what counts is when its beat was sent."""
    command = await run(TOOL, tmp_path, silence_s=1.0)
    child = grandchild(tmp_path)
    sent = time.monotonic() - 1.0
    work = asyncio.create_task(command.ended())
    while not work.done():
        command.heard(sent)
        await asyncio.sleep(0.1)
    assert gone(child)
    assert await command.clear()


async def test_p7_without_its_guard_a_command_does_not_go_on(tmp_path: Path) -> None:
    command = await run(TOOL, tmp_path)
    child = grandchild(tmp_path)
    command._guard.kill()
    command._guard.wait()
    command.heard(time.monotonic())
    assert gone(child)
    assert await command.clear()


def test_p7_a_killed_hold_takes_the_whole_group_with_it(tmp_path: Path) -> None:
    code = f"""
import asyncio, time
from services.console.commands.hold._held_command import HeldCommand
async def main():
    script = {f"cd {tmp_path}; {TOOL}"!r}
    await HeldCommand.start(("sh", "-c", script), {{}}, silence_s={LONG_S}, heard=time.monotonic())
    await asyncio.sleep(600)
asyncio.run(main())
"""
    with subprocess.Popen([sys.executable, "-c", code]) as hold:
        child = grandchild(tmp_path)
        os.kill(hold.pid, signal.SIGKILL)
        assert gone(child)

"""The tool of a hold can use its terminal, and neither job control nor the death of `hold` takes that away."""

import asyncio
import contextlib
import fcntl
import os
import shlex
import shutil
import sys
import termios

import psutil
import pytest

from tests.integration.bench import stack_fixture
from tests.integration.cli import Cli, exists
from tests.topologies import slot

pytestmark = pytest.mark.asyncio(loop_scope="module")

HOLD = f"{shlex.quote(sys.executable)} -m services.console hold 0000:01:00.0 -- sh tool"
TOOL = 'touch started; read answer < /dev/tty; [ "$answer" = yes ]'
CTRL_Z = "\x1a"

bench = stack_fixture(slot(1))


@contextlib.asynccontextmanager
async def job_control_shell(bench, directory, script):
    """Run a script on a new terminal, and yield the terminal's master side."""
    master, terminal = os.openpty()
    shell = await asyncio.create_subprocess_exec(
        *("bash", "-m", "-c", script),
        env=Cli(bench).environment | {"PYTHONPATH": os.getcwd()},  # noqa: PTH109
        cwd=directory,
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    try:
        yield master
    finally:
        with contextlib.suppress(psutil.NoSuchProcess):
            for process in (*psutil.Process(shell.pid).children(recursive=True), shell):
                with contextlib.suppress(psutil.NoSuchProcess, ProcessLookupError):
                    process.kill()
        await shell.wait()
        os.close(master)
        os.close(terminal)


@pytest.mark.parametrize(
    ("line", "keys"),
    [(HOLD, CTRL_Z), (f"echo | {HOLD}", ""), (f"{HOLD} & until [ -e started ]; do sleep 0.05; done; fg", "")],
    ids=["Ctrl-Z", "input from a pipe", "brought to the foreground"],
)
async def test_tool_that_prompts_gets_its_answer(bench, tmp_path, line, keys):
    (tmp_path / "tool").write_text(TOOL)
    async with job_control_shell(bench, tmp_path, f"{line}; echo $? > new; mv new code") as terminal:
        await bench.eventually(lambda: exists(tmp_path / "started"), "the tool runs")
        os.write(terminal, f"{keys}yes\n".encode())
        await bench.eventually(lambda: exists(tmp_path / "code"), "the hold ends")
    assert (tmp_path / "code").read_text() == "0\n"


# --- A terminal that was created for one command ---

SHELL_COMMAND = {"ssh -t": ("bash",), "sudo": ("./sudo", "-m")}
FLASH_TOOL = """
echo $PPID > new; mv new keeper
until [ -e continue ]; do sleep 0.05; done
for block in $(seq 5000); do echo "flashing block $block" || exit 1; echo "$block" >&2 || exit 1; done
read answer
touch flashed
"""


class OneCommandTerminal:
    """The master side of a terminal, and the session leader for which it was opened."""

    def __init__(self, bench, master, leader):
        self.bench, self.master, self.leader = bench, master, leader
        self.output = b""

    async def wait_for(self, text):
        async def has_appeared():
            with contextlib.suppress(OSError):
                self.output += os.read(self.master, 1 << 16)
            return text.encode() in self.output or None

        await self.bench.eventually(has_appeared, f"{text!r} is printed")

    async def close_after_leader(self):
        await asyncio.wait_for(self.leader.wait(), 60)
        os.close(self.master)


@contextlib.asynccontextmanager
async def one_command_terminal(bench, directory, starter, line):
    """Run a command as the session leader, as sshd does, or as the only job of a leader named sudo, as its monitor."""

    async def no_leases():
        return not (await bench.leases()).leases or None

    await bench.eventually(no_leases, "the previous hold has ended")
    (directory / "sudo").symlink_to(shutil.which("bash"))
    master, terminal = os.openpty()
    os.set_blocking(master, False)
    termios.tcsetwinsize(master, (31, 97))
    leader = await asyncio.create_subprocess_exec(
        *(*SHELL_COMMAND[starter], "-c", f"{line}; exit $?" if starter == "sudo" else line),
        env=Cli(bench).environment | {"PYTHONPATH": os.getcwd()},  # noqa: PTH109
        cwd=directory,
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    os.close(terminal)
    session = OneCommandTerminal(bench, master, leader)
    try:
        yield session
    finally:
        (directory / "continue").touch()
        if leader.returncode is None:
            os.close(master)
            await leader.wait()


@pytest.mark.parametrize("starter", SHELL_COMMAND)
@pytest.mark.parametrize("kills_keeper", [False, True], ids=["hold killed", "hold and keeper killed"])
async def test_tool_finishes_although_the_terminal_closes_with_hold(bench, tmp_path, starter, kills_keeper):
    (tmp_path / "tool").write_text(FLASH_TOOL)
    async with one_command_terminal(bench, tmp_path, starter, HOLD) as terminal:
        await bench.eventually(lambda: exists(tmp_path / "keeper"), "the tool runs")
        keeper, leader = psutil.Process(int((tmp_path / "keeper").read_text())), psutil.Process(terminal.leader.pid)
        (leader.children()[0] if starter == "sudo" else leader).kill()
        if kills_keeper:
            keeper.kill()
        await terminal.close_after_leader()
    await bench.eventually(lambda: exists(tmp_path / "flashed"), "the tool finishes", 30)


@pytest.mark.parametrize("starter", SHELL_COMMAND)
async def test_relayed_terminal_passes_size_keys_output_and_exit_code(bench, tmp_path, starter):
    (tmp_path / "tool").write_text(
        'stty size; printf "flash? "; read answer < /dev/tty; echo "got $answer"\n'
        'until [ "$(stty size)" = "40 120" ]; do sleep 0.05; done; seq 3000; exit 3'
    )
    async with one_command_terminal(bench, tmp_path, starter, HOLD) as terminal:
        modes = termios.tcgetattr(terminal.master)
        await terminal.wait_for("31 97\r\nflash? ")
        os.write(terminal.master, CTRL_Z.encode())
        await terminal.wait_for("^Z")
        os.write(terminal.master, b"yes\r")
        await terminal.wait_for("yes\r\ngot yes\r\n")
        termios.tcsetwinsize(terminal.master, (40, 120))
        await terminal.wait_for("exit code 3")
        assert b"\r\n2999\r\n3000\r\n" in terminal.output
        assert termios.tcgetattr(terminal.master) == modes
        await terminal.close_after_leader()
        assert terminal.leader.returncode == 3


@pytest.mark.parametrize(
    ("tool", "prompt"),
    [("echo ready; exec sleep 600", "ready"), ("sleep 600 &", "left sleep")],
    ids=["command", "its background process"],
)
async def test_ctrl_c_on_a_relayed_terminal_interrupts(bench, tmp_path, tool, prompt):
    # A shell without job control starts its background commands with SIGINT ignored, and so may the test runner.
    (tmp_path / "tool").write_text(tool.replace("sleep 600", "env --default-signal=INT sleep 600"))
    async with one_command_terminal(bench, tmp_path, "sudo", f"env --default-signal=INT {HOLD}") as terminal:
        await terminal.wait_for(prompt)
        os.write(terminal.master, b"\x03")
        await terminal.wait_for("kept")
        await terminal.close_after_leader()


async def test_hangup_of_a_relayed_terminal_reaches_the_tool(bench, tmp_path):
    (tmp_path / "tool").write_text("trap 'touch hangup; exit' HUP; echo ready; while :; do sleep 0.05; done")
    async with one_command_terminal(bench, tmp_path, "ssh -t", f"env --default-signal=HUP {HOLD}") as terminal:
        await terminal.wait_for("ready")
    assert (tmp_path / "hangup").exists()


async def test_tool_keeps_its_relayed_terminal_if_the_keeper_is_killed(bench, tmp_path):
    (tmp_path / "tool").write_text('kill -KILL $PPID; sleep 0.5; echo ready; read answer; echo "got $answer"')
    async with one_command_terminal(bench, tmp_path, "sudo", HOLD) as terminal:
        await terminal.wait_for("ready")
        os.write(terminal.master, b"yes\r")
        await terminal.wait_for("got yes")
        await terminal.wait_for("exit code is unknown")
        await terminal.close_after_leader()


@pytest.mark.parametrize(("redirection", "warns"), [("< /dev/null", True), ("| cat", True), ("2>&1 | cat", False)])
async def test_hold_warns_if_it_cannot_relay_a_terminal_that_closes_with_it(bench, tmp_path, redirection, warns):
    (tmp_path / "tool").write_text("true")
    async with one_command_terminal(bench, tmp_path, "sudo", f"{HOLD} {redirection}") as terminal:
        await terminal.wait_for("kept")
        await terminal.close_after_leader()
    assert (b"this terminal closes" in terminal.output) == warns


async def test_tool_can_prompt_although_sudo_has_started_hold_in_the_background(bench, tmp_path):
    """In a pipeline, sudo moves its command to the foreground only when that is stopped for using the terminal."""
    (tmp_path / "tool").write_text('read answer < /dev/tty; echo "got $answer"')
    async with one_command_terminal(bench, tmp_path, "sudo", f"{HOLD} & wait %1; fg") as terminal:
        os.write(terminal.master, b"yes\r")
        await terminal.wait_for("got yes")
        await terminal.wait_for("kept")
        await terminal.close_after_leader()

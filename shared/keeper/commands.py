"""The keeper of `holdfast hold`: runs --before, the command and --after, whatever happens to the client.

The keeper is a child subreaper, so every process that the command starts stays its descendant, even a daemon. It kills
them only for --max, for `lease break`, and with --kill-on-lease-loss. When the last step has ended it shuts the
liveness socket down, so the port is unmasked even if the client is frozen.
"""

import contextlib
import ctypes
import io
import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from typing import Any, Final

from .card_opens import CardOpenWatch
from .card_users import may_use_card
from .messages import (
    LEASE_SESSION_ENV_VARIABLE,
    HoldStep,
    KeeperCommand,
    KeeperPlan,
    KeeperReport,
    StepResult,
    encode_message,
)
from .process_tree import is_command_of_sudo, running_descendants
from .processes import ProcessInfo, kill_all
from .sockets import LivenessAndStopSockets

# linux/prctl.h
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_SIGNAL_EXIT_BASE: Final = 128
_STDIN_FD: Final = 0
_READ_CHUNK_BYTES: Final = 65536
_POLL_INTERVAL_S: Final = 0.1  # neither a grandchild's exit nor a call of setsid wakes the keeper
_REPORT_PROCESSES_AFTER_S: Final = 0.5  # processes that exit sooner than this are not worth a message
_JOB_CONTROL_SIGNALS: Final = frozenset({signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
_libc: Final = ctypes.CDLL(None)


class _ClientConnection:
    """The connection to `holdfast hold`, which may die or freeze at any time."""

    def __init__(self, descriptor: int) -> None:
        self.socket = socket.socket(fileno=descriptor)
        self.socket.set_inheritable(False)
        self.is_gone = False
        self._partial = b""

    def receive_commands(self) -> list[list[Any]]:
        """Read once, and return the complete messages."""
        try:
            data = self.socket.recv(_READ_CHUNK_BYTES)
        except ConnectionError:
            data = b""
        self.is_gone = not data
        *lines, self._partial = (self._partial + data).split(b"\n")
        return [json.loads(line) for line in lines]

    def send_report(self, *fields: Any) -> None:
        """Send a report. Reports are too few to fill the buffer of a frozen client."""
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(encode_message(*fields))


class ToolKeeper:
    """Runs the steps of one plan."""

    def __init__(self, client: _ClientConnection, plan: KeeperPlan) -> None:
        self._client = client
        self._plan = plan
        self._sockets = (
            None
            if plan.inherited_sockets is None
            else LivenessAndStopSockets.from_inherited_descriptors(*plan.inherited_sockets)
        )
        self._child_exited = wake_on_sigchld()
        self._acknowledged_at = 0.0  # the client sends one before each START
        self._step = HoldStep.BEFORE
        self._ready_reply_by_step: dict[HoldStep, KeeperCommand] = {}
        self._stop_reason: StepResult | None = None  # once set, no further step starts
        # Of the running step:
        self._step_process_group_id = 0
        self._step_exit_code: int | None = None
        self._forwarded_signal = 0
        self._is_suspended = False  # by job control
        self._earlier_processes: set[tuple[int, int]] = set()  # processes that earlier steps have left

    def run(self) -> None:
        """Run --before, the command unless --before has failed, and --after."""
        plan = self._plan
        if plan.before is None or self._run_step(HoldStep.BEFORE, plan.before):
            self._run_step(HoldStep.COMMAND, plan.command)
        if plan.after is not None:
            self._run_step(HoldStep.AFTER, plan.after)
        if self._sockets is not None:
            self._sockets.signal_hold_ended()
        self._client.send_report(KeeperReport.FINISHED, self._step)

    def _run_step(self, step: HoldStep, arguments: list[str]) -> bool:
        """Run one step to its end. Return whether it succeeded."""
        self._step = step
        if not self._wait_for_start_permission(step):
            return False
        self._earlier_processes = {process.stable_identity for process in running_descendants(os.getpid())}
        try:
            child = self._spawn_step(arguments)
        except OSError as error:
            self._client.send_report(KeeperReport.ENDED, step, StepResult.NOT_STARTED, 0, error.strerror)
            return False
        self._client.send_report(KeeperReport.STARTED, step, child.pid)
        result = self._wait_for_step(step)
        child.returncode = self._step_exit_code  # reaped here, together with the orphans
        code = (
            _SIGNAL_EXIT_BASE + self._forwarded_signal if result is StepResult.SIGNALLED else self._step_exit_code or 0
        )
        self._client.send_report(KeeperReport.ENDED, step, result, code, "")
        self._step_process_group_id = 0
        return result is StepResult.EXITED and code == 0

    def _wait_for_start_permission(self, step: HoldStep) -> bool:
        """Return whether a step may start, after the client has confirmed the lease.

        --after also runs without a client.
        """
        self._wait_and_handle_event(0.0)
        if step is HoldStep.AFTER and self._plan.kill_after_s is None:
            return self._stop_reason is None
        if self._stop_reason is None:
            self._client.send_report(KeeperReport.READY_TO_START, step)
        while step not in self._ready_reply_by_step and self._stop_reason is None and not self._client.is_gone:
            self._wait_and_handle_event(math.inf)
        return self._ready_reply_by_step.get(step) is KeeperCommand.START_STEP and self._stop_reason is None

    def _spawn_step(self, arguments: list[str]) -> subprocess.Popen[bytes]:
        def prepare() -> None:
            os.setpgid(0, 0)
            if self._plan.kill_after_s is not None:
                _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.isatty(_STDIN_FD):  # otherwise it gets the terminal when it first uses it
                _transfer_terminal_foreground(self._plan.client_process_group, os.getpid())

        # The processes that --before and --after leave running are not waited for, so they must not count as the tool.
        os.environ.pop(LEASE_SESSION_ENV_VARIABLE, None)
        if self._step is HoldStep.COMMAND:
            os.environ[LEASE_SESSION_ENV_VARIABLE] = str(os.getsid(0))
        child = subprocess.Popen(arguments, close_fds=False, preexec_fn=prepare)  # noqa: PLW1509, S603 - one thread
        self._step_process_group_id = child.pid
        self._step_exit_code = None
        self._forwarded_signal = 0
        self._is_suspended = False
        return child

    def _wait_for_step(self, step: HoldStep) -> StepResult:
        """Wait for the step's process and, in the case of the command, for every process that it has started."""
        deadline = time.monotonic() + (self._plan.max_s or math.inf)
        while self._step_exit_code is None and not self._must_kill(deadline):
            self._continue_if_foreground()
            timeout_s = min(deadline, self._heartbeat_deadline) - time.monotonic()
            self._wait_and_handle_event(min(timeout_s, _POLL_INTERVAL_S) if self._is_suspended else timeout_s)
        _transfer_terminal_foreground(self._step_process_group_id, self._plan.client_process_group)
        if self._step_exit_code is None:
            return self._kill_step_processes(step)
        result = StepResult.EXITED
        if step is HoldStep.COMMAND and self._running_processes():
            with contextlib.closing(CardOpenWatch(self._plan.ports)) as opens:
                result = self._await_background_processes(deadline, opens)
        return StepResult.SIGNALLED if self._forwarded_signal and result is StepResult.EXITED else result

    def _continue_if_foreground(self) -> None:
        """Continue a step that job control has stopped, as soon as the hold is in the foreground.

        The shell knows only the client, so it would neither notice the stop nor be able to continue the step.
        """
        if self._is_suspended and _transfer_terminal_foreground(
            self._plan.client_process_group, self._step_process_group_id
        ):
            self._is_suspended = False
            self._signal_group(signal.SIGCONT)

    def _request_terminal_from_sudo(self, stop_signal: int) -> None:
        """Stop the client like its step: in a pipeline, sudo keeps its command in the background until that happens."""
        client = self._plan.client_process_group
        if stop_signal in {signal.SIGTTIN, signal.SIGTTOU} and is_command_of_sudo(client):
            with contextlib.suppress(OSError):
                if not _transfer_terminal_foreground(client, self._step_process_group_id):
                    os.killpg(client, stop_signal)

    def _await_background_processes(self, deadline: float, opens: CardOpenWatch) -> StepResult:
        """Wait for the command's other processes. A daemon may never exit, so it counts only for a limited time.

        After that, it counts for as long as it has a card open, or has opened one within that time
        (test_only_a_daemon_that_opens_the_card_again_and_again_keeps_the_hold).
        """
        exited_at = time.monotonic()
        opened_at = -math.inf
        wait_s = max(self._plan.detached_wait_s, _POLL_INTERVAL_S)
        reported = False
        has_reported_users = False
        session = os.getsid(0)
        while running := self._running_processes():
            if self._must_kill(deadline):
                return self._kill_step_processes(HoldStep.COMMAND)
            if opens.may_have_opened_card(running):
                opened_at = time.monotonic()
            waited_s = time.monotonic() - exited_at
            is_wait_over = self._forwarded_signal or waited_s >= wait_s
            if is_wait_over and all(process.session_id != session for process in running):
                users = [(item.pid, item.name) for item in running if may_use_card(item.pid, self._plan.ports)]
                if not (users or self._forwarded_signal) and time.monotonic() - opened_at < wait_s:
                    users = [(item.pid, item.name) for item in running]
                if not users:
                    return StepResult.EXITED if self._forwarded_signal else StepResult.LEFT_DAEMON_RUNNING
                if not has_reported_users:
                    self._client.send_report(KeeperReport.CARD_IN_USE, HoldStep.COMMAND, users)
                has_reported_users = reported = True
            if not reported and waited_s >= _REPORT_PROCESSES_AFTER_S:
                self._client.send_report(
                    KeeperReport.BACKGROUND_PROCESSES,
                    HoldStep.COMMAND,
                    [(process.pid, process.name) for process in running],
                )
                reported = True
            self._wait_and_handle_event(_POLL_INTERVAL_S)
        return StepResult.EXITED

    def _kill_step_processes(self, step: HoldStep) -> StepResult:
        """Kill the step's processes and wait for them: one that is blocked in the kernel can still use the device."""
        killed_at = time.monotonic()
        reported = False
        while running := self._running_processes():
            self._signal_group(signal.SIGKILL)
            permitted = kill_all(running)
            if not reported and time.monotonic() - killed_at >= _REPORT_PROCESSES_AFTER_S:
                self._client.send_report(
                    KeeperReport.BLOCKED_IN_KERNEL if permitted else KeeperReport.KILL_NOT_PERMITTED, step
                )
                reported = True
            self._wait_and_handle_event(_POLL_INTERVAL_S)
        self._reap_children()
        return self._stop_reason or StepResult.KILLED_BY_MAX_TIME

    def _running_processes(self) -> list[ProcessInfo]:
        """Return the step's running processes. A daemon that is being reparented can escape one scan, but not two."""
        return running_descendants(os.getpid(), excluded=self._earlier_processes) or running_descendants(
            os.getpid(), excluded=self._earlier_processes
        )

    @property
    def _heartbeat_deadline(self) -> float:
        return self._acknowledged_at + (self._plan.kill_after_s or math.inf)

    def _must_kill(self, deadline: float) -> bool:
        now = time.monotonic()
        if self._plan.kill_after_s is not None and (self._client.is_gone or now >= self._heartbeat_deadline):
            self._stop_reason = self._stop_reason or StepResult.KILLED_WITHOUT_HEARTBEAT
        return self._stop_reason is not None or now >= deadline

    def _wait_and_handle_event(self, timeout_s: float) -> None:
        """Wait for a message, a stop request or the exit of a child, and handle it."""
        poll = select.poll()
        poll.register(self._child_exited, select.POLLIN)
        if not self._client.is_gone:
            poll.register(self._client.socket, select.POLLIN)
        if self._sockets is not None:
            poll.register(self._sockets.stop, select.POLLIN)
        ready = {descriptor for descriptor, _ in poll.poll(min(max(timeout_s, 0.0), 3600.0) * 1000)}
        if self._child_exited in ready:
            os.read(self._child_exited, _READ_CHUNK_BYTES)
        self._reap_children()
        if self._sockets is not None and self._sockets.receive_stop_request():
            self._stop_reason = self._stop_reason or StepResult.KILLED_ON_REQUEST
        if self._client.socket.fileno() in ready:
            for command, *arguments in self._client.receive_commands():
                self._handle_command(KeeperCommand(command), *arguments)

    def _handle_command(self, command: KeeperCommand, value: float = 0.0) -> None:
        match command:
            case KeeperCommand.START_STEP | KeeperCommand.SKIP_STEP:
                self._ready_reply_by_step[self._step] = command
            case KeeperCommand.HEARTBEAT_ACKNOWLEDGED:
                self._acknowledged_at = max(self._acknowledged_at, value)
            case KeeperCommand.KILL_TOOL:
                self._stop_reason = self._stop_reason or StepResult.KILLED_ON_REQUEST
            case KeeperCommand.FORWARD_SIGNAL:
                # No SIGKILL follows: a firmware tool may ignore the signal until it can stop safely.
                self._forwarded_signal = int(value)
                self._signal_group(self._forwarded_signal)
                self._signal_group(signal.SIGCONT)

    def _signal_group(self, number: int) -> None:
        if self._step_process_group_id:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._step_process_group_id, number)

    def _reap_children(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (changed := os.waitpid(-1, os.WNOHANG | os.WUNTRACED))[0]:
                pid, status = changed
                if pid == self._step_process_group_id and os.WIFSTOPPED(status):
                    self._is_suspended = os.WSTOPSIG(status) in _JOB_CONTROL_SIGNALS
                    self._request_terminal_from_sudo(os.WSTOPSIG(status))
                elif pid == self._step_process_group_id:
                    code = os.waitstatus_to_exitcode(status)
                    self._step_exit_code = code if code >= 0 else _SIGNAL_EXIT_BASE - code


def wake_on_sigchld() -> int:
    """Return a descriptor that becomes readable when a child exits."""
    readable, writable = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(writable, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    return readable


def _transfer_terminal_foreground(owner: int, group: int) -> bool:
    """Make `group` the terminal's foreground group if `owner` is now, and return whether it is in the foreground."""
    previous = signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # or tcsetpgrp would stop this process
    try:
        with io.FileIO("/dev/tty") as terminal:
            if os.tcgetpgrp(terminal.fileno()) == owner:
                os.tcsetpgrp(terminal.fileno(), group)
            return os.tcgetpgrp(terminal.fileno()) == group
    except OSError:
        return False
    finally:
        signal.signal(signal.SIGTTOU, previous)


def main() -> None:
    """Run the plan that arrives on the descriptor in the last argument."""
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        # A handler, unlike SIG_IGN, is not inherited by the tool. Under nohup, SIG_IGN must be.
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    client = _ClientConnection(int(sys.argv[-1]))
    while not client.is_gone:
        if messages := client.receive_commands():
            ToolKeeper(client, KeeperPlan(*messages[0])).run()
            return

"""Run `--before`, the command and `--after` under a keeper, while renewing the lease and forwarding signals."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Sequence
from typing import Any, Final

from holdfast.shared.base.errors import SIGNAL_EXIT_BASE, ExitCode, Failure, UsageError
from holdfast.shared.client import HoldClient, LeaseLost
from holdfast.shared.command.signals import SignalCatcher
from holdfast.shared.keeper.messages import HoldStep, KeeperCommand, KeeperPlan, KeeperReport, StepResult
from holdfast.shared.keeper.processes import read_process
from holdfast.shared.runtime import cancel_and_wait, run_until_stopped
from holdfast.shared.terminal.output import print_error, print_status

from .keeper_process import KeeperProcess

DEFAULT_DAEMON_WAIT_S: Final = 600.0
_POLL_INTERVAL_S: Final = 0.2
_MAX_PROCESSES_LISTED: Final = 5


class HoldRunner:
    """Runs commands under the leases of `client`. `max_s` bounds each of them."""

    def __init__(
        self,
        client: HoldClient,
        signals: SignalCatcher,
        max_s: float | None,
        detached_wait_s: float = DEFAULT_DAEMON_WAIT_S,
    ) -> None:
        self.command_failure = ""  # how the command failed, if it ran and only its exit code shows that
        self.ended_at: dict[HoldStep, float] = {}  # loop times
        self._client = client
        self._signals = signals
        self._max_s = max_s
        self._detached_wait_s = detached_wait_s
        self._step_names: dict[HoldStep, str] = {}
        self._step_process_group: int | None = None  # of the running step
        self._results: dict[HoldStep, int | Failure] = {}
        self._lease_lost_error: LeaseLost | None = None
        self._keeper_finished = False
        self._keeper_died = False  # if so, this process signals the tool itself
        self._pending_signal: asyncio.Future[int] = asyncio.get_running_loop().create_future()  # between steps

    @property
    def step_exit_code(self) -> int | None:
        """The exit code of the first step that has failed, or 0. None if the result of the command is not known."""
        codes = [result.code if isinstance(result, Failure) else result for result in self._results.values()]
        if self._keeper_died or not (any(codes) or HoldStep.COMMAND in self._results):
            return None
        return int(next(filter(None, codes), 0))

    async def run_before_command_after(self, command: Sequence[str], *, before: str | None, after: str | None) -> int:
        """Run `before`, the command unless `before` has failed, and `after`. Return the first exit code other than 0.

        `after` does not run if the tool was killed because of its lease. Raises Failure.
        """
        self._step_names = {
            HoldStep.BEFORE: HoldStep.BEFORE,
            HoldStep.COMMAND: command[0],
            HoldStep.AFTER: HoldStep.AFTER,
        }
        try:
            keeper = await KeeperProcess.start(self._build_keeper_plan(command, before, after), self._client.variables)
        except OSError as error:
            raise Failure(ExitCode.INTERNAL, f"cannot start {command[0]}: {error.strerror}") from error
        tasks = [asyncio.create_task(self._renew_lease(keeper)), asyncio.create_task(self._forward_signals(keeper))]
        try:
            while (report := await keeper.receive_report()) is not None:
                await self._on_report(keeper, KeeperReport(report[0]), HoldStep(report[1]), report[2:])
            if not self._keeper_finished:
                await self._wait_for_orphaned_tool()
            await keeper.wait_exited()
        except BaseException:
            self._client.abandon()  # a release would unmask the port under the tool
            raise
        finally:
            keeper.disconnect()
            await cancel_and_wait(*tasks)
        if after is not None and HoldStep.AFTER not in self._results:
            print_error("--after was not run")
        return self._get_exit_code()

    def _build_keeper_plan(self, command: Sequence[str], before: str | None, after: str | None) -> KeeperPlan:
        sockets = self._client.sockets
        return KeeperPlan(
            before=None if before is None else ["sh", "-c", before],
            command=list(command),
            after=None if after is None else ["sh", "-c", after],
            max_s=self._max_s,
            detached_wait_s=self._detached_wait_s,
            ports=[str(port) for port in self._client.leases.values()],
            kill_after_s=self._client.kill_timeout_s if self._client.kills_on_lease_loss else None,
            client_process_group=os.getpgrp(),
            inherited_sockets=None if sockets is None else (sockets.secret, *sockets.descriptors),
        )

    def _get_exit_code(self) -> int:
        """Return the first exit code other than 0. Raises the first Failure."""
        if self._lease_lost_error is not None:
            raise self._lease_lost_error
        for result in self._results.values():
            if isinstance(result, Failure):
                raise result
            if result:
                return result
        self._client.raise_if_lost()
        return 0

    async def _renew_lease(self, keeper: KeeperProcess) -> None:
        def on_acknowledged(sent_at: float) -> None:
            if self._client.kills_on_lease_loss:
                keeper.send_command(KeeperCommand.HEARTBEAT_ACKNOWLEDGED, sent_at)

        try:
            await self._client.renew(on_acknowledged)
        except LeaseLost as error:
            self._lease_lost_error = error
            keeper.send_command(KeeperCommand.KILL_TOOL)
            self._signal_step(signal.SIGKILL)  # the keeper may be dead or frozen

    async def _forward_signals(self, keeper: KeeperProcess) -> None:
        while True:
            signal_number = await asyncio.shield(self._signals.next_signal)
            self._signals.rearm()
            if self._step_process_group is not None:
                keeper.send_command(KeeperCommand.FORWARD_SIGNAL, signal_number)
                if self._keeper_died:
                    self._signal_step(signal_number)
            elif not self._pending_signal.done():
                self._pending_signal.set_result(signal_number)

    def _describe_wait(self, report: KeeperReport, tool: str, processes: str) -> str:
        if report is KeeperReport.CARD_IN_USE:
            return (
                f"{processes} may be using the card, so the hold continues; to end it, stop that process or run "
                "`holdfast lease break`"
            )
        return (
            f"{tool} has exited but left {processes} running; the hold lasts until that exits, or "
            f"{self._detached_wait_s:g} s if it is a daemon (--daemon-wait) that does not use the card"
        )

    async def _on_report(
        self, keeper: KeeperProcess, report: KeeperReport, step: HoldStep, arguments: list[Any]
    ) -> None:
        name = self._step_names[step]
        match report:
            case KeeperReport.READY_TO_START:
                keeper.send_command(
                    KeeperCommand.START_STEP
                    if await self._confirm_step_may_start(keeper, step)
                    else KeeperCommand.SKIP_STEP
                )
            case KeeperReport.STARTED:
                self._step_process_group = arguments[0]
                if self._pending_signal.done():
                    keeper.send_command(KeeperCommand.FORWARD_SIGNAL, self._take_pending_signal())
            case KeeperReport.BACKGROUND_PROCESSES | KeeperReport.CARD_IN_USE:
                print_status(self._describe_wait(report, name, _format_processes(arguments[0])))
            case KeeperReport.BLOCKED_IN_KERNEL:
                print_error(f"{name} was killed but is blocked in a system call; waiting until it exits")
            case KeeperReport.KILL_NOT_PERMITTED:
                print_error(
                    f"cannot kill {name}: it runs as another user; use `sudo holdfast hold`, not sudo in the hold"
                )
            case KeeperReport.FINISHED:
                self._keeper_finished = True
            case KeeperReport.ENDED:
                self._step_process_group = None
                self.ended_at[step] = asyncio.get_running_loop().time()
                self._results[step] = result = self._make_step_result(name, StepResult(arguments[0]), *arguments[1:])
                if isinstance(result, int) and result:
                    self._report_failed_step(step, StepResult(arguments[0]), result)

    def _report_failed_step(self, step: HoldStep, ending: StepResult, code: int) -> None:
        message = f"{self._step_names[step]} failed with exit code {code}"
        if ending is StepResult.SIGNALLED:
            message = f"{self._step_names[step]} exited after {signal.Signals(code - SIGNAL_EXIT_BASE).name}"
        if step is HoldStep.COMMAND:
            self.command_failure = message
        else:
            print_error(f"{message}{'; the command was not run' if step is HoldStep.BEFORE else ''}")

    async def _confirm_step_may_start(self, keeper: KeeperProcess, step: HoldStep) -> bool:
        """Return whether a step may start. No step starts once the lease is lost or a signal has arrived."""
        try:
            if step is HoldStep.AFTER:
                keeper.send_command(KeeperCommand.HEARTBEAT_ACKNOWLEDGED, await self._client.wait_for_ack())
                return True
            confirmation = await run_until_stopped(self._pending_signal, self._client.wait_for_ack())
            if self._pending_signal.done():
                self._results[step] = SIGNAL_EXIT_BASE + self._take_pending_signal()
                return False
            keeper.send_command(KeeperCommand.HEARTBEAT_ACKNOWLEDGED, confirmation.result())
        except LeaseLost as error:
            self._results[step] = error
            return False
        return True

    def _take_pending_signal(self) -> int:
        """Return the signal that arrived while no step was known to run. It applies to one step only."""
        signal_number = self._pending_signal.result()
        self._pending_signal = asyncio.get_running_loop().create_future()
        return signal_number

    def _make_step_result(self, name: str, ending: StepResult, code: int, error: str) -> int | Failure:
        match ending:
            case StepResult.EXITED | StepResult.SIGNALLED:
                return code
            case StepResult.NOT_STARTED:
                return UsageError(f"{name} cannot be started: {error}")
            case StepResult.KILLED_BY_MAX_TIME:
                return Failure(ExitCode.OVERDUE, f"{name} was killed: it ran longer than --max {self._max_s:g} s")
            case StepResult.KILLED_ON_REQUEST:
                return LeaseLost(ExitCode.HELD, f"{name} was killed: lease {self._client} was broken by an operator")
            case StepResult.KILLED_WITHOUT_HEARTBEAT:
                why = "the fabric did not acknowledge heartbeats"
                return LeaseLost(ExitCode.HELD, f"{name} was killed before lease {self._client} could expire: {why}")
            case StepResult.LEFT_DAEMON_RUNNING:
                reason = f"{name} left a daemon running for more than --daemon-wait {self._detached_wait_s:g} s"
                failure = Failure(
                    ExitCode.OVERDUE, f"{reason}; the hold has ended without it. Start daemons in --after"
                )
                if code:
                    print_error(str(failure))
                return code or failure

    async def _wait_for_orphaned_tool(self) -> None:
        """Wait for a tool whose keeper was killed. Its exit code is lost with its parent."""
        self._keeper_died = True
        if self._client.kills_on_lease_loss or self._lease_lost_error is not None:
            self._signal_step(signal.SIGKILL)
        leader = None if self._step_process_group is None else read_process(self._step_process_group)
        while leader is not None:
            current = read_process(leader.pid)
            if current is None or current.stable_identity != leader.stable_identity:
                break
            await asyncio.sleep(_POLL_INTERVAL_S)  # it is not our child, so we cannot wait for it
        while self._client.has_other_processes():  # noqa: ASYNC110 - not our children
            await asyncio.sleep(_POLL_INTERVAL_S)
        message = f"the parent process of {self._step_names[HoldStep.COMMAND]} was killed, so its exit code is unknown"
        self._results.setdefault(HoldStep.COMMAND, Failure(ExitCode.INTERNAL, message))

    def _signal_step(self, signal_number: int) -> None:
        if self._step_process_group is not None:
            with contextlib.suppress(OSError):
                os.killpg(self._step_process_group, signal_number)


def _format_processes(processes: Sequence[tuple[int, str]]) -> str:
    shown = ", ".join(f"{name} (PID {pid})" for pid, name in processes[:_MAX_PROCESSES_LISTED])
    more = len(processes) - _MAX_PROCESSES_LISTED
    return f"{shown} and {more} more" if more > 0 else shown

"""What runs inside a hold: `--before`, the command, `--after`, each only while the fabric hears us, and not for too long.

When a lease is lost, the command's group is killed first, and nothing more is run (P7).
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from services.console.processes import Signals
from services.console.terminal import SIGNAL_BASE, ExitCode, Failure, complain
from shared.client import HoldClient, LeaseLost
from shared.runtime import first_of

from ._held_command import HeldCommand

_DEATH_S: Final = 1.0  # a killed process ends within milliseconds, but in an uninterruptible call


class HoldRunner:
    """Runs commands under the leases of `client`. `max_s` bounds each of them."""

    def __init__(self, client: HoldClient, signals: Signals, max_s: float | None) -> None:
        self._client = client
        self._signals = signals
        self._max_s = max_s

    async def run_all(self, command: Sequence[str], *, before: str | None, after: str | None) -> int:
        """Run `before`, the command unless `before` failed, and `after` in any case. Return the first code but 0.

        `after` alone is not run when the lease is lost.
        """
        try:
            code = 0 if before is None else await self._run("--before", _shell(before))
            if code:
                complain(f"--before exited with {code}; the command was not run")
            else:
                code = await self._run(command[0], command)
        except LeaseLost:
            if after is not None:
                complain(f"--after was not run: lease {self._client} was lost")
            raise
        except Failure:
            await self._finish(after)
            raise
        ended = await self._finish(after)
        return code or ended

    async def _finish(self, after: str | None) -> int:
        if after is None:
            return 0
        self._signals.forget()
        if code := await self._run("--after", _shell(after)):
            complain(f"--after exited with {code}")
        return code

    async def _run(self, name: str, command: Sequence[str]) -> int:
        """Run one command to its end, or to that of its lease, its time or our own. Return its exit code."""
        heard = await self._client.confirmed()
        running = await HeldCommand.start(
            command, self._client.variables, silence_s=self._client.silence_s, heard=heard
        )
        try:
            code = await self._ended(name, running)
        finally:
            killed = await running.clear()
        if killed:
            told = (
                f"{name} was killed before lease {self._client} could expire: the fabric did not acknowledge heartbeats"
            )
            raise LeaseLost(ExitCode.HELD, told)
        return code

    async def _ended(self, name: str, running: HeldCommand) -> int:
        work: asyncio.Task[int] = asyncio.create_task(running.ended())
        beating = asyncio.create_task(self._client.beat_on(running.heard))
        signalled = self._signals.next
        try:
            await first_of(work, beating, signalled, timeout_s=self._max_s)
            if work.done():
                return work.result()
            if signalled.done():
                await running.terminate()
                return SIGNAL_BASE + signalled.result()
            if not beating.done():
                raise Failure(ExitCode.OVERDUE, f"{name} was killed: it ran longer than --max {self._max_s:g} s")
            raise beating.exception() or AssertionError("beating ends only by failing")
        finally:
            running.kill()
            await self._until_dead(name, work, beating)
            beating.cancel()
            await asyncio.gather(work, beating, return_exceptions=True)

    async def _until_dead(self, name: str, work: asyncio.Task[int], beating: asyncio.Task[None]) -> None:
        """Keep the lease for a killed command that is still in the kernel: what it does there may end yet (P7)."""
        await first_of(work, beating, timeout_s=_DEATH_S)
        if not work.done() and not beating.done():
            complain(f"{name} was killed but is blocked in a system call; keeping lease {self._client} until it exits")
            await first_of(work, beating)


def _shell(text: str) -> tuple[str, ...]:
    return "sh", "-c", text

"""Procedures under way: each a task beside the mailbox, whose steps take turns with the fabric's commands.

Theory of operation
-------------------
A procedure is recovery logic: it awaits register accesses, pauses and notes. An access takes the fabric's turn, so
nothing is concurrent at the hardware; a pause is slept outside of it, so that other leases go on. A lease has one
procedure at a time. A holder who asks for the one under way waits for its end; one who asks after its end is answered
from the ledger.
"""

import asyncio
from typing import Any

from shared.effects import drive
from shared.protocol import Reason, Refused, refuse
from shared.protocol.fabric import Lease, Role
from shared.recovery import Do, Note, Pause
from shared.runtime import Request, cancel_and_wait

from ._performer import Performer
from .leases import Procedure, Result, Stopped, begin_procedure, end_procedure, logic_of, procedure_lease, step
from .ledger import FABRIC, LedgerError, fact_of
from .rules import HolderActivity


class _Running:
    """A procedure under way: its task, and the requests that wait for its result."""

    def __init__(self) -> None:
        self.askers: list[Request] = []
        self.task: asyncio.Task[Result | Refused]


class Procedures:
    """The procedures of one fabric, by token and number: a successor's first is not its predecessor's first."""

    def __init__(self, performer: Performer, activity: HolderActivity) -> None:
        self._performer = performer
        self._activity = activity
        self._running: dict[tuple[int, int], _Running] = {}

    async def ask(self, request: Request, asked: Procedure, role: Role) -> Result | Refused | None:
        """Return the answer; or None, and the request is answered at the procedure's end. To be called in turn."""
        found = procedure_lease(self._performer.book, asked, role)
        if not isinstance(found, Lease):
            return found
        (await self._begun(found, asked)).askers.append(request)
        return None

    async def perform(self, lease: Lease, asked: Procedure) -> Result | Refused:
        """Run a procedure for the fabric itself; return its result. Refused where a coordinator was faster."""
        async with self._performer.turn:
            found = procedure_lease(self._performer.book, asked, lease.role)
            if not isinstance(found, Lease):
                return found
            running = await self._begun(found, asked)
        return await running.task

    async def stop(self) -> None:
        """Stop all in their tracks, and tell those who wait. What was begun is begun again by whoever asks next."""
        await cancel_and_wait(*(running.task for running in self._running.values()))

    async def _begun(self, lease: Lease, asked: Procedure) -> _Running:
        running = self._running.get((asked.token, asked.n))
        if running is not None:
            return running
        await self._performer.run(begin_procedure(self._performer.book, asked))
        running = self._running[asked.token, asked.n] = _Running()
        running.task = asyncio.create_task(self._run(running, lease, asked), name=f"procedure {lease.id} {asked.n}")
        return running

    async def _run(self, running: _Running, lease: Lease, asked: Procedure) -> Result | Refused:
        """Run to the end, and answer everyone who waits."""
        reply: Result | Refused = refuse(Reason.STOPPING, "the fabric is stopping; ask again")
        try:
            reply = await self._result(lease, asked)
        except Stopped as stopped:
            reply = stopped.refused
        except LedgerError as error:
            self._performer.fail(error)
        finally:
            del self._running[asked.token, asked.n]
            for request in running.askers:
                await request.answer(reply)
        return reply

    async def _result(self, lease: Lease, asked: Procedure) -> Result:
        async def perform(effect: Do | Pause | Note) -> Any:
            match effect:
                case Do():
                    async with self._performer.turn:
                        if lease.holder == FABRIC:  # another holder beats for itself, or is dead
                            self._activity.note(lease.id, asyncio.get_running_loop().time())
                        return await self._performer.run(step(self._performer.book, asked, effect))
                case Pause():
                    await asyncio.sleep(effect.seconds)
                    return asyncio.get_running_loop().time()
                case Note():
                    async with self._performer.turn:
                        self._performer.record(fact_of(effect.fact, effect.port, lease.id, lease.cause))
                        self._performer.flush()
                    return None

        result = await drive(logic_of(lease, self._performer.book.topology, asked), perform)
        async with self._performer.turn:
            await self._performer.run(end_procedure(self._performer.book, asked, result))
            self._performer.flush()
        return result

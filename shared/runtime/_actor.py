"""One actor per port: a mailbox and a loop, so that everything about one port happens in order and needs no lock."""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from itertools import count
from typing import Final, Generic, TypeVar

import msgspec
import structlog

from shared.backoff import Backoff

from . import timeouts

MAILBOX_LIMIT: Final = 1024
HEAD_START: Final = 256  # messages that an urgent one may overtake

M = TypeVar("M")
_log = structlog.get_logger()


class ActorStatistics(msgspec.Struct, frozen=True):
    """Counters since the actor was created."""

    name: str
    depth: int
    handled: int
    dropped: int
    crashes: int


class Actor(ABC, Generic[M]):
    """Handles one message at a time. Subclasses say what happens at the start and for each message.

    A crash in a handler is logged, and the actor starts over: `started` reads the registers again, so nothing that a
    lost message would have said is missing (P9).
    """

    def __init__(self, name: str, *, limit: int = MAILBOX_LIMIT) -> None:
        self.name = name
        self._mailbox: asyncio.PriorityQueue[tuple[int, int, M]] = asyncio.PriorityQueue(limit)
        self._numbers = count()
        self._handled = 0
        self._dropped = 0
        self._crashes = 0

    def tell(self, message: M, *, urgent: bool = False) -> bool:
        """Put a message into the mailbox; False if it is full, and the message is dropped and counted.

        An urgent one overtakes others, but only the latest: a flood of urgent ones must not keep anything waiting for ever.
        """
        number = next(self._numbers)
        try:
            self._mailbox.put_nowait((number - HEAD_START if urgent else number, number, message))
        except asyncio.QueueFull:
            self._dropped += 1
            _log.warning("mailbox full", actor=self.name, dropped=self._dropped)
            return False
        return True

    @abstractmethod
    async def started(self) -> None:
        """Read the registers and reconcile. Runs before the first message, and again after a crash."""

    @abstractmethod
    async def receive(self, message: M) -> None:
        """Handle one message."""

    async def refused(self, message: M) -> None:
        """Answer a message that is left in the mailbox at the end, so that its asker does not wait in vain."""

    def statistics(self) -> ActorStatistics:
        """Return the counters."""
        return ActorStatistics(
            name=self.name,
            depth=self._mailbox.qsize(),
            handled=self._handled,
            dropped=self._dropped,
            crashes=self._crashes,
        )

    async def run(self) -> None:
        """Run until cancelled, restarting after each crash with a growing pause."""
        pauses = Backoff(longest_s=timeouts.RESTART_MAX_S)
        try:
            while True:
                try:
                    await self._live()
                except Exception as crash:  # noqa: BLE001 - the supervisor's job: log every crash, start over
                    self._crashes += 1
                    _log.error("actor crashed", actor=self.name, crashes=self._crashes, exc_info=crash)
                    await asyncio.sleep(pauses.next())
        finally:
            await self._answer_rest()

    async def _live(self) -> None:
        await self.started()
        while True:
            _, _, message = await self._mailbox.get()
            await self.receive(message)
            self._handled += 1

    async def _answer_rest(self) -> None:
        with contextlib.suppress(asyncio.QueueEmpty):
            while True:
                await self.refused(self._mailbox.get_nowait()[-1])

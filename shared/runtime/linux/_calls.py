"""Calls into the kernel that may block, as it keeps who reads a function waiting while it resets it; or that cannot be made."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from concurrent.futures import ThreadPoolExecutor
from functools import wraps
from typing import Any, Final, ParamSpec, TypeVar

import structlog

from ._sysfs import UnseenError

_THREADS: Final = 256  # at most; each is made when all others are busy, so as many as calls that are stuck, and a few

_AGAIN_S: Final = 0.5

P = ParamSpec("P")
R = TypeVar("R")
_log = structlog.get_logger()


def until_seen(look: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
    """Have a look at the host, or a write, repeated while this process cannot look.

    Meanwhile nobody gets an answer. A wrong one would be worse: that there are no functions, say.
    """

    @wraps(look)
    async def looking(*args: P.args, **kwargs: P.kwargs) -> R:
        while True:
            try:
                return await look(*args, **kwargs)
            except UnseenError as unseen:
                _log.error("cannot read host state, will retry", why=str(unseen))
                await asyncio.sleep(_AGAIN_S)

    return looking


class Late(Exception):
    """The call has not returned in time. It goes on: `end` is done when it returns."""

    def __init__(self, end: asyncio.Future[Any]) -> None:
        super().__init__("kernel call still blocked")
        self.end = end


class KernelCalls:
    """Runs calls in threads: of those with one key one at a time, so that no second thread waits where one is stuck."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="kernel")
        self._running: dict[Hashable, asyncio.Future[Any]] = {}
        self._late: set[Hashable] = set()

    async def run(self, key: Hashable, call: Callable[[], R], *, allowed_s: float) -> R:
        """Return what `call` returns. Raises Late after `allowed_s`, and at once where an earlier call is late; what it raises."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + allowed_s
        while (before := self._running.get(key)) is not None:
            await self._wait(key, before, deadline)
        work = self._running[key] = loop.run_in_executor(self._threads, call)
        work.add_done_callback(lambda _: self._returned(key))
        await self._wait(key, work, deadline)
        result: R = work.result()
        return result

    async def _wait(self, key: Hashable, work: asyncio.Future[Any], deadline: float) -> None:
        if key not in self._late or work.done():  # a late one that has returned is forgotten in the loop's next turn
            await asyncio.wait({work}, timeout=deadline - asyncio.get_running_loop().time())
        if not work.done():
            self._late.add(key)
            raise Late(work)

    def _returned(self, key: Hashable) -> None:
        work = self._running.pop(key)
        if key in self._late and not work.cancelled():
            work.exception()  # nobody waits for it any more
        self._late.discard(key)

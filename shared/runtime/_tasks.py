"""Waiting for whichever comes first, and ending what is not needed any more."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


async def first_of(*awaited: Coroutine[Any, Any, Any] | asyncio.Future[Any], timeout_s: float | None = None) -> None:
    """Return when one of these is done, or `timeout_s` seconds have passed.

    What is given as a coroutine (`event.wait()`) is ended then. A task or future is the caller's: it goes on, and is
    asked by `done()` whether it was the first.
    """
    own = [asyncio.create_task(work) for work in awaited if not isinstance(work, asyncio.Future)]
    given = [work for work in awaited if isinstance(work, asyncio.Future)]
    try:
        await asyncio.wait([*own, *given], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_and_wait(*own)


async def unless(
    stopped: Coroutine[Any, Any, Any] | asyncio.Future[Any], work: Coroutine[Any, Any, T]
) -> asyncio.Future[T]:
    """Do `work`, and return it when it has ended; cancelled, if `stopped` came first."""
    task = asyncio.ensure_future(work)
    try:
        await first_of(task, stopped)
    finally:
        if not task.done():
            await cancel_and_wait(task)
    return task


async def uncut(work: Coroutine[Any, Any, T]) -> T:
    """Return what `work` returns, also where the caller is cancelled meanwhile: that takes effect when he waits next."""
    task, caller, cancelled = asyncio.create_task(work), asyncio.current_task(), 0
    assert caller is not None
    while not task.done():
        try:
            await asyncio.wait((task,))
        except asyncio.CancelledError:
            cancelled += 1
            caller.uncancel()
    for _ in range(cancelled):  # a timeout and a user who has both cancelled are both heard
        caller.cancel()
    return task.result()


def start_among(tasks: set[asyncio.Task[Any]], work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start `work`, and keep its task among `tasks` until it has ended: the event loop alone would lose it."""
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


async def cancel_and_wait(*tasks: asyncio.Future[Any], timeout_s: float | None = None) -> None:
    """Cancel these, and wait until they have ended, at most `timeout_s` seconds. Their results are not looked at."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=timeout_s)

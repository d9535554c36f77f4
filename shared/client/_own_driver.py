"""Answer the callbacks of a simulated card with the methods of a user's object."""

import asyncio
import inspect
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.requests import VOTES_BY_CALLBACK, CallbackAnswer, DriverCallback, DriverStep, Vote
from holdfast.shared.runtime import Request, cancel_and_wait, start_tracked_task

from ._session import Session


@asynccontextmanager
async def answer_callbacks(session: Session, function: Address, driver: object) -> AsyncIterator[None]:
    """Call the methods of `driver` for as long as the block runs. The first exception of one is raised at its end."""
    exceptions: list[BaseException] = []
    tasks: set[asyncio.Task[None]] = set()

    async def respond(request: Request) -> None:
        try:
            answer = await _run_callback(driver, cast("DriverCallback", request.message))
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # noqa: BLE001 - raised below; pytest's failures are no Exception
            exceptions.append(error)
            answer = CallbackAnswer(error=repr(error))
        await request.respond(answer)

    subject = subjects.driver(session.host, function, DriverCallback.subject)
    subscription = await session.bus.answer(
        subject, DriverCallback, lambda request: start_tracked_task(tasks, respond(request))
    )
    try:
        yield
    finally:
        await subscription.close()
        await cancel_and_wait(*tasks)
        if exceptions:  # even if the block has failed too, since this is the likely cause
            raise exceptions[0]


async def _run_callback(driver: object, callback: DriverCallback) -> CallbackAnswer:
    if callback.step not in VOTES_BY_CALLBACK or (method := getattr(driver, callback.step, None)) is None:
        return CallbackAnswer(vote=Vote.NO_HANDLER)
    vote = method(callback.channel.value) if callback.step is DriverStep.ERROR_DETECTED else method()
    vote = await vote if inspect.isawaitable(vote) else vote
    return CallbackAnswer(vote=None if vote is None else str(vote))

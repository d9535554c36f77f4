"""Exceptions of nats-py are translated without losing a cancellation."""

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any, cast

import nats.errors
import pytest

from holdfast.shared.runtime.bus._nats_errors import translate_errors

CLIENT = cast("Any", SimpleNamespace(can_send=True))


@pytest.mark.parametrize(
    "outcome", [None, nats.errors.TimeoutError, nats.errors.NoRespondersError, nats.errors.ConnectionClosedError]
)
async def test_cancellation_is_not_lost_to_a_reply_or_an_error(
    outcome: type[Exception] | None,
) -> None:
    """Otherwise a caller that retries after errors would never stop."""

    async def send_request() -> None:
        with translate_errors(CLIENT, "somewhere"):
            with contextlib.suppress(asyncio.CancelledError):  # as nats-py does in a flush
                await asyncio.Event().wait()
            if outcome is not None:
                raise outcome

    task = asyncio.create_task(send_request())
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait({task})
    assert task.cancelled()

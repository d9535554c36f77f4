import asyncio
from collections.abc import Callable, Sequence
from typing import cast

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import LinkUp
from holdfast.shared.runtime import Bus, NoReply, cancel_and_wait
from holdfast.shared.runtime.bus._outbox import EncodedEvent, EventOutbox
from holdfast.shared.runtime.service import EventPublisher

pytestmark = pytest.mark.virtual_time


async def sent_batches(count: int, *stored_counts: int | None) -> list[str]:
    """Publish `count` events that are named by digits, and return the batches that the outbox sends.

    `stored_counts` gives the number of events that the server stores from each batch. None means no reply.
    """
    remaining, batches = list(stored_counts), list[str]()

    async def store(events: Sequence[EncodedEvent], stored: Callable[[EncodedEvent], None]) -> None:
        batches.append("".join(event.dedup_id for event in events))
        if (taken := remaining.pop(0) if remaining else len(events)) is None:
            raise NoReply
        for event in events[:taken]:
            stored(event)

    outbox, publisher = EventOutbox(store), EventPublisher(cast("Bus", store), "hotplug", "lab")
    for number in range(count):
        outbox.put(publisher.prepare_event(LinkUp(why=""), Address.parse("00:01.0")), str(number))
    running = asyncio.create_task(outbox.run())
    await outbox.wait_until_empty()
    await cancel_and_wait(running)
    return batches


async def test_pending_events_are_sent_in_one_batch() -> None:
    assert await sent_batches(5) == ["01234"]


async def test_p10_unstored_events_are_sent_again() -> None:
    assert await sent_batches(3, 1, 1) == ["012", "12", "2"]


async def test_p10_after_a_failure_only_the_oldest_is_retried_until_stored() -> None:
    assert await sent_batches(3, None, None) == ["012", "0", "0", "12"]

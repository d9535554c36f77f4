"""A function that the kernel lists, but that did not respond, is read again until it does."""

import asyncio

import pytest

from holdfast.services.fabric.rescan_retries import RescanRetries

from .fake_hardware import CARD, OTHER_CARD

pytestmark = pytest.mark.virtual_time


async def test_retries_slow_down_but_do_not_end() -> None:
    events = asyncio.Queue()
    retries, loop, delays = RescanRetries(events.put_nowait), asyncio.get_running_loop(), []
    for _ in range(9):
        started = loop.time()
        retries.update({CARD}, {CARD})
        assert (await events.get()).functions == {CARD}
        delays.append(loop.time() - started)
    assert delays == pytest.approx([0.5, 1, 2, 4, 8, 16, 30, 30, 30])


async def test_a_function_has_one_retry_which_ends_when_it_is_read() -> None:
    events = []
    retries = RescanRetries(events.append)
    for _ in range(3):
        retries.update((), {CARD, OTHER_CARD})
    retries.update({OTHER_CARD}, ())
    await asyncio.sleep(100)
    assert [event.functions for event in events] == [{CARD}]


async def test_stop_cancels_all_retries() -> None:
    events = []
    retries = RescanRetries(events.append)
    retries.update((), {CARD, OTHER_CARD})
    retries.stop()
    await asyncio.sleep(100)
    assert events == []

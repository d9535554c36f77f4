"""The helpers for tasks: which tasks they cancel, which they leave running, and which errors they report."""

import asyncio

import pytest

from holdfast.shared.runtime import cancel_and_wait, run_until_stopped, timeouts, wait_for_first

pytestmark = pytest.mark.virtual_time


async def test_first_of_leaves_the_callers_task_running() -> None:
    happened = asyncio.Event()
    working = asyncio.create_task(asyncio.sleep(5, "done"))
    asyncio.get_running_loop().call_later(1, happened.set)
    await wait_for_first(working, happened.wait())
    assert not working.done()
    await wait_for_first(working, asyncio.Event().wait())
    assert working.result() == "done"


async def test_first_of_leaks_no_task_on_result_timeout_or_cancellation() -> None:
    never = asyncio.Event()
    before = asyncio.all_tasks()
    await wait_for_first(never.wait(), asyncio.sleep(1))
    await wait_for_first(never.wait(), timeout_s=1)
    caller = asyncio.create_task(wait_for_first(never.wait()))
    await asyncio.sleep(1)
    await cancel_and_wait(caller)
    assert asyncio.all_tasks() == before


async def test_wait_for_a_task_that_ignores_cancellation_is_bounded() -> None:
    released = asyncio.Event()

    async def stubborn() -> None:
        while not released.is_set():
            try:
                await released.wait()
            except asyncio.CancelledError:
                continue

    task = asyncio.create_task(stubborn())
    await asyncio.sleep(0)
    await cancel_and_wait(task, timeout_s=1)
    assert not task.done()
    released.set()
    await task


@pytest.mark.parametrize("fails_in_cleanup", [False, True])
@pytest.mark.parametrize(("error", "is_reported"), [(KeyError(), False), (TypeError(), True)])
async def test_a_cancelled_caller_loses_only_the_errors_that_it_expects(
    monkeypatch, error, is_reported, fails_in_cleanup
):
    reports = []
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", reports.append)

    async def work():
        caller.cancel()
        try:
            if fails_in_cleanup:
                await asyncio.Event().wait()
        finally:
            raise error

    caller = asyncio.create_task(run_until_stopped(asyncio.Event().wait(), work(), expected=(KeyError,)))
    await asyncio.wait((caller,))
    assert caller.cancelled()
    assert [report["exception"] for report in reports] == [error] * is_reported


def test_topology_request_cannot_outlast_the_shutdown_of_a_service() -> None:
    assert timeouts.TOPOLOGY_REPLY_TIMEOUT_S < timeouts.SERVICE_SHUTDOWN_S

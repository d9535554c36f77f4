"""Run each check on the model, or inside the guest on Linux."""

import asyncio
import contextlib
import os

import pytest

from holdfast.services.laboratory.simulation.simulate import run_in_virtual_time

from .testbeds import IN_GUEST, Linux, Model


@pytest.fixture(scope="module")
def run_on_kernel(tmp_path_factory):
    """Return a function that runs a check."""
    if IN_GUEST not in os.environ:
        yield _run_on_model
        return
    # One event loop for all checks, because installing the kprobes is slow in an emulated guest.
    with asyncio.Runner() as runner:
        stack = contextlib.AsyncExitStack()

        async def start():
            return await stack.enter_async_context(Linux(tmp_path_factory.mktemp("run")).listening())

        def run(check):
            runner.run(linux.restore())
            runner.run(check(linux))

        linux = runner.run(start())
        yield run
        runner.run(linux.restore())
        runner.run(stack.aclose())


def _run_on_model(check):
    async def work(loop):
        async with Model(loop).listening() as model:
            await check(model)

    run_in_virtual_time(work)

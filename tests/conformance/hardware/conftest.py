"""One suite for all kinds of hardware. Each test is a check of a testbed, and runs on every kind."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from holdfast.shared.runtime import cancel_and_wait
from tests.unit.fabric.linux_tree import LinuxTree

from .testbeds import (
    HardwareCheck,
    HardwareUnderTest,
    fake_linux_host,
    machine_over_socket,
    run_in_simulation,
    this_host,
)


@pytest.fixture(
    params=["machine", "simulated machine", "made Linux host", pytest.param("this host", marks=pytest.mark.system)]
)
def run_on_hardware(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[HardwareCheck], None]:
    """Return a function that runs a check on one kind of hardware."""
    if request.param == "simulated machine":
        return run_in_simulation

    def make_testbed() -> AbstractAsyncContextManager[HardwareUnderTest]:
        if request.param == "machine":
            return machine_over_socket(tmp_path / "machine.sock")
        if request.param == "this host":
            return this_host()
        tree = LinuxTree(tmp_path / "host")
        tree.patch_kernel_calls(monkeypatch)
        return fake_linux_host(tree)

    def run(check: HardwareCheck) -> None:
        async def run_check() -> None:
            async with make_testbed() as testbed:
                connected = asyncio.Event()
                running = asyncio.create_task(testbed.hardware.run(lambda _: connected.set()))
                await connected.wait()
                try:
                    await check(testbed)
                finally:
                    await cancel_and_wait(running)

        asyncio.run(run_check())

    return run

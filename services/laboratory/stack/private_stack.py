"""`holdfast.simulate`: a stack for one test, which shares nothing with any other."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import HostClient, open_client
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.processes.process import ProcessError
from holdfast.shared.settings.target import BusTarget

from .experiment import wait_until_registered
from .subprocess_stack import SubprocessStack


@asynccontextmanager
async def simulate(
    topology: str | os.PathLike[str] = DATA_DIRECTORY / "lab.toml", *, timeout_s: float = 120.0
) -> AsyncIterator[HostClient]:
    """Start NATS and all services on the simulated machine of a topology file, and yield a HostClient.

    Other processes reach it at the client's `url`. Everything is stopped and deleted when the `async with` block ends.
    `timeout_s` is that of `connect`. Raises Failure.
    """
    try:
        async with (
            SubprocessStack(Path(topology)) as stack,
            open_client(BusTarget(stack.url, stack.host, timeout_s)) as client,
        ):
            await wait_until_registered(client)
            yield client
    except ProcessError as error:
        raise Failure(ExitCode.USAGE if error.code == ExitCode.USAGE else ExitCode.INTERNAL, str(error)) from error

"""Run the `holdfast` command as an operator or script would: as a process, or on a thread in a simulation."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from holdfast.services.laboratory.stack.simulated_stack import SimulatedStack
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from tests.integration.bench import Bench

COMMAND_TIMEOUT_S: Final = 60.0


class Cli:
    """Runs `holdfast` against one bench, or against none."""

    def __init__(
        self, bench: Bench | None = None, environment: Mapping[str, str] | None = None, *, user: str = "operator"
    ) -> None:
        self._stack = None if bench is None else bench.stack
        stack_environment = {}
        if isinstance(self._stack, SubprocessStack):
            stack_environment = {"HOLDFAST_NATS_URL": self._stack.url, "HOLDFAST_HOST": self._stack.host}
            stack_environment |= self._stack.credential_environment(user)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
        self.environment = {**inherited, **stack_environment, **(environment or {})}

    async def start(self, *arguments: str, stdin: int = subprocess.DEVNULL) -> asyncio.subprocess.Process:
        """Start the command as a process. This is not available in a simulation."""
        return await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "services.console",
            *arguments,
            env=self.environment,
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    async def run(self, *arguments: str) -> tuple[int, str, str]:
        """Run the command until it exits. Return its exit code, stdout and stderr."""
        if isinstance(self._stack, SimulatedStack):
            return await self._stack.run_cli(*arguments)
        return await wait_for_command(await self.start(*arguments))

    async def json(self, *arguments: str) -> Any:
        code, out, err = await self.run(*arguments, "--json")
        assert code == 0, err
        return json.loads(out)


async def wait_for_command(process: asyncio.subprocess.Process) -> tuple[int, str, str]:
    """Wait until a command exits. Return its exit code, stdout and stderr."""
    out, err = await asyncio.wait_for(process.communicate(), COMMAND_TIMEOUT_S)
    assert process.returncode is not None
    return process.returncode, out.decode(), err.decode()


async def exists(path: Path) -> bool | None:
    """Return True if the file exists and None otherwise, for `Bench.eventually`."""
    return True if path.exists() else None  # noqa: ASYNC240 - blocking is fine in a test

"""Time a Python program, including the start of its interpreter."""

import asyncio
import os
import sys
import time

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.processes.process import set_up_child_process


async def time_python(*arguments: str, **environment: str) -> float:
    """Run Python with these arguments, and return the seconds until it exits. Raises Failure if it fails."""
    start_time = time.perf_counter()
    child = await asyncio.create_subprocess_exec(
        sys.executable,
        *arguments,
        env={**os.environ, **environment},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        preexec_fn=set_up_child_process,
    )
    _, errors = await child.communicate()
    if child.returncode:
        last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
        raise Failure(ExitCode.INTERNAL, f"a measured program has exited with {child.returncode}: {last_line}")
    return time.perf_counter() - start_time

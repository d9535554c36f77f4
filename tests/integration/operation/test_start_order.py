"""Services that start before their dependencies log no warning."""

import asyncio
import json
from collections import defaultdict

from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME, SERVICE_STOP_PHASES, SubprocessStack
from holdfast.shared.examples import DATA_DIRECTORY

TIMEOUT_S = 60.0


async def test_the_worst_start_order_logs_no_warning() -> None:
    lines = []
    waiting = defaultdict(asyncio.Event)

    def on_line(name: str, line: str) -> None:
        if name != NATS_PROCESS_NAME:
            lines.append(json.loads(line))
            if lines[-1]["event"].startswith(("waiting for", "ready")):
                waiting[name].set()

    stack = SubprocessStack(DATA_DIRECTORY / "lab.toml", on_line=on_line)
    try:
        await stack.start_nats()
        for phase in SERVICE_STOP_PHASES:
            services = [service for service in phase if service in stack.services]
            for service in services:
                await stack.spawn(service)
            await asyncio.wait_for(asyncio.gather(*(waiting[service].wait() for service in services)), TIMEOUT_S)
        for service in stack.services:
            await stack.processes[service].wait_ready(TIMEOUT_S)
        assert [line for line in lines if line["level"] not in {"debug", "info"}] == []
    finally:
        await stack.stop()

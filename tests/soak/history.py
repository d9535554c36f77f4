"""`python -m tests.soak.history`: print what the commands and the idle monitor cost as the audit log grows.

Each log has 100 resets and a flood of correctable errors, which is at its start, in its middle or at its end.
The events are weeks old, but are stored now, so the server's timestamps are of no help. The exit code is 1 if
a cost exceeds 1.5 times that with the smallest log of the same shape. The sizes take turns, so that other
load affects them alike.
"""

import argparse
import asyncio
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from datetime import timedelta
from itertools import chain
from typing import Final, NamedTuple

import nats
import psutil

from holdfast.services.laboratory.stack import nats_server
from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME, SubprocessStack
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.protocol import subjects
from holdfast.shared.runtime import wall_clock
from tests.large_host.stack import read_cpu_s

from .stored_history import CONFIG_WITHOUT_SYNC, record_samples, store

MAX_RATIO: Final = 1.5
_RESETS: Final = 100
_RESETS_BEFORE_FLOOD: Final = {"start": 0, "middle": _RESETS // 2, "end": _RESETS}
_COMMANDS: Final = ("status", "check", "doctor", "hosts", "audit", "history --limit 20", "logs", "timeline")
_IDLE: Final = "idle monitor"
_SETTINGS: Final = {"HOLDFAST_FACTS_MB": "8192", "HOLDFAST_METRICS": "off"}
_SETTLE_S: Final = 5.0
# The peak memory of a child starts at that of its parent, so the command reports its own.
_RUN_AND_REPORT: Final = """\
import atexit, runpy, sys
atexit.register(lambda: sys.stderr.write(open("/proc/self/status").read()))
runpy.run_module("holdfast.services.console", run_name="__main__")
"""


class Cost(NamedTuple):
    """The CPU time and the resident memory of a process, and the CPU time of NATS meanwhile."""

    cpu_s: float
    memory_mb: float
    nats_cpu_s: float


class HostWithHistory(SubprocessStack):
    """A simulated host whose audit log is filled."""

    def __init__(self) -> None:
        super().__init__(DATA_DIRECTORY / "lab.toml", environment=_SETTINGS)

    async def fill(self, size: int, position: str) -> None:
        samples, start = await record_samples(self), wall_clock() - timedelta(days=30)
        stored = await self._count_events()
        early = _RESETS_BEFORE_FLOOD[position]
        events = chain(
            samples.resets(early, start),
            samples.flood(size - stored - _RESETS * len(samples.reset), start + timedelta(days=5)),
            samples.resets(_RESETS - early, start + timedelta(days=20)),
        )
        await self.processes["aer"].stop(_SETTLE_S)  # it would diagnose every error
        await store(self.service_url, events)
        assert await self._count_events() >= size
        await self.restart(NATS_PROCESS_NAME)  # so that it has nothing in its caches, as with an old history
        await self.restart("aer")
        while (await self.run_command("check")).exit_code:  # noqa: ASYNC110 - until the services have reconnected
            await asyncio.sleep(1)
        await (await self.spawn("monitor")).wait_ready(60)

    async def _count_events(self) -> int:
        async with await nats.connect(self.url) as client:
            return (await client.jetstream(timeout=60).stream_info(subjects.EVENT_STREAM_NAME)).state.messages

    def read_cpu_s(self, name: str) -> float:
        return read_cpu_s(self.processes[name].pid)

    def measure_command(self, command: str) -> Cost:
        environment = os.environ | {"HOLDFAST_NATS_URL": self.url, "HOLDFAST_HOST": self.host}
        nats_before_s = self.read_cpu_s(NATS_PROCESS_NAME)
        argv = (sys.executable, "-P", "-c", _RUN_AND_REPORT, *command.split())
        with subprocess.Popen(
            argv, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as child:
            output = child.stdout.read()
            _, status, usage = os.wait4(child.pid, 0)
        assert status == 0, output
        peak_kb = int(output.rpartition("VmHWM:")[2].split()[0])
        return Cost(usage.ru_utime + usage.ru_stime, peak_kb / 1024, self.read_cpu_s(NATS_PROCESS_NAME) - nats_before_s)

    async def measure_idle(self, seconds: float) -> Cost:
        before_s, nats_before_s = self.read_cpu_s("monitor"), self.read_cpu_s(NATS_PROCESS_NAME)
        await asyncio.sleep(seconds)
        memory_mb = psutil.Process(self.processes["monitor"].pid).memory_info().rss / (1 << 20)
        return Cost(
            self.read_cpu_s("monitor") - before_s, memory_mb, self.read_cpu_s(NATS_PROCESS_NAME) - nats_before_s
        )


async def measure(position: str, options: argparse.Namespace) -> dict[str, Sequence[Cost]]:
    """Return the cost of each reader for each size: the lowest of the runs, because other load only adds to it."""
    async with AsyncExitStack() as stack:
        hosts = []
        for size in options.sizes:
            hosts.append(await stack.enter_async_context(HostWithHistory()))
            await hosts[-1].fill(size, position)
        runs = defaultdict(list)
        for command in _COMMANDS * options.runs:
            runs[command].append([await asyncio.to_thread(host.measure_command, command) for host in hosts])
        await asyncio.sleep(_SETTLE_S)
        runs[_IDLE].append(await asyncio.gather(*(host.measure_idle(options.idle_seconds) for host in hosts)))
    return {
        name: [Cost(*map(min, zip(*of_host, strict=True))) for of_host in zip(*costs, strict=True)]
        for name, costs in runs.items()
    }


def report(position: str, sizes: Sequence[int], costs: dict[str, Sequence[Cost]]) -> float:
    """Print a table, and return its worst ratio."""
    lines = [f"flood: {position:13}{'EVENTS':>10}{'CPU, S':>9}{'RATIO':>7}{'MB':>6}{'RATIO':>7}{'NATS, CPU S':>13}"]
    worst = 0.0
    for name, by_size in costs.items():
        for size, cost in zip(sizes, by_size, strict=True):
            cpu, memory = cost.cpu_s / by_size[0].cpu_s, cost.memory_mb / by_size[0].memory_mb
            worst = max(worst, cpu, memory)
            lines.append(
                f"{name:20}{size:10,}{cost.cpu_s:9.3f}{cpu:7.2f}"
                f"{cost.memory_mb:6.0f}{memory:7.2f}{cost.nats_cpu_s:13.3f}"
            )
    sys.stdout.write("\n".join(lines) + "\n\n")
    sys.stdout.flush()
    return worst


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.history", description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=[5000, 500_000, 3_000_000], metavar="EVENTS")
    parser.add_argument("--floods", nargs="+", choices=_RESETS_BEFORE_FLOOD, default=list(_RESETS_BEFORE_FLOOD))
    parser.add_argument("--runs", type=int, default=3, help="of each command (default: %(default)s)")
    parser.add_argument("--idle-seconds", type=float, default=60.0, help="(default: %(default)s)")
    options = parser.parse_args()
    options.sizes.sort()
    nats_server._CONFIG_TEMPLATE = CONFIG_WITHOUT_SYNC
    worst = max(report(flood, options.sizes, asyncio.run(measure(flood, options))) for flood in options.floods)
    sys.stdout.write(f"worst ratio: {worst:.2f}; the limit is {MAX_RATIO}\n")
    return worst > MAX_RATIO


if __name__ == "__main__":
    sys.exit(main())

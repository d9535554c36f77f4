"""`python -m tests.large_host.idle`: print what an idle host costs in mode protect, on this machine's processor.

Each way to renew an ownership is measured for a minute, in which the monitor is scraped every 15 s. The bytes that
Linux charges to a process exclude the file system's journal. Those of the block device include it, and the writes of
other programs, so put TMPDIR on a file system of its own, such as a loop device.
"""

import asyncio
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import psutil

from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.protocol.fabric import Mode
from tests.http_client import get

from .stack import REPOSITORY, LargeHost, wait_until
from .tree import HostTree

_FUNCTIONS: Final = 100
_SETTLE_S: Final = 10.0
_SCRAPES, _SCRAPE_INTERVAL_S = 4, 15.0
_DAY_S: Final = 86_400


class IdleHost(LargeHost):
    """Only the services that access the host are wrapped, because the wrapper's imports take memory."""

    async def spawn(self, service: str, name: str | None = None) -> ChildProcess:
        return await (LargeHost if service in {"fabric", "kernel"} else SubprocessStack).spawn(self, service, name)

    def endpoints(self) -> dict[str, str]:
        """Return the HTTP address of each service."""
        lines = (line.partition(" ") for line in self.log if '"health served"' in line)
        return {name: json.loads(record)["url"].removeprefix("http://") for name, _, record in lines}

    def read_counters(self) -> dict[str, tuple[float, int, int]]:
        """Return the CPU seconds, the written bytes and the PSS of each service, with its child processes."""
        counters = {}
        for name, child in self.processes.items():
            family = [process := psutil.Process(child.pid), *process.children(recursive=True)]
            counters[name] = (
                sum(sum(member.cpu_times()[:4]) for member in family),
                sum(member.io_counters().write_bytes for member in family),
                sum(member.memory_full_info().pss for member in family),
            )
        return counters


def read_device_bytes() -> int:
    """Return the bytes written to the block device of TMPDIR (Documentation/block/stat.rst); 0 if it has none."""
    device = Path(tempfile.gettempdir()).stat().st_dev
    statistics = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return 512 * int(statistics.read_text().split()[6]) if statistics.exists() else 0


async def measure(root: Path, renewal: str) -> None:
    tree = HostTree(root)
    await asyncio.to_thread(tree.generate, _FUNCTIONS)
    settings = {"HOLDFAST_OWNER_RENEWAL": renewal, "HOLDFAST_RECONCILE_S": "30", "HOLDFAST_METRICS": "127.0.0.1:0"}
    async with IdleHost(tree, Mode.PROTECT, REPOSITORY, settings) as host:
        await wait_until(lambda: not any(root.glob("proc/irq/*/pciehp")))
        sources = ",".join(f"{name}={address}" for name, address in host.endpoints().items())
        host.service_environments["monitor"] = {"HOLDFAST_METRICS_SOURCES": sources}
        await (await host.spawn("monitor")).wait_ready(60)
        await asyncio.sleep(_SETTLE_S)
        before, device_bytes, started = host.read_counters(), read_device_bytes(), time.monotonic()
        for _ in range(_SCRAPES):
            _, _, text = await get(f"http://{host.endpoints()['monitor']}/metrics")
            await asyncio.sleep(_SCRAPE_INTERVAL_S)
        after, elapsed_s = host.read_counters(), time.monotonic() - started
        device_bytes = read_device_bytes() - device_bytes
    rows = {
        name: (
            100 * (cpu_s - before[name][0]) / elapsed_s,
            pss / 1e6,
            (written - before[name][1]) / elapsed_s * _DAY_S / 1e6,
        )
        for name, (cpu_s, written, pss) in after.items()
    }
    rows["total"] = tuple(map(sum, zip(*rows.values(), strict=True)))
    health = next(line for line in text.splitlines() if line.startswith("holdfast_host_health"))
    sys.stdout.write(f"\nrenewal by {renewal}, {tree.slots} slots, {len(text) >> 10} KiB per scrape\n{health}\n")
    sys.stdout.write("             % OF A CORE   PSS, MB   MB WRITTEN PER DAY\n")
    for name, (cpu, memory, written) in rows.items():
        sys.stdout.write(f"{name:12} {cpu:11.2f} {memory:9.0f} {written:20.0f}\n")
    sys.stdout.write(f"{'block device':34} {device_bytes / elapsed_s * _DAY_S / 1e6:20.0f}\n")


if __name__ == "__main__":
    for method in ("write", "read"):
        with tempfile.TemporaryDirectory(prefix="holdfast-idle-", dir="/dev/shm") as directory:
            asyncio.run(measure(Path(directory), method))

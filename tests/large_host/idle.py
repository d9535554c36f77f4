"""`python -m tests.large_host.idle`: print what an idle host costs in mode protect, and how soon it notices a pull.

With `--against CHECKOUT`, that checkout runs at the same time, so that other load affects both alike. The monitor is
scraped every 15 s. `check` is the command of holdfast-check.timer, with 1 MB of old log, which runs once a minute.

The bytes that Linux charges to a process exclude the file system's journal. `--loop-devices` gives
each host an ext4 file system of its own, and counts all writes at its block device.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice, product
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from holdfast.services.laboratory.bench.logs import generate_noise
from holdfast.services.laboratory.stack.state_dir import LEDGER_FILE_NAME
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.protocol.fabric import Mode
from tests.http_client import get

from .service import UNTRACED
from .stack import REPOSITORY, LargeHost, parse_checkout, read_cpu_s, wait_until
from .tree import SMALL_SLOTS, HostTree, card_address

_FUNCTIONS: Final = 100
_SETTLE_S: Final = 10.0
_SCRAPE_INTERVAL_S: Final = 15
_PULL_PAUSE_S: Final = 1.5, 1.7  # until the fabric polls at its idle rate again, at a random phase
_PULL_POLL_S: Final = 0.001
_EMPTY_S: Final = 0.3
_DISK_BYTES: Final = 1 << 30
_DAY_S: Final = 86_400
_CHECK_INTERVAL_S: Final = 60
_CHECKS: Final = 7
_OLD_LOG_LINES: Final = 9500  # 1 MB with those of the boot
_NEW_LOG_LINES: Final = 20
_BOOT_LINES: Final = (
    "pci {}: [8086:0a54] type 00 class 0x010802 PCIe Endpoint",
    "pci {}: BAR 0 [mem 0xa0000000-0xa0003fff 64bit]",
    "pci {}: PME# supported from D0 D3hot D3cold",
    "pci {}: BAR 0 [mem 0xa0000000-0xa0003fff 64bit]: assigned",
    "pci {}: Adding to iommu group 17",
)


class Usage(NamedTuple):
    """The counters of a service and its child processes."""

    cpu_s: float
    written_bytes: int
    pss_bytes: int


@dataclass
class Result:
    """The measurements of one checkout. Each row has % of a core, MB written per day, and PSS in MB."""

    rows: dict[str, tuple[float, ...]] = field(default_factory=dict)
    device_mb_per_day: float = 0.0
    health: str = ""
    pulls_ms: list[float] = field(default_factory=list)
    checks_s: dict[bool, list[float]] = field(default_factory=lambda: {True: [], False: []})  # by `has_services`

    def summarize(self) -> dict[str, float]:
        """Return the values to compare. One that was not measured is 0."""
        pulls_ms = self.pulls_ms or [0.0]
        check_s = statistics.median(self.checks_s[True])
        return {
            "CPU of the services, % of a core": self.rows["total"][0],
            "  with `check`": self.rows["total"][0] + 100 * check_s / _CHECK_INTERVAL_S,
            "memory of the services, MB": self.rows["total"][2],
            "CPU of one `check`, ms": 1e3 * check_s,
            "  on a host without the services, ms": 1e3 * statistics.median(self.checks_s[False]),
            "charged to the processes, MB per day": self.rows["total"][1],
            "written to the block device, MB per day": self.device_mb_per_day,
            "pull to hand-over, mean, ms": statistics.mean(pulls_ms),
            "  standard error of the mean, ms": statistics.pstdev(pulls_ms) / len(pulls_ms) ** 0.5,
            "pull to hand-over, worst, ms": max(pulls_ms),
        }


class IdleHost(LargeHost):
    """Only the services that access the host are wrapped, because the wrapper's imports take memory."""

    async def spawn(self, service: str, name: str | None = None) -> ChildProcess:
        return await (LargeHost if service in {"fabric", "kernel"} else SubprocessStack).spawn(self, service, name)

    def endpoints(self) -> dict[str, str]:
        """Return the HTTP address of each service."""
        lines = (line.partition(" ") for line in self.log if '"health served"' in line)
        return {name: json.loads(record)["url"].removeprefix("http://") for name, _, record in lines}

    def read_usage(self) -> dict[str, Usage]:
        """Return the usage of each service. That of the fabric includes its watchdog."""
        usage = {}
        for name, child in self.processes.items():
            family = [process := psutil.Process(child.pid), *process.children(recursive=True)]
            usage[name] = Usage(
                sum(read_cpu_s(member.pid) + sum(member.cpu_times()[2:4]) for member in family),
                sum(member.io_counters().write_bytes for member in family),
                sum(member.memory_full_info().pss for member in family),
            )
        return usage

    def read_device_bytes(self) -> int:
        """Return the bytes written to the host's loop device (Documentation/block/stat.rst); 0 if it has none."""
        if not self.state_dir.is_mount():
            return 0
        device = self.state_dir.stat().st_dev
        return 512 * int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6])

    async def measure_idle(self, seconds: int) -> Result:
        before, device_bytes, started = self.read_usage(), self.read_device_bytes(), time.monotonic()
        for _ in range(seconds // _SCRAPE_INTERVAL_S):
            _, _, text = await get(f"http://{self.endpoints()['monitor']}/metrics")
            await asyncio.sleep(_SCRAPE_INTERVAL_S)
        after, elapsed_s = self.read_usage(), time.monotonic() - started
        to_mb_per_day = _DAY_S / elapsed_s / 1e6
        rows: dict[str, tuple[float, ...]] = {
            name: (
                100 * (usage.cpu_s - before[name].cpu_s) / elapsed_s,
                (usage.written_bytes - before[name].written_bytes) * to_mb_per_day,
                usage.pss_bytes / 1e6,
            )
            for name, usage in after.items()
        }
        rows["total"] = tuple(map(sum, zip(*rows.values(), strict=True)))
        health = next(line for line in text.splitlines() if line.startswith("holdfast_host_health"))
        return Result(rows, (self.read_device_bytes() - device_bytes) * to_mb_per_day, health)

    async def measure_check(self, *, has_services: bool) -> float:
        """Return the CPU seconds of one `holdfast check` with its child processes. The log has grown since the last."""
        root = self.tree.root
        with (root / "dmesg.txt").open("a") as log:
            log.writelines(f"[{time.monotonic():12.6f}] {line}\n" for line in islice(self._noise, _NEW_LOG_LINES))
        environment = {
            "PATH": f"{root}{os.pathsep}{os.defpath}",
            "PYTHONPATH": self.environment["PYTHONPATH"],
            "HOLDFAST_RUN_DIR": self.environment["HOLDFAST_RUN_DIR"],
            "HOLDFAST_LEDGER": str(self.state_dir / LEDGER_FILE_NAME if has_services else root / "ledger"),
            **({"HOLDFAST_NATS_URL": self.url, "HOLDFAST_HOST": self.host} if has_services else {}),
        }
        command = (self.python_executable("check"), "-P", "-m", "tests.large_host.check", root, "--textfile", root)
        before_s = _read_cpu_of_children_s()
        done = await asyncio.to_thread(
            subprocess.run, command, env=environment, capture_output=True, text=True, check=False
        )
        assert "functions" in done.stdout, done.stdout + done.stderr
        return _read_cpu_of_children_s() - before_s

    def write_old_log(self) -> None:
        """Provide a `dmesg` that prints a boot, and then noise."""
        root = self.tree.root
        self._noise = generate_noise()
        boot = ["Linux version 6.1.0 (builder@host)"]
        for function in sorted((root / "sys/bus/pci/devices").iterdir()):
            boot += (line.format(function.name) for line in _BOOT_LINES)
        lines = enumerate([*boot, *islice(self._noise, _OLD_LOG_LINES)])
        (root / "dmesg.txt").write_text("".join(f"[{number / 1000:12.6f}] {line}\n" for number, line in lines))
        (root / "dmesg").write_text('#!/bin/sh\nexec cat "$0.txt"\n')
        (root / "dmesg").chmod(0o755)

    async def measure_pull(self, slot: int) -> float:
        """Return the ms from a pull until the fabric has bound pciehp. Then insert the card again.

        The device is removed as pciehp would, or the hand-over would still be at work during the next pulls.
        """
        await asyncio.sleep(random.uniform(*_PULL_PAUSE_S))  # noqa: S311 - no secret
        with self.tree.pulled(slot):
            started = time.monotonic()
            await wait_until(lambda: self.tree.has_pciehp(slot), _PULL_POLL_S)
            pull_ms = (time.monotonic() - started) * 1e3
            self.tree.send_uevent("remove", self.tree.remove_function(card_address(slot, 0)))
            await asyncio.sleep(_EMPTY_S)
        self.tree.send_uevent("add", self.tree.add_function(slot, 0))
        await wait_until(lambda: not self.tree.has_pciehp(slot))
        return pull_ms


def _read_cpu_of_children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@contextlib.contextmanager
def _state_directory(*, on_loop_device: bool) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="holdfast-idle-") as directory, contextlib.ExitStack() as mounts:
        state, image = Path(directory, "state"), Path(directory, "image")
        state.mkdir()
        if on_loop_device:
            image.touch()
            os.truncate(image, _DISK_BYTES)
            subprocess.run(["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image], check=True)
            subprocess.run(["mount", "-o", "loop", image, state], check=True)
            mounts.callback(subprocess.run, ["umount", "--lazy", state], check=True)
        yield state


@contextlib.asynccontextmanager
async def _idle_host(checkout: Path, options: argparse.Namespace) -> AsyncIterator[IdleHost]:
    settings = {
        "HOLDFAST_OWNER_RENEWAL": options.renewal,
        "HOLDFAST_RECONCILE_S": "30",
        "HOLDFAST_METRICS": "127.0.0.1:0",
        UNTRACED: "1",
    }
    with (
        tempfile.TemporaryDirectory(prefix="holdfast-idle-", dir="/dev/shm") as root,
        _state_directory(on_loop_device=options.loop_devices) as state_dir,
    ):
        tree = HostTree(Path(root))
        await asyncio.to_thread(tree.generate, _FUNCTIONS)
        async with IdleHost(tree, Mode.PROTECT, checkout, settings, state_dir) as host:
            await wait_until(lambda: not any(tree.root.glob("proc/irq/*/pciehp")))
            sources = ",".join(f"{name}={address}" for name, address in host.endpoints().items())
            host.service_environments["monitor"] = {"HOLDFAST_METRICS_SOURCES": sources}
            await (await host.spawn("monitor")).wait_ready(60)
            yield host


async def measure(checkouts: Sequence[Path], options: argparse.Namespace) -> list[Result]:
    async with contextlib.AsyncExitStack() as stack:
        hosts = [await stack.enter_async_context(_idle_host(checkout, options)) for checkout in checkouts]
        await asyncio.sleep(_SETTLE_S)
        os.sync()  # the writes of the start
        results = await asyncio.gather(*(host.measure_idle(options.seconds) for host in hosts))
        for host in hosts:
            host.write_old_log()
        for has_services, _, (host, result) in product((True, False), range(_CHECKS), zip(hosts, results, strict=True)):
            result.checks_s[has_services].append(await host.measure_check(has_services=has_services))
        for number in range(options.pulls):
            pulls_ms = await asyncio.gather(*(host.measure_pull(1 + number % SMALL_SLOTS) for host in hosts))
            for result, pull_ms in zip(results, pulls_ms, strict=True):
                result.pulls_ms.append(pull_ms)
    return results


def report(checkouts: Sequence[Path], results: Sequence[Result]) -> Iterator[str]:
    for checkout, result in zip(checkouts, results, strict=True):
        yield f"{checkout}\n{result.health}\n             % OF A CORE   MB WRITTEN PER DAY   PSS, MB"
        for name, (cpu, written, memory) in result.rows.items():
            yield f"{name:12} {cpu:11.2f} {written:20.0f} {memory:9.0f}"
        yield ""
    summaries = [result.summarize() for result in results]
    is_comparison = len(results) > 1
    if is_comparison:
        yield f"{'':40}{'BASELINE':>10}{'THIS':>10}{'RATIO':>8}"
    for name, first in summaries[0].items():
        if first:
            ratio = f"{summaries[-1][name] / first:8.2f}" if is_comparison else ""
            yield f"{name:40}{''.join(f'{summary[name]:10.2f}' for summary in summaries)}{ratio}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.large_host.idle", description=__doc__)
    parser.add_argument("--against", type=parse_checkout, metavar="CHECKOUT")
    parser.add_argument("--loop-devices", action="store_true", help="needs root")
    parser.add_argument("--renewal", choices=("read", "write"), default="read", help="`write` is as with a standby")
    parser.add_argument("--seconds", type=int, default=120, help="of idle time (default: %(default)s)")
    parser.add_argument("--pulls", type=int, default=50, help="(default: %(default)s)")
    options = parser.parse_args()
    if options.seconds < _SCRAPE_INTERVAL_S:
        parser.error(f"--seconds must be at least {_SCRAPE_INTERVAL_S}")
    checkouts = [checkout for checkout in (options.against, REPOSITORY) if checkout]
    sys.stdout.writelines(f"{line}\n" for line in report(checkouts, asyncio.run(measure(checkouts, options))))


if __name__ == "__main__":
    main()

"""Measure the cost of each host as more hosts share one NATS server.

All services of all hosts run in one process in virtual time, so only their own work is measured and no network. Each
size runs in a separate process, so that its memory can be measured.
"""

import asyncio
import gc
import multiprocessing
import random
import resource
import time
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path
from typing import Final

from holdfast.services.laboratory.simulation.host import SimulatedHost
from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.laboratory.simulation.simulate import run_in_virtual_time
from holdfast.services.laboratory.stack.experiment import wait_until_registered
from holdfast.shared.client import Session
from holdfast.shared.protocol.requests import Inject, Injected, Injection
from holdfast.shared.runtime import MemoryBus, MemoryServer, Settings
from holdfast.shared.settings.target import BusTarget

from .benchmark import SamplesWithBaseline, ScalingPoint, Trial
from .rig import BENCH_ENVIRONMENT, make_bench_topology, port_address_by_index

HOST_COUNTS: Final = (1, 10, 100)
_PORTS_PER_HOST: Final = 16
_CONTAINED_PORTS_PER_HOST: Final = 4  # at the same instant
_SINGLE_HOST_IDLE_S: Final = 600.0  # long enough to be measurable
_MIN_IDLE_S: Final = 60.0  # covers two periodic rescans of the services
_RECOVERY_WAIT_S: Final = 5.0  # of virtual time
_REQUEST_TIMEOUT_S: Final = 60.0


def measure_host_costs(hosts: int) -> dict[str, float]:
    """Start this many hosts, let them idle, then trigger DPC on each. Run it in a separate process.

    Return each host's CPU time until its devices are registered, for an idle minute and for a recovery, and the memory
    per port in KB.
    """
    return run_in_virtual_time(lambda loop: _measure_many_hosts(loop, hosts))


async def _measure_many_hosts(loop: SimulatedLoop, hosts: int) -> dict[str, float]:
    server = loop.context_for(loop.create_node("bus")).run(MemoryServer)
    names = [f"host-{number}" for number in range(hosts)]
    topology = make_bench_topology(_PORTS_PER_HOST)
    before = _resident_bytes()
    start_time = time.process_time()
    for name in names:
        settings = Settings.from_env("bench", {"HOLDFAST_HOSTS": name, **BENCH_ENVIRONMENT})
        await SimulatedHost(loop, topology, server, settings, random.Random(name)).start()  # noqa: S311
        gc.freeze()  # real hosts share no heap, so a collection for one does not visit the others
    sessions = [Session(MemoryBus(server), BusTarget("memory", name, _REQUEST_TIMEOUT_S)) for name in names]
    for session in sessions:
        await wait_until_registered(session)
    gc.freeze()
    started = time.process_time()
    idle_s = max(_SINGLE_HOST_IDLE_S / hosts, _MIN_IDLE_S)
    await asyncio.sleep(idle_s)
    idle_end = time.process_time()
    for session in sessions:
        for number in range(_CONTAINED_PORTS_PER_HOST):
            inject = Inject(what=Injection.DPC, target=port_address_by_index(number), reason="uncorrectable")
            await session.call("inject", inject, Injected)
    await asyncio.sleep(_RECOVERY_WAIT_S)
    return {
        "started": (started - start_time) / hosts,
        "idle CPU time": (idle_end - started) / hosts * _MIN_IDLE_S / idle_s,
        "CPU time per recovery": (time.process_time() - idle_end) / hosts / _CONTAINED_PORTS_PER_HOST,
        "memory per port": (_resident_bytes() - before) / hosts / _PORTS_PER_HOST / 1000,
    }


def _resident_bytes() -> int:
    """Return this process's resident memory in bytes (proc(5), statm)."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


@cache  # it takes minutes
def _measure_in_subprocess(hosts: int) -> dict[str, float]:
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as process:
        return process.submit(measure_host_costs, hosts).result()


async def measure_many_hosts() -> Trial:
    """Measure each number of hosts in turn, each in a new process."""
    costs = {size: await asyncio.to_thread(_measure_in_subprocess, size) for size in HOST_COUNTS}
    smallest = costs[1]
    largest = costs[max(HOST_COUNTS)]
    return Trial(
        comparisons=tuple(SamplesWithBaseline((largest[curve],), (smallest[curve],)) for curve in smallest),
        scaling=tuple(
            ScalingPoint(curve, size, value / smallest[curve])
            for size, cost in costs.items()
            for curve, value in cost.items()
        ),
    )

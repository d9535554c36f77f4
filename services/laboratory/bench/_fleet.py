"""Many hosts on one bus: what each of them costs as the fleet grows.

All services of all hosts run in one process and in virtual time, so what is compared is their own work, and no network. A fleet
of each size has a process of its own, whose memory is that fleet's.
"""

import asyncio
import multiprocessing
import random
import resource
import time
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path
from typing import Final

from services.console.session import BusTarget, Session
from services.laboratory.fleet import registered
from services.laboratory.simulation import SimulatedHost, SimulatedLoop, simulate
from shared.protocol.requests import Inject, Injected, Injection
from shared.runtime import MemoryBus, MemoryServer, Settings

from ._benchmark import Comparison, GrowthPoint, Trial
from ._rig import ENVIRONMENT, host_of, port

SIZES: Final = (1, 10, 100)  # hosts
_PORTS: Final = 16  # of each
_CONTAINED: Final = 4  # of these, at the same instant
_REST_S: Final = 600.0  # for one host; so long that it can be measured
_REST_LEAST_S: Final = 60.0  # its services look at everything twice
_RECOVERED_S: Final = 5.0  # of virtual time
_ANSWER_S: Final = 60.0


def cost_of(hosts: int) -> dict[str, float]:
    """Start so many hosts, and do nothing, and contain errors on each. To be run in a process of its own.

    Return the processor time that each host takes until its devices are registered, for a minute at rest and for a recovery, and
    the memory of a port in KB.
    """
    return simulate(lambda loop: _fleet(loop, hosts))


async def _fleet(loop: SimulatedLoop, hosts: int) -> dict[str, float]:
    server = loop.within(loop.node("bus")).run(MemoryServer)
    names = [f"host-{number}" for number in range(hosts)]
    topology, before = host_of(_PORTS), _memory()
    began = time.process_time()
    for name in names:
        settings = Settings.from_env("bench", {"HOLDFAST_HOSTS": name, **ENVIRONMENT})
        await SimulatedHost(loop, topology, server, settings, random.Random(name)).start()  # noqa: S311
    sessions = [Session(MemoryBus(server), BusTarget("memory", name, _ANSWER_S)) for name in names]
    for session in sessions:
        await registered(session)
    started = time.process_time()
    rest_s = max(_REST_S / hosts, _REST_LEAST_S)
    await asyncio.sleep(rest_s)
    rested = time.process_time()
    for session in sessions:
        for number in range(_CONTAINED):
            inject = Inject(what=Injection.DPC, target=port(number), reason="uncorrectable")
            await session.ask("inject", inject, Injected)
    await asyncio.sleep(_RECOVERED_S)
    return {
        "started": (started - began) / hosts,
        "idle CPU time": (rested - started) / hosts * _REST_LEAST_S / rest_s,
        "CPU time per recovery": (time.process_time() - rested) / hosts / _CONTAINED,
        "memory per port": (_memory() - before) / hosts / _PORTS / 1000,
    }


def _memory() -> int:
    """Return what this process uses now, in bytes (proc(5), statm)."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


@cache  # it takes minutes
def _alone(hosts: int) -> dict[str, float]:
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as process:
        return process.submit(cost_of, hosts).result()


async def fleet() -> Trial:
    """Measure fleets of every size, one after the other, each in a new process."""
    found = {size: await asyncio.to_thread(_alone, size) for size in SIZES}
    smallest, largest = found[1], found[max(SIZES)]
    return Trial(
        comparisons=tuple(Comparison((largest[curve],), (smallest[curve],)) for curve in smallest),
        growth=tuple(
            GrowthPoint(curve, size, value / smallest[curve])
            for size, cost in found.items()
            for curve, value in cost.items()
        ),
    )

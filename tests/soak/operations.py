"""`python -m tests.soak.operations CHECKOUT`: compare the cost of a recovery, a lease and a storm with another version.

Each version runs its own simulator, driven by a process that imports that version. They take turns, so that other load
affects both alike.
"""

import argparse
import asyncio
import contextlib
import os
import subprocess
import sys
from pathlib import Path
from statistics import median

from holdfast.services.laboratory.bench import rig as rig_module
from holdfast.services.laboratory.bench.leases import open_renew_close_lease
from holdfast.services.laboratory.bench.rig import make_bench_topology, port_address_by_index, start_rig
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.protocol.events import EventType

SETTLE_S = 0.35  # until every service has read the ports again
STORM_PORTS = 64


async def measure_recovery(rig):
    return (await rig.trigger_dpc_and_wait([port_address_by_index(0)])).cpu_time_s


async def measure_lease(rig):
    before = rig.cpu_time_s()
    await open_renew_close_lease(rig.session.bus, rig.session.host)
    await asyncio.sleep(SETTLE_S)
    return rig.cpu_time_s() - before


async def measure_storm(rig):
    sample = await rig.trigger_dpc_and_wait([port_address_by_index(number) for number in range(STORM_PORTS)])
    return sample.event_times(EventType.LEASE_MASKED)[-1]


# What is measured, on which topology, and how often.
OPERATIONS = {
    "CPU time of a recovery": (measure_recovery, make_bench_topology(4), 60),
    "CPU time of a lease": (measure_lease, (DATA_DIRECTORY / "lab.toml").read_text(), 60),
    f"{STORM_PORTS} ports, until all are masked": (measure_storm, make_bench_topology(STORM_PORTS), 7),
}


async def measure_on_demand(name):
    """Print one measurement for each line of input."""
    measure, topology, _ = OPERATIONS[name]
    async with start_rig(topology) as rig:
        rig_module.wait_until_registered = lambda _: asyncio.sleep(0)  # its queries would load the other version
        while await asyncio.to_thread(sys.stdin.readline):
            print(await measure(rig), flush=True)  # noqa: T201


def compare(name, checkouts):
    """Return the median of each checkout."""
    with contextlib.ExitStack() as stack:
        drivers = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-P", __file__, "--drive", name, checkout],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    env=os.environ | {"PYTHONPATH": str(checkout)},
                    text=True,
                )
            )
            for checkout in checkouts
        ]
        rounds = [[ask(driver) for driver in drivers] for _ in range(1 + OPERATIONS[name][2])]
    return [median(samples) for samples in zip(*rounds[1:], strict=True)]


def ask(driver):
    print(file=driver.stdin, flush=True)
    return float(driver.stdout.readline())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--drive", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.drive:
        asyncio.run(measure_on_demand(arguments.drive))
        return
    for name in OPERATIONS:
        ours, theirs = compare(name, [Path(__file__).parents[2], arguments.checkout.resolve()])
        print(f"{name:32} {ours * 1e3:6.1f} ms against {theirs * 1e3:6.1f} ms: {ours / theirs:.2f}")  # noqa: T201


if __name__ == "__main__":
    main()

"""`python -m tests.soak.commands`: print what each command and API call costs on simulated hosts of several sizes.

The exit code is 1 if a time or a memory size grows over 1.2 times faster than the number of ports.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import time
from itertools import pairwise

from holdfast.services.laboratory.bench.rig import make_bench_topology, port_address_by_index, start_rig
from holdfast.services.laboratory.stack.state_dir import LEDGER_FILE_NAME

MAX_GROWTH = 1.2
CARD = "01:00.0"
COMMANDS = (
    "status",
    "status --json",
    f"status {CARD}",
    "topology",
    "dump",
    f"reset {CARD} --yes",
    f"reset {CARD} --dry-run",
    f"hold {CARD} -- true",
    "power off 03:00.0 --yes",
    "power on 00:00.2",
    "lease list",
    "quarantine list",
    "inject dpc 00:00.1 --wait",
    "history",
    "logs",
    "timeline",
    "doctor",
    "check",
    "audit",
    "hosts",
    "log-level hotplug info",
    "plan --lspci {dump}",
    "audit --lspci {dump}",
    "topology --lspci {dump}",
    "ledger show {ledger}",
    "ledger check {ledger}",
    "holdfast.status()",
    f"holdfast.reset('{CARD}')",
    f"with holdfast.hold('{CARD}'): pass",
)
# The peak memory of a child starts at that of its parent, so the command reports its own.
REPORT_MEMORY = "import atexit, sys; atexit.register(lambda: sys.stderr.write(open('/proc/self/status').read()))\n"
RUN_COMMAND = "import runpy; runpy.run_module('holdfast.services.console', run_name='__main__')"


def measure(command, stack, files):
    """Return the seconds and the peak megabytes of a command, or of a line of Python."""
    program = [f"import holdfast\n{command}"] if "(" in command else [RUN_COMMAND, *command.format(**files).split()]
    environment = os.environ | {"HOLDFAST_NATS_URL": stack.url, "HOLDFAST_HOST": stack.host}
    started = time.perf_counter()
    done = subprocess.run(
        [sys.executable, "-P", "-c", REPORT_MEMORY + program[0], *program[1:]],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    seconds = time.perf_counter() - started
    errors, _, memory = done.stderr.rpartition("Name:")
    assert done.returncode == 0, f"{command}: {done.stdout[-500:]}{errors}"
    if command == "dump":
        files["dump"].write_text(done.stdout)
    return seconds, int(memory.partition("VmHWM:")[2].split()[0]) / 1024


async def measure_host(ports, commands, runs):
    """Return the lowest cost of each command, because other load only adds to it."""
    async with start_rig(make_bench_topology(ports)) as rig:
        await rig.trigger_dpc_and_wait([port_address_by_index(0)])
        files = {"dump": rig.stack.state_dir / "lspci.txt", "ledger": rig.stack.state_dir / LEDGER_FILE_NAME}
        rounds = [[await asyncio.to_thread(measure, item, rig.stack, files) for item in commands] for _ in range(runs)]
    return [tuple(map(min, zip(*costs, strict=True))) for costs in zip(*rounds, strict=True)]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.soak.commands", description=__doc__)
    parser.add_argument("--ports", type=int, nargs="+", default=[8, 100, 1000])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--only", nargs="+", default=COMMANDS, metavar="COMMAND")
    options = parser.parse_args()
    by_size = [asyncio.run(measure_host(ports, options.only, options.runs)) for ports in options.ports]
    lines = [f"{'PORTS':40}" + "".join(f"{ports:>18}" for ports in options.ports)]
    worst = 0.0
    for command, costs in zip(options.only, zip(*by_size, strict=True), strict=True):
        lines.append(f"{command:40}" + "".join(f"{seconds:9.2f} s{memory:4.0f} MB" for seconds, memory in costs))
        for (few, small), (many, large) in pairwise(zip(options.ports, costs, strict=True)):
            worst = max(worst, *(after / before / (many / few) for before, after in zip(small, large, strict=True)))
    sys.stdout.write("\n".join((*lines, f"worst growth, relative to that of the host: {worst:.2f}\n")))
    return worst > MAX_GROWTH


if __name__ == "__main__":
    sys.exit(main())

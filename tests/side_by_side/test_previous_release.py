"""A host's services restart together. Only a hold outlives that, and a service of the other release is refused."""

import asyncio
import shlex
import subprocess
import sys

import pytest

from holdfast.services.laboratory.stack.subprocess_stack import SIMULATOR_SERVICES
from holdfast.shared.protocol import RESTART_ADVICE
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import Cause
from tests.integration.cli import Cli, wait_for_command
from tests.integration.conftest import LONG_TIMEOUTS
from tests.integration.invariants import verdicts
from tests.side_by_side.mixed_stack import start_mixed_stack
from tests.topologies import slot

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

PORT, DRIVE = "0000:00:01.0", "0000:01:00.0"
SERVICES = tuple(name for name in SIMULATOR_SERVICES if name != "machine")  # which stands for the hardware
TOOL = f"echo started && read go && {shlex.quote(sys.executable)} -P -m holdfast reset {DRIVE} --method bus --yes"
CLIENTS = {
    "command": ("-m", "holdfast", "hold", PORT, "--", "sh", "-c", TOOL),
    "python": (
        "-c",
        f"import holdfast, os\nwith holdfast.hold({PORT!r}, check=True):\n assert not os.system({TOOL!r})",
    ),
}
# For each service, an injection that makes it send a request.
FAULTS = {
    "dpc": ("dpc", PORT, {"reason": "uncorrectable"}),
    "aer": ("error", DRIVE, {"names": ["RxErr"]}),
    "hotplug": ("remove", PORT, {}),
    "coordinator": ("dpc", PORT, {"reason": "uncorrectable"}),
}


async def restart_together(bench, *, old):
    await asyncio.gather(*(bench.stack.processes[name].stop(20) for name in SIMULATOR_SERVICES))
    bench.stack.old = set(SIMULATOR_SERVICES if old else ())
    await asyncio.gather(*map(bench.restart, SIMULATOR_SERVICES))


@pytest.mark.parametrize("client", CLIENTS)
async def test_an_open_hold_survives_an_upgrade_and_a_rollback(previous_python, tmp_path, client):
    async with start_mixed_stack(slot(1), tmp_path, previous_python, environment=LONG_TIMEOUTS) as bench:
        since, pipes = bench.mark(), dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        hold = await asyncio.create_subprocess_exec(
            previous_python, "-P", *CLIENTS[client], env=Cli(bench).environment, **pipes
        )
        masked = await bench.wait_event(EventType.LEASE_MASKED, PORT, since=since)
        assert await hold.stdout.readline() == b"started\n"
        for old in (False, True, False):
            await restart_together(bench, old=old)
            assert [lease.id for lease in (await bench.leases()).leases] == [masked.lease]
            assert [row["masked"] for row in (await Cli(bench).json("status", PORT))["ports"]] == [True]
        hold.stdin.write(b"go\n")
        code, out, err = await wait_for_command(hold)
        assert code == 0, (out, err)
        assert verdicts(await bench.wait_closed(PORT, masked.lease)) == {DRIVE: "kept"}
        assert [row["masked"] for row in (await Cli(bench).json("status", PORT))["ports"]] == [False]


async def wait_for_advice(bench, *names, advice=RESTART_ADVICE):
    async def is_logged():
        return any(advice in line for name in names for line in bench.stack.processes[name].last_lines) or None

    await bench.eventually(is_logged, f"one of {names} logs {advice!r}")


async def replace(bench, service):
    """Start a service from the other release, without waiting for it to become ready."""
    await bench.stack.processes[service].stop(20)
    bench.stack.old ^= {service}
    await bench.stack.spawn(service, service)


@pytest.mark.parametrize("is_rest_old", [True, False], ids=["new among old", "old among new"])
@pytest.mark.parametrize("service", FAULTS)
async def test_a_service_of_the_other_release_is_refused(previous_python, tmp_path, service, is_rest_old):
    old = SIMULATOR_SERVICES if is_rest_old else ()
    async with start_mixed_stack(slot(1), tmp_path, previous_python, old, environment=LONG_TIMEOUTS) as bench:
        await bench.await_startup_events()
        await replace(bench, service)
        if not is_rest_old:  # its reads are those of a viewer
            await bench.stack.processes[service].wait_ready(60)
        since = bench.mark()
        what, target, fields = FAULTS[service]
        await bench.inject(what, target, **fields)
        await wait_for_advice(bench, service, *(() if is_rest_old else SERVICES))
        writes = {EventType.LEASE_OPENED, EventType.LEASE_EXECUTED, EventType.LEASE_ACKNOWLEDGED}
        events = [event for event in bench.events(since=since) if event.what in writes]
        # A pull also causes an error, which the other services recover without hotplug.
        assert not [event for event in events if service != "hotplug" or event.cause == Cause.SLOT_OPERATION]


@pytest.mark.parametrize("is_rest_old", [True, False], ids=["new among old", "old among new"])
async def test_the_drivers_of_the_other_release_get_no_call(previous_python, tmp_path, is_rest_old):
    old = SERVICES if is_rest_old else ("machine",)
    async with start_mixed_stack(slot(1), tmp_path, previous_python, old, environment=LONG_TIMEOUTS) as bench:
        await bench.inject("dpc", PORT, reason="uncorrectable")
        # The two releases call drivers on different subjects.
        await wait_for_advice(bench, "coordinator", "hotplug", advice="no service is listening")


async def test_a_second_fabric_of_this_release_exits_and_says_why(previous_python, tmp_path):
    async with start_mixed_stack(slot(1), tmp_path, previous_python, environment=LONG_TIMEOUTS) as bench:
        process = await bench.stack.spawn("fabric", "second")
        assert await process.wait_exited() == 75
        assert "another fabric" in process.last_lines[-1]

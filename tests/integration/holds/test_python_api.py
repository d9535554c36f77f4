"""The Python API in a user's script, however the script ends."""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench, stack_fixture
from tests.integration.cli import Cli, exists, wait_for_command
from tests.integration.invariants import assert_kept
from tests.simulated import on_processes
from tests.topologies import slot

pytestmark = on_processes("module")

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
# Reloads an FPGA, which takes its link down for a while.
RELOAD_SCRIPT: Final = f"""
import subprocess, sys
import holdfast

with holdfast.hold("{CARD}") as lease:
    inject = (sys.executable, "-m", "services.console", "inject", "link_flap", "{CARD}", "--for")
    subprocess.run([*inject, sys.argv[1]], check=True)
    open(sys.argv[2], "w").close()
    subprocess.run(["sleep", sys.argv[3]], check=True)
print(lease.outcomes)
"""
INTERRUPTED_SCRIPT: Final = f"""
import signal, sys, time
import holdfast

exec(sys.argv[2])
try:
    with holdfast.hold("{CARD}"):
        open(sys.argv[1], "w").close()
        time.sleep(50)
        print("not interrupted")
except holdfast.LeaseLost as lost:
    print(lost.code.name)
"""
CLEANUP_SCRIPT: Final = f"""
import signal, sys, time
import holdfast

signal.signal(signal.SIGINT, signal.default_int_handler)
with holdfast.hold("{CARD}") as held:
    try:
        open(sys.argv[1], "w").close()
        time.sleep(50)
    finally:
        time.sleep(0.5)
        print(len(held.leases), "lease")
"""
ASYNCIO_SCRIPT: Final = f"""
import asyncio
import holdfast

async def main():
    async with holdfast.connect() as host:
        print((await host.status()).ports[0].devices[0].driver)
        async with host.hold("{CARD}") as lease:
            await host.inject("link_flap", "{CARD}", for_s=0.3)
            await asyncio.sleep(0.6)
        print(lease.outcomes["{CARD}"])
        print((await host.reset("{CARD}", method="bus")).verdicts["{CARD}"])

asyncio.run(main())
"""

bench = stack_fixture(slot(1))


async def start_script(bench: Bench, script: str, *arguments: str | Path) -> asyncio.subprocess.Process:
    command = (sys.executable, "-c", script, *map(str, arguments))
    return await asyncio.create_subprocess_exec(
        *command, env=Cli(bench).environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )


async def test_p3_a_script_that_reloads_a_card_keeps_it(bench: Bench, tmp_path: Path) -> None:
    async with assert_kept(bench, PORT, resets=False):
        code, out, err = await wait_for_command(await start_script(bench, RELOAD_SCRIPT, "0.3", tmp_path / "down", "1"))
    assert (code, out) == (0, f"{{'{CARD}': 'kept'}}\n"), err


async def test_p2_killed_script_leaves_no_mask(bench: Bench, tmp_path: Path) -> None:
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=False):
        script = await start_script(bench, RELOAD_SCRIPT, "1", tmp_path / "down", "1")
        await bench.eventually(lambda: exists(tmp_path / "down"), "the link is down")
        script.send_signal(signal.SIGKILL)
        await wait_for_command(script)
        await bench.wait_event(EventType.LEASE_UNMASKED, PORT, since=since)


@pytest.mark.parametrize(
    "setup",
    [
        pytest.param("pass", id="SIGINT inherited"),
        pytest.param("signal.signal(signal.SIGINT, signal.SIG_IGN)", id="SIGINT ignored"),
        pytest.param("signal.signal(signal.SIGINT, lambda *_: None)", id="SIGINT handled"),
        pytest.param("signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())", id="all blocked"),
    ],
)
async def test_p7_script_is_interrupted_when_its_lease_is_lost(bench: Bench, tmp_path: Path, setup: str) -> None:
    async with assert_kept(bench, PORT, resets=False):
        script = await start_script(bench, INTERRUPTED_SCRIPT, tmp_path / "begun", setup)
        await bench.eventually(lambda: exists(tmp_path / "begun"), "the block runs")
        (lease,) = (await bench.leases()).leases
        assert (await Cli(bench).run("lease", "break", lease.id, "--yes"))[0] == 0
        assert (await wait_for_command(script))[:2] == (0, "HELD\n")


async def test_p7_block_is_interrupted_before_its_hold_is_released(bench: Bench, tmp_path: Path) -> None:
    async with assert_kept(bench, PORT, resets=False):
        script = await start_script(bench, CLEANUP_SCRIPT, tmp_path / "begun")
        await bench.eventually(lambda: exists(tmp_path / "begun"), "the block runs")
        (lease,) = (await bench.leases()).leases
        await Cli(bench).run("lease", "break", lease.id, "--yes")
        assert (await wait_for_command(script))[1] == "1 lease\n"


async def test_asyncio_api_matches_the_cli(bench: Bench) -> None:
    async with assert_kept(bench, PORT):
        code, out, err = await wait_for_command(await start_script(bench, ASYNCIO_SCRIPT))
    assert (code, out.split()) == (0, ["nvme", "kept", "kept"]), err


PLAIN_SCRIPT: Final = f"""
import os
import holdfast

keys = {{name: os.environ.pop(f"HOLDFAST_NATS_{{name.upper()}}", None) for name in ("credential", "ca")}}
with holdfast.hold("{CARD}", **keys):
    print(holdfast.reset("{CARD}", check=True, **keys).verdicts["{CARD}"])
print(holdfast.status("{CARD}", **keys).ports[0].port)
"""


async def test_status_and_reset_need_no_event_loop(bench: Bench) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PLAIN_SCRIPT, env=Cli(bench).environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    code, out, err = await wait_for_command(process)
    assert (code, out.split()) == (0, ["kept", PORT]), err

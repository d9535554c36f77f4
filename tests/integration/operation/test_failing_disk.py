"""P2 when the fabric's disk fails during a reset: it is full, or has become read-only."""

import os
import resource
import shutil
import sys
from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.runtime import EXIT_UNWRITABLE
from tests.integration.bench import Bench, stack_fixture
from tests.integration.conftest import TOPOLOGIES
from tests.integration.hardware import peek
from tests.integration.invariants import assert_kept, verdicts
from tests.integration.slots import start_stalled_recovery

pytestmark = pytest.mark.asyncio(loop_scope="module")

PORT: Final = "0000:00:01.0"
DRIVE: Final = "0000:01:00.0"

bench = stack_fixture((TOPOLOGIES / "bench.toml").read_text(), owner_s=1, allowed_s=2, grace_s=1)


async def start_read_only(bench: Bench, directory: Path) -> None:
    """Start the fabric with this directory mounted read-only, as the kernel does after a disk error."""
    if os.geteuid() != 0 or shutil.which("unshare") is None:
        pytest.skip("needs root and `unshare` (util-linux) to mount something for one process")
    mount = 'mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && exec "$@"'
    command = ("unshare", "--mount", "sh", "-c", mount, str(directory), sys.executable, "-m", "services.fabric")
    environment = bench.stack._process_environment("fabric", "fabric")
    bench.stack.processes["fabric"] = await ChildProcess.start(
        "fabric", command, environment, on_line=bench.stack._on_line, is_ready=lambda _line: False
    )


async def test_p2_full_disk_unmasks_before_the_fabric_exits(bench: Bench) -> None:
    """When the ledger cannot grow, no new lease can be guaranteed, but the open ones must still end."""
    express = (await bench.topology()).get(Address.parse(PORT)).capabilities.express
    fabric = bench.stack.processes["fabric"]
    async with assert_kept(bench, PORT, resets=True):
        await start_stalled_recovery(bench, PORT, DRIVE, "slot_reset")
        assert not await peek(bench, PORT, reg.SLOT_CONTROL, express) & reg.MASKED_SLOT_ENABLES
        size = (bench.stack.state_dir / "fabric.ledger").stat().st_size
        resource.prlimit(fabric.pid, resource.RLIMIT_FSIZE, (size, size))
        await bench.unhang_driver(DRIVE)
        assert await bench.stack.wait_exited("fabric") == EXIT_UNWRITABLE
        assert await peek(bench, PORT, reg.SLOT_CONTROL, express) & reg.MASKED_SLOT_ENABLES == reg.MASKED_SLOT_ENABLES
        await bench.restart("fabric")  # the disk has space again, and the ledger still has the lease
        assert verdicts(await bench.wait_closed(PORT)) == {DRIVE: "kept"}


async def test_p2_fabric_on_read_only_disk_closes_open_leases(bench: Bench) -> None:
    """The fabric died with a mask set, and its successor can read the ledger but not write it."""
    express = (await bench.topology()).get(Address.parse(PORT)).capabilities.express
    async with assert_kept(bench, PORT, resets=True):
        await start_stalled_recovery(bench, PORT, DRIVE, "slot_reset")
        bench.kill("fabric")
        await bench.stack.wait_exited("fabric")
        assert not await peek(bench, PORT, reg.SLOT_CONTROL, express) & reg.MASKED_SLOT_ENABLES
        await start_read_only(bench, bench.stack.state_dir)
        assert await bench.stack.wait_exited("fabric") == EXIT_UNWRITABLE
        assert await peek(bench, PORT, reg.SLOT_CONTROL, express) & reg.MASKED_SLOT_ENABLES == reg.MASKED_SLOT_ENABLES
        await bench.unhang_driver(DRIVE)
        await bench.restart("fabric")
        assert verdicts(await bench.wait_closed(PORT)) == {DRIVE: "kept"}

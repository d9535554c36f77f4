"""A mask that outlasts its lease is cleared when its port returns, although the fabric dies in between (P2)."""

import json
import signal
from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.events import EventType
from tests.chaos import workload
from tests.chaos.chaos_bench import ChaosBench
from tests.integration.bench import LONG_TIMEOUTS
from tests.integration.cli import Cli
from tests.integration.hardware import peek

pytestmark = pytest.mark.chaos

LATE_UNMASK_ROW: Final = "E2"


async def list_masked_ports(bench: ChaosBench) -> list[Address]:
    """Return the ports whose Surprise Down is masked. A port that does not respond reads as masked."""
    return [
        port.address
        for port in bench.functions
        if port.is_port
        and await peek(bench, str(port.address), reg.UNCORRECTABLE_MASK, port.capabilities.aer)
        & reg.Uncorrectable.SURPRISE_DOWN
    ]


async def list_doctor_masks(bench: ChaosBench) -> set[str]:
    """Return the names of the checks that `doctor` prints for single masks."""
    _, output, _ = await Cli(bench).run("doctor", "--json")  # its exit code also covers the missing devices
    names = (json.loads(line)["name"] for line in output.splitlines())
    return {name for name in names if name.startswith("mask of")}


async def wait_pending(bench: ChaosBench, *, exist: bool) -> set[Address]:
    """Wait until no lease is open, and pending masks exist or not. Return their ports."""

    async def find_ports() -> set[Address] | None:
        reply = await bench.leases()
        ports = {mask.port for mask in reply.pending_masks or ()}
        return ports if not reply.leases and bool(ports) is exist else None

    return await bench.eventually(find_ports, "a mask is pending" if exist else "no mask is pending")


async def test_p2_a_pending_mask_is_cleared_although_the_fabric_is_killed(tmp_path: Path) -> None:
    # On a busy machine, the hold must not expire before the link goes down.
    async with ChaosBench(tmp_path, overrides=LONG_TIMEOUTS) as bench:
        assert await list_masked_ports(bench) == []
        async with workload.hold(bench):
            assert await list_masked_ports(bench) == [workload.HELD]
            await bench.inject("link_down", workload.ROOT)  # its recovery preempts the hold, and fails
        await bench.wait_event(EventType.DEVICE_REMOVED, workload.ROOT)
        pending = await wait_pending(bench, exist=True)
        assert workload.HELD in pending

        bench.kill("fabric")
        assert await bench.stack.wait_exited("fabric") == -signal.SIGKILL
        await bench.restart("fabric")
        assert await wait_pending(bench, exist=True) == pending
        assert await list_doctor_masks(bench) == {f"mask of {port}" for port in pending}

        since = bench.mark()
        await bench.inject("link_up", workload.ROOT)
        await wait_pending(bench, exist=False)
        assert await list_masked_ports(bench) == []
        # This shows that the fabric has cleared the mask, and not the reset of the switch.
        unmasked = await bench.wait_event(EventType.LEASE_UNMASKED, workload.HELD, since=since)
        assert unmasked.data["row"] == LATE_UNMASK_ROW
        await bench.wait_unmasked()  # hotplug sets up the slots of the switch again
        assert not await list_doctor_masks(bench)
        assert bench.crashes == []

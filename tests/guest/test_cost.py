"""Measure a hold on a real kernel against a shell script that does the same. `pytest -s` shows the table.

The fabric and kernel services and the script run in the guest, on an emulated CPU. The CLI, the coordinator and NATS
run outside.
"""

import asyncio
import time
from typing import Final

import pytest

from holdfast.services.laboratory.bench.benchmark import Benchmark, BenchmarkTarget, SamplesWithBaseline, Trial
from holdfast.services.laboratory.bench.command import run_benchmarks
from holdfast.shared.protocol.fabric import Mode

from .guest import Guest
from .holdfast import Holdfast
from .manual_reset import MANUAL_SCRIPT, READY_S, RESET, RESET_S
from .slots import CARD_1, SLOT_1

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(900)]
MODE: Final = Mode.GUARD
RUNS: Final = 5
_NOW: Final = "read -r now _ < /proc/uptime; echo $now"


def test_a_hold_around_a_reset_is_measured_beside_a_script(guest: Guest, holdfast: Holdfast) -> None:
    device = guest.inode(CARD_1)

    def time_in_guest(script: str) -> float:
        """Return a script's duration by the guest's clock. From outside, its exit is only seen by polling."""
        start, *_, end = guest.run(f"{_NOW}\n{script}\n{_NOW}").split()
        return float(end) - float(start)

    def time_hold() -> float:
        start = time.perf_counter()
        with holdfast.hold(SLOT_1, "--drivers", "unbind") as hold:
            before = time.perf_counter()
            reset_s = time_in_guest(RESET)
            after = time.perf_counter()
        assert hold.code == 0, hold.output
        return before - start + reset_s + time.perf_counter() - after

    async def measure() -> Trial:
        hold_s = await asyncio.to_thread(time_hold)
        script_s = await asyncio.to_thread(time_in_guest, MANUAL_SCRIPT)
        return Trial((SamplesWithBaseline((hold_s - RESET_S - READY_S,), (script_s - RESET_S - READY_S,)),))

    goal = BenchmarkTarget(
        "a hold around a reset, less the waits", "a script that unbinds, saves, resets and restores", 1.5
    )
    run_benchmarks((Benchmark("real", (goal,), measure),), RUNS)

    assert guest.inode(CARD_1) == device
    assert guest.driver(CARD_1) == "e1000e"

"""Masks are removed without any coordinator and without NATS, even if the fabric restarts too (P2)."""

import asyncio
import signal
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME
from holdfast.shared.protocol.events import EventType
from tests.chaos import workload
from tests.chaos.cell_run import check_invariants, wait_settled
from tests.chaos.chaos_bench import ChaosBench

pytestmark = pytest.mark.asyncio(loop_scope="module")

VICTIMS = ("coordinator", NATS_PROCESS_NAME)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def chaos_bench(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ChaosBench]:
    async with ChaosBench(tmp_path_factory.mktemp("gone")) as running:
        yield running


@pytest.mark.parametrize("fabric_dies", [False, True], ids=["", "and_the_fabric_is_started_anew"])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_p2_the_fabric_alone_unmasks_and_verifies(
    chaos_bench: ChaosBench, number: signal.Signals, fabric_dies: bool
) -> None:
    since = chaos_bench.mark()
    async with workload.hold(chaos_bench):  # the recovery preempts it
        await chaos_bench.arm("coordinator", "recovery.step.slot_reset:stop")
        await asyncio.gather(
            workload.inject_faults(chaos_bench, workload.ROOT), chaos_bench.wait_stopped("coordinator")
        )
        for service in VICTIMS:
            chaos_bench.kill(service, number)
        if fabric_dies:
            chaos_bench.kill("fabric")
            await chaos_bench.stack.wait_exited("fabric")
            await chaos_bench.stack.spawn("fabric")  # without NATS it is not ready, but it works
        assert await chaos_bench.masked_slots()
        await chaos_bench.wait_unmasked()
        for service in reversed(VICTIMS):
            if number == signal.SIGKILL:
                await chaos_bench.stack.restart(service)
            chaos_bench.kill(service, signal.SIGCONT)
    await wait_settled(chaos_bench)
    await check_invariants(chaos_bench, since)
    closed = [event for event in chaos_bench.events(EventType.LEASE_CLOSED, since=since) if event.data["outcomes"]]
    outcomes = {result for event in closed for result, *_ in event.data["outcomes"].values()}
    assert outcomes == {"recovered"}

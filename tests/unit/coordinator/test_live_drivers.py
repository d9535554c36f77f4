"""Drivers that stay bound on a real host keep their settings, and are notified of a reset they missed."""

import asyncio
from collections.abc import Callable

import msgspec
import pytest

from holdfast.shared.protocol.fabric import Priority, Verdict
from holdfast.shared.protocol.requests import Cause, DriverStep, Vote
from tests.unit.fabric.fake_hardware import CARD, CHANGED, DOWN, NESTED, ROOT, SLOT_STATUS
from tests.unit.recovery.scripted_hardware import BAR0, BAR_VALUE, COMMAND, COMMAND_VALUE

from .host_bench import HostBench, hold_session, real_host_bench, reset_session, wrote_bus_reset

pytestmark = pytest.mark.virtual_time


def hold_bench() -> HostBench:
    rig = real_host_bench()
    rig.lease = msgspec.structs.replace(rig.lease, priority=Priority.HOLD, cause=Cause.HOLD)
    return rig


async def hold_while(rig: HostBench, tool: Callable[[], object]) -> dict[str, Verdict]:
    session = hold_session(rig)
    running = asyncio.create_task(session.run())
    await asyncio.sleep(1.0)
    tool()
    session.release()
    await running
    return rig.records[-1].verdicts


async def test_hold_does_not_overwrite_a_function_that_was_not_reset() -> None:
    rig = hold_bench()
    verdicts = await hold_while(rig, lambda: rig.bench.set(CARD, COMMAND, 0x0402))
    assert rig.bench.get(CARD, COMMAND) == 0x0402
    assert verdicts[str(CARD)] is Verdict.KEPT
    assert rig.called(DriverStep.SLOT_RESET) == rig.called(DriverStep.RESET_DONE) == []


async def test_restore_that_was_interrupted_after_the_bars_is_completed() -> None:
    rig = hold_bench()
    await hold_while(rig, lambda: rig.bench.set(CARD, COMMAND, 0))
    assert rig.bench.get(CARD, COMMAND) == COMMAND_VALUE


@pytest.mark.parametrize(
    ("vote", "verdict"),
    [(Vote.RECOVERED, Verdict.KEPT), (Vote.NO_HANDLER, Verdict.REBOUND), (Vote.DISCONNECT, Verdict.FAILED)],
)
async def test_driver_is_restarted_after_a_reset_under_it(vote: Vote, verdict: Verdict) -> None:
    rig = hold_bench()
    rig.votes[CARD, DriverStep.SLOT_RESET] = vote
    verdicts = await hold_while(rig, lambda: rig.bench.trigger_dpc(ROOT))
    assert rig.bench.get(CARD, BAR0, 4) == BAR_VALUE
    assert rig.called(DriverStep.SLOT_RESET) == [CARD, NESTED]
    assert verdicts[str(CARD)] is verdict


async def test_driver_is_notified_of_a_link_drop_after_which_the_tool_restored_config_space() -> None:
    rig = hold_bench()
    rig.votes[CARD, DriverStep.RESET_DONE] = Vote.DISCONNECT
    verdicts = await hold_while(
        rig, lambda: rig.bench.set(DOWN, SLOT_STATUS, rig.bench.get(DOWN, SLOT_STATUS) | CHANGED)
    )
    assert (verdicts[str(CARD)], verdicts[str(NESTED)]) == (Verdict.FAILED, Verdict.KEPT)


async def test_device_is_not_reset_if_its_driver_fails_to_unbind() -> None:
    rig = real_host_bench()
    rig.votes[CARD, DriverStep.RESET_PREPARE] = Vote.DISCONNECT
    rig.sessions.start_session_task(reset_session(rig))
    await rig.wait_for_sessions()
    assert not wrote_bus_reset(rig)
    assert rig.records[-1].verdicts[str(CARD)] is Verdict.FAILED

"""A reset by the kernel method: the kernel notifies the driver itself, which stays bound."""

import pytest

from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import DeviceReport, DriverStep, ResetMethod, Vote
from tests.unit.fabric.fake_hardware import CARD

from .host_bench import real_host_bench, reset_session, wrote_bus_reset

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize(
    ("vote", "verdict"),
    [(Vote.RECOVERED, Verdict.KEPT), (Vote.UNBOUND, Verdict.REBOUND), (Vote.DISCONNECT, Verdict.FAILED)],
)
async def test_kernel_reset_runs_under_the_lease_without_writing_reset_bit(vote: Vote, verdict: Verdict) -> None:
    rig = real_host_bench()
    rig.read_device = lambda _: DeviceReport(condition="working", driver="nvme")
    rig.votes[CARD, DriverStep.RESET] = vote
    rig.sessions.start_session_task(reset_session(rig, method=ResetMethod.KERNEL))
    await rig.wait_for_sessions()
    assert rig.called(DriverStep.RESET) == [CARD]
    assert rig.called(DriverStep.RESET_PREPARE) == []
    assert not wrote_bus_reset(rig)
    (closed,) = rig.events_of("recovery.closed")
    assert closed["verdicts"][str(CARD)] == verdict

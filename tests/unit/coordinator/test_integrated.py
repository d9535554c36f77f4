"""Recoveries of root complex integrated endpoints, and of containments that the firmware reports."""

from typing import Any

import msgspec
import pytest

from holdfast.services.coordinator.sessions.journal import new_journal_record
from holdfast.shared.pcie import Topology
from holdfast.shared.pcie.registers import DeviceType
from holdfast.shared.protocol.fabric import Operation, Scope, Verdict
from holdfast.shared.protocol.records import RecoveryState
from holdfast.shared.protocol.requests import Cause, ChannelState, DriverStep, Vote
from holdfast.shared.runtime import DriverRecoveryPolicy
from tests.unit.fabric.fake_hardware import CARD, EXPRESS, NESTED, ROOT
from tests.unit.recovery.scripted_hardware import BAR0, BAR_VALUE, BRIDGE_CONTROL, SBR

from .session_bench import SessionBench

pytestmark = pytest.mark.virtual_time

FLR = f"write {CARD} {EXPRESS + 8:#x} "


class IntegratedEndpointBench(SessionBench):
    """A bench whose function is alone on the root bus, with or without FLR. Its lease masks nothing (P1)."""

    def __init__(self, cause: Cause, *, flr: bool = True) -> None:
        super().__init__(cause=cause, reach=Scope.NO_MASK)
        card = msgspec.structs.replace(
            self.bench.topology.get(CARD), parent=None, kind=DeviceType.ROOT_COMPLEX_ENDPOINT, supports_flr=flr
        )
        others = tuple(function for function in self.bench.topology if function.address != CARD)
        self.bench.topology = Topology((*others, card))
        saved = next(function for function in self.lease.functions if function.address == CARD)
        self.lease = msgspec.structs.replace(self.lease, port=CARD, functions=(saved,), slots=())
        access = self.bench._access

        def resets(operation: Operation) -> Any:
            if operation.offset == EXPRESS + 8 and operation.value & 0x8000 and flr:
                self.bench.spaces[CARD].hot_reset()
            return access(operation)

        self.bench._access = resets  # type: ignore[method-assign]


@pytest.mark.parametrize("cause", [Cause.AER_FATAL, Cause.AER_NONFATAL])
async def test_p1_integrated_endpoint_is_reset_by_flr_without_widening(cause: Cause) -> None:
    rig = IntegratedEndpointBench(cause)
    await rig.session().run()
    steps = [call.step for call in rig.calls]
    assert steps == [DriverStep.ERROR_DETECTED, DriverStep.SLOT_RESET, DriverStep.RESUME]
    assert [line for line in rig.transcript if line.startswith(FLR)]
    assert not [line for line in rig.transcript if line.startswith("open")]
    assert rig.bench.get(CARD, BAR0, 4) == BAR_VALUE
    assert rig.records[-1].verdicts == {str(CARD): Verdict.KEPT}


async def test_fatal_error_without_flr_is_a_permanent_failure() -> None:
    rig = IntegratedEndpointBench(Cause.AER_FATAL, flr=False)
    await rig.session().run()
    assert [(call.step, call.channel) for call in rig.calls] == [
        (DriverStep.ERROR_DETECTED, ChannelState.FROZEN),
        (DriverStep.ERROR_DETECTED, ChannelState.PERM_FAILURE),
    ]
    assert not [line for line in rig.transcript if line.startswith(FLR)]
    assert rig.records[-1].verdicts == {str(CARD): Verdict.FAILED}


async def test_handled_nonfatal_error_without_flr_keeps_the_device() -> None:
    rig = IntegratedEndpointBench(Cause.AER_NONFATAL, flr=False)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): Vote.RECOVERED}
    await rig.session().run()
    assert [call.step for call in rig.calls] == [DriverStep.ERROR_DETECTED, DriverStep.RESUME]
    assert rig.records[-1].verdicts == {str(CARD): Verdict.KEPT}


async def test_spurious_edr_is_acknowledged_without_driver_calls() -> None:
    rig = SessionBench(cause=Cause.EDR)
    storm = msgspec.structs.replace(
        new_journal_record(rig.lease), quarantine=(ROOT,), why="firmware says so again and again"
    )
    session = rig.session(storm)
    await session.run()
    assert not rig.calls
    assert not [line for line in rig.transcript if line.startswith("write")]
    assert (rig.records[-1].state, set(rig.records[-1].verdicts.values())) == (RecoveryState.CLOSED, {Verdict.KEPT})
    assert not session.describe_for_joining(ROOT).joinable


async def test_edr_recovery_is_resumed_by_a_successor() -> None:
    for step in ("release", "slot_reset", "resume"):
        rig = SessionBench(cause=Cause.EDR)
        rig.bench.trigger_dpc(ROOT)
        rig.stop_before = step
        await rig.session().run()
        rig.stop_before = ""
        await rig.session(rig.records[-1]).run()
        assert rig.called(DriverStep.RESUME) == [CARD, NESTED], f"after dying before {step}"


async def test_p3_reenumerate_policy_rebinds_every_driver() -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    rig.settings = msgspec.structs.replace(rig.settings, recovery=DriverRecoveryPolicy.REENUMERATE)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): Vote.DISCONNECT}
    await rig.session().run()
    both = [CARD, NESTED]
    assert rig.called(DriverStep.UNBIND) == rig.called(DriverStep.BIND) == both
    assert rig.called(DriverStep.SLOT_RESET) == rig.called(DriverStep.RESUME) == []
    assert not [call for call in rig.calls if call.channel is ChannelState.PERM_FAILURE]
    reset = rig.transcript.index(f"write {ROOT} {BRIDGE_CONTROL:#x} {SBR:#x}")
    assert rig.transcript.index(f"unbind {NESTED} normal") < reset < rig.transcript.index(f"bind {CARD} normal")
    assert [rig.records[-1].verdicts[str(function)] for function in both] == [Verdict.REBOUND] * 2


async def test_p10_recovery_with_slower_link_is_reported_as_degraded() -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    rig.degraded = {CARD}
    await rig.session().run()
    assert rig.records[-1].verdicts[str(CARD)] is Verdict.KEPT
    (closed,) = (data for name, data in rig.published if name == "recovery.closed")
    assert closed["degraded"] == (str(CARD),)

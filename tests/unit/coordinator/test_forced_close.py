"""A session that keeps failing in the same way is closed by force, and its frozen drivers count as failed."""

from typing import Any

import msgspec
import pytest

from holdfast.services.coordinator.sessions.registry import MAX_IDENTICAL_FAILURES
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import Priority, Verb, Verdict
from holdfast.shared.protocol.records import RecoveryState
from holdfast.shared.protocol.requests import Cause, DriverStep
from holdfast.shared.runtime.ports import RefusedError
from tests.unit.fabric.fake_hardware import CARD, DPC_STATUS, NESTED, ROOT
from tests.unit.recovery.scripted_hardware import BRIDGE_CONTROL

from .host_bench import HostBench, reset_session, take_over_and_finish

pytestmark = pytest.mark.virtual_time


async def test_p2_repeated_crash_closes_lease_without_callbacks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = HostBench()
    rig.bench.trigger_dpc(ROOT)

    async def crashes(*_: Any) -> None:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr("holdfast.services.coordinator.sessions.recovery.RecoverySession._call_slot_reset", crashes)
    rig.sessions.start_session_task(rig.session())
    await rig.wait_for_sessions()
    for _ in range(MAX_IDENTICAL_FAILURES):
        assert "close" not in rig.transcript
        rig.votes = {}
        await take_over_and_finish(rig)
    assert rig.transcript[-2:] == ["close", "journal closed"]
    assert rig.called(DriverStep.SLOT_RESET) == rig.called(DriverStep.RESUME) == []
    assert rig.called(DriverStep.ERROR_DETECTED) == [CARD, NESTED]
    last = rig.records[-1]
    assert [last.verdicts[str(item)] for item in (CARD, NESTED)] == [Verdict.FAILED] * 2
    assert last.verdicts[str(ROOT)] is Verdict.KEPT
    assert "ZeroDivisionError" in rig.events_of("recovery.broken")[0]["by"]


@pytest.mark.parametrize("refused_for", [BRIDGE_CONTROL, DPC_STATUS], ids=["bus_reset", "release"])
async def test_p2_repeated_fabric_refusal_still_closes_the_lease(refused_for: int) -> None:
    rig = HostBench()
    if refused_for == DPC_STATUS:
        rig.bench.trigger_dpc(ROOT)
    execute = rig.execute

    async def refuses(handle: Any, operations: Any, provided: Any = ()) -> Any:
        if any(item.verb is not Verb.READ and item.offset == refused_for for item in operations):
            raise RefusedError(Refused(reason=Reason.NOT_MASKED, message="02:00.0 does not take the mask"))
        return await execute(handle, operations, provided)

    rig.execute = refuses  # type: ignore[method-assign]
    rig.sessions.start_session_task(rig.session())
    await rig.wait_for_sessions()
    for _ in range(MAX_IDENTICAL_FAILURES):
        assert "close" not in rig.transcript
        await take_over_and_finish(rig)
    assert rig.transcript[-2:] == ["close", "journal closed"]
    assert rig.called(DriverStep.RESUME) == []
    last = rig.records[-1]
    assert (last.state, last.broken_by) == (RecoveryState.CLOSED, "holdfast")
    assert [last.verdicts[str(item)] for item in (CARD, NESTED)] == [Verdict.FAILED] * 2
    assert "does not take the mask" in rig.events_of("recovery.broken")[0]["by"]


async def test_repeatedly_refused_reset_fails_prepared_drivers() -> None:
    rig = HostBench(cause=Cause.USER_RESET)
    rig.lease = msgspec.structs.replace(rig.lease, priority=Priority.USER)

    async def refuses(*_: Any) -> Any:
        raise RefusedError(Refused(reason=Reason.NOT_MASKED, message="02:00.0 does not take the mask"))

    rig.execute = refuses  # type: ignore[method-assign,assignment]
    rig.sessions.start_session_task(reset_session(rig))
    await rig.wait_for_sessions()
    for _ in range(MAX_IDENTICAL_FAILURES):
        await take_over_and_finish(rig)
    assert rig.called(DriverStep.RESET_PREPARE) == [CARD, NESTED]
    assert rig.records[-1].state is RecoveryState.CLOSED
    assert [rig.records[-1].verdicts[str(item)] for item in (CARD, NESTED)] == [Verdict.FAILED] * 2

"""Waiting for the outcome of a lease."""

import asyncio
from typing import Any, cast

import msgspec
import pytest

from holdfast.services.console.commands import power
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import Outcome, RecoveryEventBuffer, Session, determine_outcome, wait_for_outcome
from holdfast.shared.protocol import LeaseRef
from holdfast.shared.protocol.events import RecoveryClosed
from holdfast.shared.protocol.fabric import (
    FunctionOutcome,
    FunctionResult,
    KernelDelay,
    Lease,
    LeaseList,
    LeaseResult,
    Priority,
    RetiredLease,
    Role,
    Scope,
    Verdict,
)
from holdfast.shared.protocol.records import RecoveryRecord, RecoveryState
from tests.unit.console.event_factory import PORT

CARD = "0000:01:00.0"
RECORD = RecoveryRecord(
    lease="u-7", port=PORT, cause="user_reset", priority=Priority.USER, scope=Scope.LINK_RESET,
    state=RecoveryState.CLOSED, step="closed", verdicts={CARD: Verdict.KEPT},
)  # fmt: skip
LEASE = Lease(
    id="u-7", token=0, port=PORT, priority=Priority.USER, scope=Scope.LINK_RESET, role=Role.COORDINATOR,
    cause="user_reset", holder="coordinator-1", heartbeat_timeout_s=5.0,
)  # fmt: skip
NO_LEASES = LeaseList(leases=())


def retired_leases(
    *, preempted_by: str | None = None, result: FunctionResult = FunctionResult.RECOVERED, degraded: bool = False
) -> LeaseList:
    ref = LeaseRef(id="u-7", port=str(PORT), priority="user", cause="user_reset", holder="coordinator-1")
    outcome = FunctionOutcome(function=PORT, result=result, degraded=degraded)
    return LeaseList(leases=(), retired=(RetiredLease(lease=ref, outcomes=(outcome,), preempted_by=preempted_by),))


# --- Determining the outcome ---


def outcome_of(
    record: RecoveryRecord | None, leases: LeaseList, event: RecoveryClosed | None = None
) -> Outcome | str | None:
    return determine_outcome(PORT, "u-7", record, leases, event)


def test_verdicts_come_from_the_journal_and_degraded_links_from_fabric() -> None:
    assert outcome_of(RECORD, retired_leases(degraded=True)) == Outcome(
        "u-7", str(PORT), RECORD.verdicts, degraded=(str(PORT),)
    )


def test_p13_the_result_that_the_fabric_keeps_counts_and_nothing_is_derived() -> None:
    (retired,) = retired_leases().retired
    assert outcome_of(None, LeaseList(leases=(), retired=(retired,))) is None
    without_result = outcome_of(None, LeaseList(leases=(), retired=(retired,), retired_age_s={"u-7": 60.0}))
    assert without_result.verdicts == {str(PORT): Verdict.FAILED}
    result = LeaseResult(verdicts={CARD: Verdict.FAILED}, why="nothing was reset")
    leases = LeaseList(leases=(), retired=(msgspec.structs.replace(retired, result=result),))
    assert outcome_of(None, leases) == Outcome("u-7", str(PORT), result.verdicts, why=result.why)


def test_driver_failure_is_reported_although_the_journal_was_overwritten() -> None:
    event = RecoveryClosed(verdicts={str(PORT): Verdict.FAILED})
    later = msgspec.structs.replace(RECORD, lease="r-8")
    assert outcome_of(later, retired_leases(), event) == Outcome("u-7", str(PORT), event.verdicts)


def test_preempted_lease_yields_its_successor_not_an_outcome() -> None:
    """Its journal record is closed without verdicts, which would otherwise count as success."""
    closed_early = msgspec.structs.replace(RECORD, verdicts={})
    assert (
        outcome_of(closed_early, retired_leases(preempted_by="r-8"), RecoveryClosed(verdicts={}, preempted_by="r-8"))
        == "r-8"
    )
    assert outcome_of(None, NO_LEASES, RecoveryClosed(verdicts={}, preempted_by="h-1")) == "h-1"


def test_p9_event_counts_only_if_journal_and_fabric_lack_the_lease() -> None:
    event = RecoveryClosed(verdicts={CARD: Verdict.KEPT})
    in_progress = msgspec.structs.replace(RECORD, state=RecoveryState.OPEN)
    assert outcome_of(in_progress, NO_LEASES, event) is None
    assert outcome_of(None, LeaseList(leases=(LEASE,)), event) is None
    assert outcome_of(None, NO_LEASES, event) == Outcome("u-7", str(PORT), event.verdicts)
    assert outcome_of(None, NO_LEASES) is None


# --- Waiting ---


class HangingSession:
    """A session whose recovery never ends."""

    host = "lab"

    def __init__(self, timeout_s: float = 3600.0, *delays: KernelDelay) -> None:
        self.timeout_s = timeout_s
        self.messages: list[str] = []
        self._leases = LeaseList(leases=(), delays=delays)

    def on_progress(self, message: str) -> None:
        self.messages.append(message)

    async def leases(self) -> LeaseList:
        """Return the delays of the host's kernel."""
        return self._leases

    async def recovery(self, _port: Any) -> Any:
        """Never answer."""
        await asyncio.Event().wait()

    async def call(self, *_args: Any, **_kwargs: Any) -> Any:
        """Never answer."""
        await asyncio.Event().wait()


async def test_interrupted_wait_reports_that_the_lease_is_still_open() -> None:
    stub = HangingSession()
    session = cast("Session", stub)
    waiting = asyncio.create_task(wait_for_outcome(session, PORT, "u-7", RecoveryEventBuffer(session)))
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    (message,) = stub.messages
    assert f"lease u-7 on {PORT} is still open" in message


async def test_timeout_is_not_a_failure_and_explains_how_to_follow() -> None:
    session = cast("Session", HangingSession(timeout_s=0.0))
    with pytest.raises(Failure, match="is still open after 0 s; follow it") as raised:
        await wait_for_outcome(session, PORT, "u-7", RecoveryEventBuffer(session))
    assert raised.value.code is ExitCode.UNREACHABLE
    for command in ("`holdfast logs -f u-7`", "`holdfast lease break u-7`"):
        assert command in str(raised.value)


@pytest.mark.parametrize(
    ("delays", "why"),
    [
        ((), "see `holdfast status`"),
        ((KernelDelay(port=PORT, seconds=9.0, program="python (312)"),), r".*python \(312\)"),
    ],
)
async def test_slot_that_has_not_settled_at_the_timeout_has_not_failed(
    delays: tuple[KernelDelay, ...], why: str
) -> None:
    with pytest.raises(Failure, match=f"is still changing state after 0 s: {why}") as raised:
        await power.wait_for_stable_state(cast("Session", HangingSession(0.0, *delays)), PORT)
    assert raised.value.code is ExitCode.UNREACHABLE

"""Coordinator requests, from the request to its outcome."""

import asyncio
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from holdfast.services.coordinator.commands import start_reset
from holdfast.services.coordinator.port_actor import RecoveryActor
from holdfast.services.coordinator.sessions.start import resume_or_close_journal
from holdfast.shared.pcie import RegisterValue
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.fabric import Open, Opened, Operation, Scope, Verdict
from holdfast.shared.protocol.records import RecoveryState
from holdfast.shared.protocol.requests import Accepted, Cause, DriverStep, Recover, Reset, ResetMethod
from holdfast.shared.runtime import Requester
from tests.unit.fabric.fake_hardware import CARD, DOWN, NESTED, ROOT

from .host_bench import HostBench, hold_session, unfinished_record, wrote_bus_reset
from .session_bench import CLIENT_KEY, HANGS

pytestmark = pytest.mark.virtual_time


class CommandBench(HostBench):
    """A bench that grants every lease. `preempts` and `released_quarantine` go into the fabric's reply."""

    preempts: tuple[str, ...] = ()
    released_quarantine: str | None = None

    async def open_lease(self, command: Any) -> Opened | Refused:
        self.lease = msgspec.structs.replace(
            self.lease,
            quarantine_lease=self.released_quarantine,
            id=command.id,
            priority=command.priority,
            cause=command.cause,
            scope=command.scope,
        )
        return Opened(lease=self.lease, preempted=self.preempts)

    async def read(self, operations: Sequence[Operation], **_: str) -> tuple[RegisterValue, ...]:
        return tuple(self.bench._access(operation) for operation in operations)


async def test_reset_notifies_every_affected_driver() -> None:
    rig = CommandBench()
    reply = await start_reset(rig.sessions, DOWN, Reset(function=CARD, method=ResetMethod.BUS))
    assert isinstance(reply, Accepted)
    await rig.wait_for_sessions()
    assert wrote_bus_reset(rig)
    assert rig.called(DriverStep.RESET_PREPARE) == rig.called(DriverStep.RESET_DONE) == [CARD, NESTED]
    last = rig.records[-1]
    assert (last.lease, last.state, last.verdicts[str(CARD)]) == (reply.lease, RecoveryState.CLOSED, Verdict.KEPT)


async def test_p6_reset_inside_hold_uses_its_lease_and_has_own_outcome() -> None:
    rig = CommandBench(cause=Cause.HOLD)
    hold = hold_session(rig)
    rig.sessions.start_session_task(hold)
    await asyncio.sleep(0.1)
    inside = Reset(function=CARD, method=ResetMethod.BUS, lease=hold.id, key=CLIENT_KEY)
    reply = await start_reset(rig.sessions, ROOT, inside)
    assert isinstance(reply, Accepted)
    assert reply.lease != hold.id
    await asyncio.sleep(1.0)
    assert hold.is_active
    assert wrote_bus_reset(rig)
    ended = [record.lease for record in rig.records if record.state is RecoveryState.CLOSED]
    assert ended == [reply.lease]
    hold.release()
    await rig.wait_for_sessions()


ALICE = Requester("alice")


@pytest.mark.parametrize(
    ("key", "asker"),
    [("", None), ("of another hold", ALICE), ("", ALICE)],
)
async def test_reset_inside_hold_without_its_key_is_refused(key: str, asker: Requester | None) -> None:
    rig = CommandBench(cause=Cause.HOLD)
    hold = hold_session(rig)
    rig.sessions.start_session_task(hold)
    await asyncio.sleep(0.1)
    reply = await start_reset(rig.sessions, ROOT, Reset(function=CARD, lease=hold.id, key=key), asker)
    assert isinstance(reply, Refused)
    assert (reply.reason, reply.lease) == (Reason.FENCED, rig.lease.ref)
    assert not wrote_bus_reset(rig)
    hold.release()
    await rig.wait_for_sessions()


async def test_reset_inside_unknown_hold_is_refused() -> None:
    rig = CommandBench()
    reply = await start_reset(rig.sessions, ROOT, Reset(function=CARD, method=ResetMethod.BUS, lease="x-9"))
    assert isinstance(reply, Refused)
    assert "x-9" in reply.message
    assert not wrote_bus_reset(rig)


async def test_p6_joined_cause_is_journaled_before_the_reply() -> None:
    """The requester does not ask again, and a successor would resume the drivers without the reset."""

    rig = CommandBench(cause=Cause.AER_NONFATAL, reach=Scope.DRIVER_CALLBACKS)
    rig.votes = {(CARD, DriverStep.ERROR_DETECTED): HANGS}
    session = rig.session()
    rig.sessions.start_session_task(session)
    await asyncio.sleep(0.1)
    reply = await RecoveryActor(ROOT, rig.sessions).handle_recover(Recover(port=ROOT, cause=Cause.AER_FATAL))
    assert reply == Accepted(lease=session.id, joined=True)
    assert rig.records[-1].details.escalated
    await rig.wait_for_sessions()


async def test_journal_of_removed_port_is_closed() -> None:
    """Regression from seed 46513: the journal was reopened every 30 s for a port that no longer existed."""
    rig = HostBench()
    record = unfinished_record(rig)

    async def refuse_open(_: Open) -> Refused:
        return make_refusal(Reason.UNKNOWN_PORT, f"no function at {record.port}")

    rig.open_lease = refuse_open  # type: ignore[assignment]
    await resume_or_close_journal(rig.sessions, record)
    assert rig.records[-1].state is RecoveryState.CLOSED

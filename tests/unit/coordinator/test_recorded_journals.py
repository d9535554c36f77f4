"""Journals from an older coordinator (`recorded/`) can be read, and their recoveries are finished.

They were recorded when `details` was an untyped dict with more keys.
"""

from pathlib import Path

import pytest
import structlog.testing

from holdfast.shared.protocol import decode
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.records import RecoveryRecord, RecoveryState, SessionDetails
from holdfast.shared.protocol.requests import Cause, DriverStep, ResetMethod
from holdfast.shared.runtime import KvRecordEntry
from tests.unit.fabric.fake_hardware import CARD, NESTED, ROOT

from .host_bench import HostBench, take_over_and_finish

pytestmark = pytest.mark.virtual_time

RECORDED = Path(__file__).parent / "recorded"


def recorded(name: str) -> bytes:
    return (RECORDED / f"{name}.json").read_bytes()


@pytest.mark.parametrize(
    ("name", "details"),
    [
        ("recovery", SessionDetails(timed_out_drivers=(NESTED,), escalated=True)),
        ("reset_inside_a_hold", SessionDetails(function=CARD, method=ResetMethod.BUS, enclosing_lease="r-1")),
        ("closed", SessionDetails(duration_s=0.268)),
    ],
)
def test_old_journal_details_are_decoded(name: str, details: SessionDetails) -> None:
    record: RecoveryRecord = decode(recorded(name), RecoveryRecord)
    assert record.details == details


async def test_p2_old_recovery_is_finished_without_repeating_callbacks() -> None:
    rig = HostBench(cause=Cause.AER_NONFATAL)
    rig.records = [decode(recorded("recovery"), RecoveryRecord)]
    await take_over_and_finish(rig)
    last = rig.records[-1]
    assert last.state is RecoveryState.CLOSED
    assert (last.verdicts[str(CARD)], last.verdicts[str(NESTED)]) == (Verdict.REBOUND, Verdict.FAILED)
    assert {call.step for call in rig.calls if call.function == CARD} <= {DriverStep.RESUME}


async def test_journal_of_unknown_version_is_logged_and_skipped() -> None:
    rig = HostBench()
    strange = recorded("closed").replace(b'"v": 1', b'"v": 2')
    rig.journal_entries = (
        KvRecordEntry("recovery.lab.a", strange, 1),
        KvRecordEntry("recovery.lab.b", recorded("closed"), 1),
    )
    with structlog.testing.capture_logs() as logs:
        (read,) = await rig.sessions.read_journals()
    assert read.port == ROOT
    (warning,) = logs
    assert warning["key"] == "recovery.lab.a"
    assert "version 2" in warning["error"]

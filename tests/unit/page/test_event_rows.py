"""Test which errors the rows of the web UI's event table show."""

from datetime import UTC, datetime

import pytest

from holdfast.services.page.event_rows import drop_earlier_errors
from holdfast.shared.history.event_table import EventRow, RowSeverity
from holdfast.shared.history.lease_summaries import LeaseSummary
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import Cause

PORT = Address.parse("00:02.0")
AT = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("cause", "succeeded", "expected"),
    [
        (Cause.QUARANTINE_RELEASE, True, (RowSeverity.INFO, "")),
        (Cause.QUARANTINE_RELEASE, False, (RowSeverity.ERROR, "DPC triggered")),
        (Cause.DPC, True, (RowSeverity.ERROR, "DPC triggered")),
    ],
)
def test_a_successful_release_is_no_error(cause: Cause, succeeded: bool, expected: tuple[RowSeverity, str]) -> None:
    row = EventRow(AT, RowSeverity.ERROR, PORT, PORT, "DPC triggered", lease="l-1")
    summary = LeaseSummary("l-1", PORT, cause, None, AT, 0.5, is_closed=True, milestones=(), succeeded=succeeded)
    (shown,) = drop_earlier_errors({"l-1": row}, {"l-1": summary}).values()
    assert (shown.severity, shown.error) == expected

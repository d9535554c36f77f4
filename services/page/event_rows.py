"""Correct the rows of the web UI's event table, so that no operation shows an error that preceded it. No I/O."""

from collections.abc import Mapping

import msgspec

from holdfast.shared.history.event_table import EventRow, RowSeverity
from holdfast.shared.history.lease_summaries import LeaseSummary
from holdfast.shared.protocol.requests import Cause


def drop_earlier_errors(rows: Mapping[str, EventRow], summaries: Mapping[str, LeaseSummary]) -> dict[str, EventRow]:
    """Return the rows without those errors. `summaries` is by lease."""
    return {name: _drop_earlier_error(row, summaries.get(name)) for name, row in rows.items()}


def _drop_earlier_error(row: EventRow, summary: LeaseSummary | None) -> EventRow:
    plain = msgspec.structs.replace(row, severity=RowSeverity.INFO, function=None, error="", contained="")
    # The history of a lease begins with the error that led to it. After a quick swap, that was another card's error.
    if row.device.arrived_at is not None:
        return msgspec.structs.replace(plain, at=row.device.arrived_at)
    # A quarantined port may still be contained. The DPC service can report that again when the quarantine is released.
    if summary is not None and summary.cause == Cause.QUARANTINE_RELEASE and summary.succeeded:
        return plain
    return row

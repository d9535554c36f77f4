"""Test the rows of the event table, and the error counters."""

from holdfast.shared.history.event_table import RowSeverity
from holdfast.shared.history.lease_summaries import RecentActivity
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.fabric import Verdict
from tests.unit.console.event_factory import PORT, build_event
from tests.unit.history.lease_events import CARD, END_EVENTS, START_EVENTS

FUNCTION = Address.parse(CARD)


def record(*recorded):
    activity = RecentActivity()
    for event in recorded:
        activity.add_event(event)
    return activity


def error(kind, at, **fields):
    return build_event(kind, at, lease=None, function=FUNCTION, **fields)


def test_error_that_caused_a_recovery_is_in_its_row_only():
    activity = record(error(events.ErrorFatal, 0.0, names=("MalfTLP",)), *START_EVENTS[1:], *END_EVENTS)
    (row,) = activity.build_event_rows().values()
    assert (row.severity, row.function, row.error) == (RowSeverity.ERROR, FUNCTION, "Fatal: MalfTLP")
    assert row.lease == START_EVENTS[1].lease


def test_error_without_a_recovery_has_its_own_row():
    activity = record(error(events.ErrorCorrectable, 0.0, names=("RxErr",)), error(events.ErrorFatal, 1.0))
    rows = [(row.severity, row.outcome, row.lease) for row in activity.build_event_rows().values()]
    assert rows == [
        (RowSeverity.WARNING, "Corrected by hardware", None),
        (RowSeverity.ERROR, "No recovery recorded", None),
    ]


def test_reset_is_an_error_only_if_it_fails():
    for verdict, severity in ((Verdict.KEPT, RowSeverity.INFO), (Verdict.FAILED, RowSeverity.ERROR)):
        closed = build_event(events.RecoveryClosed, 0.6, verdicts={CARD: verdict})
        (row,) = record(*START_EVENTS[1:], *END_EVENTS, closed).build_event_rows().values()
        assert (row.severity, row.error) == (severity, "")


def test_counters_include_suppressed_reports():
    activity = record(
        error(events.ErrorCorrectable, 0.0),
        error(events.ErrorCorrectable, 1.0, suppressed_count=40),
        error(events.ErrorNonfatal, 2.0),
        START_EVENTS[0],
    )
    assert activity.error_counts == {FUNCTION: {"correctable": 42, "nonfatal": 1}, PORT: {"dpc": 1}}

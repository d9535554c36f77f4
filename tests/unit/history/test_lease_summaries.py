"""Test lease summaries: their milestones and the outcome for the card."""

import pytest

from holdfast.shared.history.lease_summaries import MAX_SUMMARIES, LeaseSummary, RecentActivity
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.fabric import Verdict
from tests.unit.console.event_factory import PORT, build_event
from tests.unit.history.lease_events import CARD, END_EVENTS, START_EVENTS


def summarize(*history: Event) -> LeaseSummary:
    activity = RecentActivity()
    for event in history:
        activity.add_event(event)
    (summary,) = activity.summarize().values()
    return summary


def test_open_recovery_shows_the_slot_masked_and_the_link_down() -> None:
    summary = summarize(*START_EVENTS)
    assert (summary.is_closed, summary.masked, summary.link_down, summary.outcome) == (False, True, True, None)
    assert [mark.text for mark in summary.milestones] == ["DPC triggered", "Hotplug masked"]
    assert [mark.at_s for mark in summary.milestones] == [0.0, 0.2]


@pytest.mark.parametrize(
    ("verdict", "fate", "good"),
    [(Verdict.KEPT, "Device kept", True), (Verdict.REMOVED, "Device removed", False)],
)
def test_closed_recovery_shows_the_outcome_for_the_card(verdict: Verdict, fate: str, *, good: bool) -> None:
    closed = build_event(events.RecoveryClosed, 0.6, verdicts={str(PORT): Verdict.KEPT, CARD: verdict})
    summary = summarize(*START_EVENTS, *END_EVENTS, closed)
    assert (summary.is_closed, summary.masked, summary.link_down) == (True, False, False)
    assert (summary.outcome, summary.succeeded) == (fate, good)


def test_slot_that_stays_masked_is_not_shown_as_unmasked() -> None:
    summary = summarize(*START_EVENTS, build_event(events.LeaseUnmasked, 0.4, verdict="hold"))
    assert summary.milestones[-1].text == "Hotplug masked"


def test_slot_operation_is_shown_only_if_it_removes_a_device() -> None:
    opened, closed = build_event(events.LeaseOpened, cause="slot"), build_event(events.LeaseClosed, 1.0, cause="slot")
    activity = RecentActivity()
    activity.add_event(opened)
    activity.add_event(closed)
    assert not activity.summarize()
    assert summarize(opened, build_event(events.DeviceRemoved, 0.5), closed).outcome == "Device removed by hotplug"


def test_number_of_summaries_is_limited() -> None:
    activity = RecentActivity()
    for number in range(MAX_SUMMARIES + 5):
        activity.add_event(build_event(events.LeaseOpened, number, lease=f"r-{number}", cause="dpc"))
    assert list(activity.summarize()) == [f"r-{number}" for number in range(5, MAX_SUMMARIES + 5)]


def test_a_step_alone_is_no_evidence_of_a_reset_or_a_link_change() -> None:
    steps = (build_event(events.RecoveryStep, 0.3, step=step) for step in ("reset", "ready"))
    assert summarize(build_event(events.LeaseOpened, cause="user_reset"), *steps).milestones == ()

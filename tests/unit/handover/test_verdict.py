"""After how many readings a card's verdict is final."""

import pytest

from holdfast.shared.handover.verdict import CardHistory, CardKind, CardReading, Recovery, Symptom, Verdict

INTERVAL_S = 0.25
WORKING = CardReading(Symptom.WORKING, recovery=Recovery.NONE)
SILENT, NOT_READY, UNCONFIGURED, OTHER_CARD = (
    WORKING._replace(response=response)
    for response in (Symptom.SILENT, Symptom.NOT_READY, Symptom.UNCONFIGURED, Symptom.OTHER_CARD)
)
LINK_DOWN = SILENT._replace(is_link_up=False)
CONTAINED, ABSENT = LINK_DOWN._replace(is_held_down=True), LINK_DOWN._replace(is_present=False)
FAILURES = [SILENT, NOT_READY, UNCONFIGURED, OTHER_CARD, LINK_DOWN, CONTAINED]
each_failure = pytest.mark.parametrize("reading", FAILURES, ids=lambda reading: reading.symptom)


class Observer:
    def __init__(self):
        self.history, self.now = CardHistory(), 1000.0

    def watch(self, reading, seconds=200, **changes):
        """Repeat a reading. Return the seconds from the first one until the verdict is final; None if it never is."""
        for number in range(round(seconds / INTERVAL_S)):
            self.now += INTERVAL_S
            self.history = self.history.after(reading._replace(**changes), self.now)
            if self.history.is_final:
                return number * INTERVAL_S
        return None


@pytest.fixture
def observer():
    return Observer()


@pytest.mark.parametrize(
    ("reading", "verdict", "seconds"),
    [
        (ABSENT._replace(has_pins=True, recovery=Recovery.RUNNING), Verdict.LEFT, (0, 0, 0)),
        (ABSENT, Verdict.LEFT, (0, 0, 4)),
        (ABSENT._replace(recovery=Recovery.RUNNING), Verdict.LEFT, (4, 4, 4)),
        (OTHER_CARD, Verdict.SWAPPED, (0.5, 0.5, 0.5)),
        (LINK_DOWN, Verdict.FAILED, (0.5, 0.5, 6)),
        (UNCONFIGURED, Verdict.FAILED, (0.5, 0.5, 6)),
        (SILENT, Verdict.FAILED, (1.25, 6, 6)),
        (CONTAINED, Verdict.FAILED, (4, 4, 4)),
        (NOT_READY, Verdict.FAILED, (60, 60, 60)),
    ],
)
def test_each_kind_of_card_gets_its_time(reading, verdict, seconds):
    assert tuple(Observer().watch(reading, kind=kind) for kind in CardKind) == seconds
    assert CardHistory().after(reading, 0).verdict is verdict


@pytest.mark.parametrize("reading", [SILENT, NOT_READY, UNCONFIGURED, OTHER_CARD])
def test_p3_without_an_event_the_card_is_left_to_its_driver(observer, reading):
    assert observer.watch(reading, has_event=False) is None


@pytest.mark.parametrize("recovery", Recovery)
def test_p3_a_card_that_was_not_read_is_not_removed(observer, recovery):
    assert observer.watch(CardReading(Symptom.NOT_READ, recovery=recovery)) is None


@each_failure
@pytest.mark.parametrize(("recovery", "seconds"), [(Recovery.RUNNING, 200), (Recovery.POSSIBLE, 50)])
def test_p3_a_delay_counts_from_the_end_of_a_recovery(observer, reading, recovery, seconds):
    assert observer.watch(reading, seconds, recovery=recovery) is None
    assert observer.watch(reading) == Observer().watch(reading)


@each_failure
def test_a_recovery_that_may_be_elsewhere_adds_two_minutes_at_most(observer, reading):
    assert observer.watch(reading, recovery=Recovery.POSSIBLE) == 120 + Observer().watch(reading)


def test_short_recoveries_elsewhere_do_not_restart_a_delay(observer):
    assert observer.watch(CONTAINED, 3) is observer.watch(CONTAINED, 0.25, recovery=Recovery.POSSIBLE) is None
    assert observer.watch(CONTAINED) == 1.25


@each_failure
def test_p3_a_card_that_has_worked_starts_afresh(observer, reading):
    for _ in range(50):
        assert observer.watch(reading, 0.5) is observer.watch(WORKING, 0.25) is None


def test_p3_a_stall_of_the_observer_is_no_evidence(observer):
    observer.watch(CONTAINED, 0.25)
    observer.now += 100
    assert observer.watch(CONTAINED) == 3


def test_p3_the_kernel_may_restore_a_card_as_late_again_as_it_became_ready(observer):
    assert observer.watch(NOT_READY, 17) is None
    assert observer.watch(UNCONFIGURED) == 17.5


def test_p3_a_disk_that_has_worked_since_the_event_gets_the_time_of_a_driver(observer):
    observer.watch(WORKING, 1)
    assert observer.watch(SILENT) == 6


def test_a_link_that_flaps_does_not_keep_a_dead_card(observer):
    assert any(observer.watch(reading, 0.25) is not None for reading in [LINK_DOWN, SILENT] * 12)


def test_a_change_of_the_symptom_does_not_extend_the_wait_for_other_recoveries(observer):
    assert observer.watch(SILENT, 100, recovery=Recovery.POSSIBLE) is None
    assert observer.watch(LINK_DOWN, recovery=Recovery.POSSIBLE) == 20.5


@pytest.mark.parametrize(("recovery", "seconds"), [(Recovery.NONE, 1.25), (Recovery.POSSIBLE, 60)])
def test_a_disk_that_has_lost_its_link_outside_a_recovery_need_not_become_ready(observer, recovery, seconds):
    observer.watch(LINK_DOWN, 0.25, recovery=recovery)
    assert observer.watch(NOT_READY) == seconds

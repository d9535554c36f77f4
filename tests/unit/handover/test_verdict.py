"""After how many readings a card's verdict is final."""

from itertools import cycle, islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.shared.handover import verdict
from holdfast.shared.handover.history import CardHistory
from holdfast.shared.handover.reading import CardKind, CardReading, Recovery, Symptom
from holdfast.shared.handover.verdict import CardVerdict, WaitConditions

from .readings import ABSENT, CONTAINED, LINK_DOWN, NOT_READY, OTHER_CARD, SILENT, UNCONFIGURED, WORKING

INTERVAL_S = 0.25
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


def watch_after_working(reading):
    observer = Observer()
    observer.watch(WORKING, 1)
    return observer.watch(reading)


@pytest.fixture
def observer():
    return Observer()


@pytest.mark.parametrize(
    ("reading", "expected", "seconds"),
    [
        (ABSENT._replace(have_pins_shown_card=True, recovery=Recovery.RUNNING), CardVerdict.LEFT, (0, 0, 0)),
        (ABSENT, CardVerdict.LEFT, (0, 0, 4)),
        (ABSENT._replace(recovery=Recovery.RUNNING), CardVerdict.LEFT, (4, 4, 4)),
        (OTHER_CARD, CardVerdict.SWAPPED, (0.5, 0.5, 0.5)),
        (LINK_DOWN, CardVerdict.FAILED, (0.5, 0.5, 6)),
        (UNCONFIGURED, CardVerdict.FAILED, (0.5, 0.5, 6)),
        (SILENT, CardVerdict.FAILED, (1.25, 6, 6)),
        (CONTAINED, CardVerdict.FAILED, (4, 4, 4)),
        (NOT_READY, CardVerdict.FAILED, (60, 60, 60)),
    ],
)
def test_each_kind_of_card_gets_its_time(reading, expected, seconds):
    assert tuple(Observer().watch(reading, kind=kind) for kind in CardKind) == seconds
    assert CardHistory().after(reading, 0).verdict is expected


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
    assert observer.watch(reading) == watch_after_working(reading)


@each_failure
def test_a_recovery_that_may_be_elsewhere_adds_two_minutes_at_most(observer, reading):
    assert observer.watch(reading, recovery=Recovery.POSSIBLE) == 120 + watch_after_working(reading)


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


@pytest.mark.parametrize("recovery", [Recovery.RUNNING, Recovery.POSSIBLE])
def test_p3_a_driver_may_reset_its_disk_before_a_reading_follows_the_recovery(observer, recovery):
    observer.watch(CONTAINED, 1, recovery=recovery)
    assert observer.watch(SILENT) == 6


@pytest.mark.parametrize("kind", [CardKind.ADAPTER, CardKind.ACCELERATOR])
def test_p3_a_card_that_was_left_to_its_driver_gets_time_for_its_restore(observer, kind):
    assert observer.watch(SILENT, 1, kind=kind, follows_success=True) is None
    assert observer.watch(SILENT, kind=kind, has_event=False) is None
    assert observer.watch(UNCONFIGURED, kind=kind) >= verdict.DRIVER_RESET_S


@pytest.mark.parametrize("drop", [LINK_DOWN, ABSENT])
def test_a_successful_recovery_does_not_consume_a_later_link_drop(observer, drop):
    for reading in (SILENT, drop):
        assert observer.watch(reading, 1, kind=CardKind.ACCELERATOR, follows_success=True) is None
    assert observer.watch(SILENT, kind=CardKind.ACCELERATOR, follows_success=True) == 6


def test_a_link_that_flaps_does_not_keep_a_dead_card(observer):
    assert any(observer.watch(reading, 0.25) is not None for reading in [LINK_DOWN, SILENT] * 12)


def test_a_change_of_the_symptom_does_not_extend_the_wait_for_other_recoveries(observer):
    assert observer.watch(SILENT, 100, recovery=Recovery.POSSIBLE) is None
    assert observer.watch(LINK_DOWN, recovery=Recovery.POSSIBLE) == 20.5


@pytest.mark.parametrize(("recovery", "seconds"), [(Recovery.NONE, 1.25), (Recovery.POSSIBLE, 60)])
def test_a_disk_that_has_lost_its_link_outside_a_recovery_need_not_become_ready(observer, recovery, seconds):
    observer.watch(LINK_DOWN, 0.25, recovery=recovery)
    assert observer.watch(NOT_READY) == seconds


def test_p3_no_removal_directly_after_a_possible_recovery(observer):
    assert observer.watch(CONTAINED, 5) is not None
    observer.watch(CONTAINED, 0.25, recovery=Recovery.POSSIBLE)
    assert observer.watch(CONTAINED) == 0.25


def test_a_disk_that_has_worked_does_not_keep_that_credit_after_a_link_drop(observer):
    observer.watch(WORKING, 1)
    observer.watch(LINK_DOWN, 0.25)
    assert observer.watch(SILENT) == 1.25


# --- A slot that looks empty during a recovery ---

EMPTY_AND_CONTAINED = CONTAINED._replace(is_present=False)
each_recovery = pytest.mark.parametrize("recovery", [Recovery.RUNNING, Recovery.POSSIBLE])


@each_recovery
@pytest.mark.parametrize("contained_s", [0.5, 2, 30])
def test_p3_presence_that_outlasts_the_link_proves_no_pins(observer, recovery, contained_s):
    observer.watch(CONTAINED, contained_s, recovery=recovery)
    assert observer.watch(ABSENT, recovery=recovery) == 4


@each_recovery
@pytest.mark.parametrize("between", ["a reading of the link", "a poll of the link", "a stall"])
def test_p3_the_absence_in_one_recovery_does_not_count_in_the_next(observer, recovery, between):
    for _ in range(10):
        assert observer.watch(EMPTY_AND_CONTAINED, 0.25, recovery=recovery) is None
        assert observer.watch(ABSENT, 3.75, recovery=recovery) is None
        if between == "a stall":
            observer.now += 1
        elif between == "a poll of the link":
            observer.history = observer.history.after_link_up()
            observer.now -= INTERVAL_S / 2
        else:
            observer.watch(CardReading(Symptom.NOT_READ, recovery=recovery), 0.25)
        assert observer.watch(ABSENT, 3.75, recovery=recovery) is None


@each_recovery
def test_p8_a_card_has_left_if_four_releases_in_a_row_find_nothing(observer, recovery):
    for _ in range(3):
        assert observer.watch(EMPTY_AND_CONTAINED, 2, recovery=recovery) is None
        assert observer.watch(ABSENT, 1, recovery=recovery) is None
    assert observer.watch(EMPTY_AND_CONTAINED, 2, recovery=recovery) is None
    assert observer.watch(ABSENT, recovery=recovery) == 0
    assert (observer.history.verdict, observer.history.is_certain) == (CardVerdict.LEFT, True)


@given(kind=st.sampled_from(CardKind), pattern=st.lists(st.sampled_from(Recovery), min_size=1, max_size=20))
def test_p8_no_pattern_of_recoveries_keeps_the_card_of_an_empty_slot(kind, pattern):
    observer = Observer()
    recoveries = islice(cycle(pattern), round(2 * verdict.LINK_RECOVERY_S / INTERVAL_S) + 1)
    assert any(observer.watch(ABSENT, INTERVAL_S, kind=kind, recovery=item) is not None for item in recoveries)


def test_p3_releases_that_are_too_quick_to_have_failed_remove_no_card(observer):
    for _ in range(7):
        for reading in (EMPTY_AND_CONTAINED, ABSENT):
            assert observer.watch(reading, 0.25, recovery=Recovery.RUNNING) is None


@pytest.mark.parametrize(("recovery", "readings"), [(Recovery.NONE, 5), (Recovery.POSSIBLE, 66)])
def test_p8_an_observer_that_is_always_slow_still_removes_a_pulled_card(recovery, readings):
    history = CardHistory()
    for number in range(readings):
        history = history.after(ABSENT._replace(recovery=recovery, kind=CardKind.ACCELERATOR), 2.0 * number)
    assert history.is_final


def test_p8_a_port_that_is_always_found_contained_loses_its_card_only_if_its_recoveries_end(observer):
    assert observer.watch(EMPTY_AND_CONTAINED, 300, recovery=Recovery.RUNNING, recovery_id="first") is None
    assert observer.watch(EMPTY_AND_CONTAINED, recovery=Recovery.RUNNING, recovery_id="second") == 0


def test_p3_a_second_recovery_does_not_remove_a_contained_card_at_once(observer):
    for name in ("first", "second", "third"):
        assert observer.watch(EMPTY_AND_CONTAINED, 30, recovery=Recovery.RUNNING, recovery_id=name) is None


# --- The wait after a final verdict ---


def measure_wait(reading, conditions, *, recovering_s=0):
    """Return the seconds from the end of a lease until the observer acts; None if it never does."""
    observer = Observer()
    lease_ended_at = observer.now + INTERVAL_S
    observer.watch(reading, recovering_s, recovery=Recovery.RUNNING)
    for _ in range(100):
        observer.watch(reading, INTERVAL_S)
        if observer.history.has_waited(conditions, lease_ended_at):
            return observer.now - lease_ended_at
    return None


@pytest.mark.parametrize(
    ("who", "reading", "inputs", "seconds"),
    [
        ("WATCHDOG", ABSENT, {}, 0.5),
        ("LONE_WATCHDOG", ABSENT, {}, 0.5),
        ("HOTPLUG", ABSENT, {"has_event_above": True}, 0),
        ("WATCHDOG", UNCONFIGURED, {}, 6),
        ("WATCHDOG", SILENT, {}, 1.25),
        ("LONE_WATCHDOG", UNCONFIGURED, {}, 0.5),
        ("HOTPLUG", UNCONFIGURED, {}, 0.5),
        ("HOTPLUG", UNCONFIGURED, {"has_event_above": True}, 2.5),
        ("HOTPLUG", UNCONFIGURED, {"may_get_second_stage": True}, None),
        ("HAND_OVER", UNCONFIGURED, {}, 0.5),
        ("HAND_OVER", CONTAINED, {}, None),
    ],
)
def test_each_observer_waits_for_those_that_can_do_better(who, reading, inputs, seconds):
    assert measure_wait(reading, WaitConditions(verdict.Observer[who], reading.symptom, **inputs)) == seconds


@pytest.mark.parametrize(("may_get_second_stage", "seconds"), [(False, 10.5), (True, 15.75)])
def test_the_watchdog_waits_for_a_second_stage_from_the_end_of_the_recovery(may_get_second_stage, seconds):
    conditions = WaitConditions(verdict.Observer.WATCHDOG, Symptom.UNCONFIGURED, may_get_second_stage)
    assert measure_wait(UNCONFIGURED, conditions, recovering_s=10) == seconds

"""Rules 8 and 9: a card that another program resets is kept, and a drive that may be another is not."""

import pytest

from holdfast.shared.handover.drive_place import DrivePlace
from holdfast.shared.handover.history import CardHistory
from holdfast.shared.handover.reading import Recovery

from .readings import CONTAINED, UNCONFIGURED, WORKING

HELD = CONTAINED._replace(drives=DrivePlace.ON_CARD, is_present=True, recovery=Recovery.RUNNING)
HELD_AND_ABSENT = HELD._replace(is_present=False, has_presence_event=True)
RELEASED = WORKING._replace(drives=DrivePlace.ON_CARD, recovery=Recovery.RUNNING)


def play(*phases, grace_s=0.0, **fields):
    """Return the history at its first final verdict, or at the end. Each phase is a reading and its seconds."""
    history, now = CardHistory(), 0.0
    for reading, seconds in phases:
        for _ in range(round(seconds * 16)):
            now += 1 / 16
            history = history.after(reading._replace(**fields), now, grace_s)
            if history.is_final:
                return history
    return history


def test_presence_that_returns_while_the_link_is_held_down_is_a_swap():
    history = play((HELD, 1), (HELD_AND_ABSENT, 1), (HELD, 1))
    assert (history.row.name, history.is_final, round(history.read_at)) == ("K24", True, 2)


def test_presence_that_returns_with_the_link_is_none():
    assert not play((HELD_AND_ABSENT, 3), (RELEASED, 1 / 16), (HELD, 3), (RELEASED, 1)).is_final


def test_presence_that_returns_after_the_link_and_in_the_next_containment_is_none():
    late = (HELD_AND_ABSENT._replace(is_presence_late=True), 1), (HELD, 1)
    assert not play(*late).is_final
    assert play(*late, (RELEASED, 1), (HELD_AND_ABSENT, 1), (HELD, 1)).row.name == "K24"


def test_a_stall_of_the_observer_gives_a_drive_that_could_be_another_no_more_time():
    history = play((HELD_AND_ABSENT, 0.25)).after(HELD_AND_ABSENT, 4.5)
    assert (history.row.name, history.is_final) == ("K25", True)


def test_a_drive_whose_presence_stays_gets_any_time():
    assert not play((HELD, 100), (RELEASED, 1)).is_final


def test_a_switch_with_drives_in_its_bays_gets_the_time_of_pciehp_even_if_its_presence_stays():
    assert not play((HELD, 3.5), (RELEASED, 1), drives=DrivePlace.IN_BAYS).is_final
    history = play((HELD, 100), drives=DrivePlace.IN_BAYS)
    assert (history.row.name, round(history.read_at)) == ("K25", 4)


@pytest.mark.parametrize(
    "phases",
    [[(HELD_AND_ABSENT, 10)], [(HELD, 4.1), (RELEASED._replace(has_presence_event=True), 1)]],
    ids=["presence follows the link", "presence drops only at the release"],
)
def test_a_drive_that_could_be_another_gets_the_time_of_pciehp(phases):
    history = play(*phases)
    assert (history.row.name, round(history.read_at)) == ("K25", 4)
    assert not play(*phases, drives=DrivePlace.NONE).is_final
    assert not play(*phases, grace_s=7).is_final


@pytest.mark.parametrize(
    ("is_held_by_software", "is_hotplug_disabled", "seconds"), [(False, False, 1), (True, False, 7), (False, True, 61)]
)
def test_a_disk_gets_time_for_its_restore_if_a_program_has_reset_it(is_held_by_software, is_hotplug_disabled, seconds):
    pulse = CONTAINED._replace(is_held_by_software=is_held_by_software)
    history = play((pulse, 0.75), (UNCONFIGURED, 100), is_hotplug_disabled=is_hotplug_disabled, recovery=Recovery.NONE)
    assert (history.is_final, round(history.read_at)) == (True, seconds)

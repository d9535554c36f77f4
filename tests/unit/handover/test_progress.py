"""The remaining steps of a hand-over after each read of its slot."""

import pytest

from holdfast.shared.handover.progress import GIVE_UP_S, QUIET_S, RESEAT_S, HandOverError
from holdfast.shared.handover.reading import CardKind, Symptom

from .scripted_slot import Slot

PULLED = {"has_pciehp": False, "has_card": False}
VACANT = {"has_devices": False}
OFF = {"is_powered": False}


def test_a_card_that_returns_before_the_bind_is_power_cycled_if_lockdown_has_kept_the_power_on():
    slot = Slot("replace")
    assert slot.read(**PULLED) == "cut_power remove keep_off bind"
    assert slot.read(**VACANT) == "wait"
    assert slot.read(QUIET_S, **VACANT) == "power_off power_on"
    assert slot.read(card="new") == "done"


def test_pciehp_is_not_disturbed_while_it_brings_a_card_up():
    slot = Slot("replace")
    slot.read(**PULLED)
    for changes in (OFF, {"is_link_active": False}, {}):
        assert slot.read(QUIET_S - 0.1, **VACANT, **changes) == "wait"
    assert slot.read(QUIET_S - 0.1, card="new") == "done"


def test_devices_are_removed_if_the_card_has_left_just_before_the_bind():
    slot = Slot("keep")
    assert slot.read(has_pciehp=False) == "bind"
    assert slot.read(has_card=False, is_indicator_lit=True, **OFF) == "cut_power remove"
    assert slot.read(has_card=False, **OFF, **VACANT) == "done"


@pytest.mark.parametrize("is_reseated", [False, True])
def test_a_quick_reseat_needs_no_press_of_the_button(is_reseated):
    slot = Slot("replace", has_button=True)
    slot.read(**PULLED)
    assert slot.read(has_card=False, **OFF, **VACANT) == "wait"
    assert slot.read(RESEAT_S, has_card=is_reseated, **OFF, **VACANT) == ("wait" if is_reseated else "done")
    if is_reseated:
        assert slot.read(QUIET_S, **OFF, **VACANT) == "power_on"


def test_a_slot_that_was_switched_off_stays_off():
    slot = Slot("power_off")
    assert slot.read(has_pciehp=False) == "bind power_off"
    assert slot.read(**OFF, **VACANT) == "done"


def test_a_recovery_above_delays_the_hand_over():
    slot = Slot("replace")
    slot.read(has_pciehp=False)
    slot.is_recovering = True
    assert slot.read(card=None) == slot.read(2 * QUIET_S, card=None) == "wait"
    assert slot.read(**OFF, **VACANT) == "wait"
    assert slot.read(QUIET_S, **OFF, **VACANT) == "power_on"


def test_a_pulled_switch_ends_the_hand_over_of_its_slot():
    slot = Slot("replace")
    slot.read(has_pciehp=False)
    assert (slot.read(card=None), slot.read(QUIET_S, card=None)) == ("wait", "done")


@pytest.mark.parametrize("action", ["keep", "replace_powered"])
@pytest.mark.parametrize(
    ("response", "steps"), [(Symptom.WORKING, ["bind"]), (Symptom.UNCONFIGURED, ["wait", "bind remove rescan"])]
)
def test_a_card_is_judged_after_its_recovery(action, response, steps):
    slot = Slot(action, has_pciehp=False)
    slot.is_recovering = True
    assert slot.read(is_held_down=True) == slot.read(10, response=Symptom.UNCONFIGURED) == "wait"
    slot.is_recovering = False
    assert [slot.read(0.5, response=response) for _ in steps] == steps


def test_a_containment_gets_time_for_its_recovery_to_begin():
    slot = Slot("keep", has_pciehp=False, has_power_controller=False)
    assert [slot.read(1, is_held_down=True) for _ in range(5)] == [*["wait"] * 4, "bind"]


@pytest.mark.parametrize("response", [Symptom.SILENT, Symptom.NOT_READY, Symptom.UNCONFIGURED, Symptom.OTHER_CARD])
def test_p3_without_an_event_the_card_is_left_to_its_driver(response):
    slot = Slot("keep")
    assert slot.read(has_pciehp=False, response=response, has_event=False) == "bind"
    assert slot.read(1, response=response, has_event=False) == "done"


@pytest.mark.parametrize(
    ("is_held_down", "is_recovering", "steps"),
    [(True, False, "bind power_off power_on"), (True, True, "wait"), (False, False, "bind")],
    ids=["still contained", "recovering", "recovered"],
)
def test_p3_a_delayed_removal_reads_the_card_again(is_held_down, is_recovering, steps):
    slot = Slot("replace", Symptom.HELD_DOWN, has_pciehp=False)
    slot.is_recovering = is_recovering
    assert slot.read(is_held_down=is_held_down) == steps


@pytest.mark.parametrize("symptom", [Symptom.SILENT, Symptom.UNCONFIGURED])
def test_p3_a_delayed_removal_waits_for_a_recovery_that_has_begun_meanwhile(symptom):
    slot = Slot("replace", symptom, has_pciehp=False)
    slot.is_recovering = True
    assert (slot.read(response=symptom), slot.read(1)) == ("wait", "bind")


def test_a_dead_card_is_given_up():
    slot = Slot("power_on", **OFF, **VACANT)
    assert slot.read() == "power_on"
    for _ in range(3):
        assert (slot.read(), slot.read(QUIET_S)) == ("wait", "power_on")
    slot.read()
    with pytest.raises(HandOverError, match="pciehp has the slot"):
        slot.read(QUIET_S)


def test_a_slot_that_never_settles_is_given_up():
    slot = Slot("replace")
    slot.read(**PULLED)
    for second in range(int(GIVE_UP_S) + 1):
        assert slot.read(1, is_link_active=bool(second % 2), **VACANT) == "wait"
    with pytest.raises(HandOverError, match="within 30 s"):
        slot.read(1, **VACANT)


def test_p3_a_hand_over_waits_for_the_removal_grace():
    slot = Slot("keep", grace_s=5.0, has_pciehp=False, has_power_controller=False)
    steps = [slot.read(1, response=Symptom.UNCONFIGURED) for _ in range(8)]
    assert steps == [*["wait"] * 7, "bind power_off power_on"]


def test_p3_a_hand_over_that_starts_during_a_driver_s_reset_waits_for_the_restore():
    slot = Slot("keep", has_pciehp=False)
    assert slot.read(response=Symptom.NOT_READY) == "wait"
    assert {slot.read(1, response=Symptom.UNCONFIGURED) for _ in range(5)} == {"wait"}
    assert slot.read(1) == "bind"


@pytest.mark.parametrize(("returns_after_s", "bound_after_s"), [(0.5, 0.5), (100, 1.5)])
def test_p3_pciehp_is_bound_only_once_presence_has_followed_the_link(returns_after_s, bound_after_s):
    slot = Slot("keep")
    times = (number / 4 for number in range(1, 20))
    steps = ((at, slot.read(0.25, has_pciehp=False, may_show_presence_late=at < returns_after_s)) for at in times)
    assert next(step for step in steps if step[1] != "wait") == (bound_after_s, "bind")


@pytest.mark.parametrize(("shows_threads", "bound_after_s"), [(True, 61), (False, 3)])
def test_p3_slot_without_presence_waits_only_for_a_recovery_that_is_seen(shows_threads, bound_after_s):
    slot = Slot("keep")
    slot.is_recovering = True
    slot.shows_threads = shows_threads
    steps = ((at, slot.read(1, has_pciehp=False, may_show_presence_late=True)) for at in range(1, 100))
    assert next(step for step in steps if step[1] != "wait") == (bound_after_s, "bind")


@pytest.mark.parametrize("is_silent_at_first", [False, True])
def test_p3_a_silent_adapter_gets_pciehp_and_is_left_to_its_driver(is_silent_at_first):
    slot = Slot("keep", kind=CardKind.ADAPTER)
    if is_silent_at_first:
        assert slot.read(has_pciehp=False, response=Symptom.SILENT) == "wait"
    assert (
        slot.read(QUIET_S, has_pciehp=False, response=Symptom.SILENT if is_silent_at_first else Symptom.WORKING)
        == "bind"
    )
    assert {slot.read(1, response=Symptom.SILENT) for _ in range(int(GIVE_UP_S) + 1)} == {"wait"}
    assert slot.read(1, response=Symptom.SILENT) == "done"


def test_p4_a_silent_adapter_is_replaced_if_another_one_responds_after_the_bind():
    slot = Slot("keep", kind=CardKind.ADAPTER, has_power_controller=False)
    assert [slot.read(QUIET_S, has_pciehp=False, response=Symptom.SILENT) for _ in range(2)] == ["wait", "bind"]
    assert slot.read(10, response=Symptom.SILENT) == "wait"
    assert [slot.read(1, response=Symptom.OTHER_CARD) for _ in range(2)] == ["wait", "power_off power_on"]

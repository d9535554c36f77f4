"""The slot state machine, and the results of the decision tables for every combination of inputs."""

import pytest

from holdfast.services.hotplug.decisions.slot_tables import (
    DISABLEABLE_STATES,
    SLOT_ACTION_TABLE,
    SLOT_TRANSITIONS,
    TRANSITIONAL_STATES,
    IdentityMatch,
    SlotAction,
    SlotConditions,
    SlotStateEvent,
)
from holdfast.shared.protocol.requests import SlotState

BOOLEAN_COLUMNS = [name for name in SlotConditions.__struct_fields__ if name != "identity"]
ALL_INPUTS = list(SLOT_ACTION_TABLE.all_inputs())


def conditions(**overrides: bool | IdentityMatch) -> SlotConditions:
    defaults: dict[str, bool | IdentityMatch] = dict.fromkeys(BOOLEAN_COLUMNS, False)
    return SlotConditions(**{**defaults, "identity": IdentityMatch.SAME, **overrides})  # type: ignore[arg-type]


def test_p9_all_ones_causes_no_action() -> None:
    free = [case for case in ALL_INPUTS if not (case.quarantined or case.port_unregistered)]
    assert {SLOT_ACTION_TABLE.evaluate(case).result for case in free if case.unresponsive} == {SlotAction.READ_AGAIN}


def test_p2_quarantined_slot_is_left_alone() -> None:
    assert {SLOT_ACTION_TABLE.evaluate(case).result for case in ALL_INPUTS if case.quarantined} == {
        SlotAction.LEAVE_ALONE
    }


def test_p3_slot_is_left_alone_until_its_parent_card_is_registered() -> None:
    """Regression from seed 48: its device was registered during the card's retry, and again afterwards."""
    assert {SLOT_ACTION_TABLE.evaluate(case).result for case in ALL_INPUTS if case.port_unregistered} == {
        SlotAction.LEAVE_ALONE
    }


@pytest.mark.parametrize("obstacle", ["link_held_down", "fatal_error_pending", "under_lease"])
def test_p3_every_sign_of_a_recovery_defers(obstacle: str) -> None:
    free = [case for case in ALL_INPUTS if not (case.quarantined or case.port_unregistered or case.unresponsive)]
    concerned = [case for case in free if getattr(case, obstacle)]
    assert {SLOT_ACTION_TABLE.evaluate(case).result for case in concerned} == {SlotAction.DEFER}


def test_p3_responding_device_with_same_identity_is_never_removed() -> None:
    same = [case for case in ALL_INPUTS if case.occupied and case.link_up and case.identity is IdentityMatch.SAME]
    assert not {SLOT_ACTION_TABLE.evaluate(case).result for case in same} & {
        SlotAction.REMOVE_AFTER_GRACE,
        SlotAction.REPLACE,
        SlotAction.WAIT_FOR_DEVICE,
    }


def test_p4_occupied_slot_without_link_loses_its_device() -> None:
    for latched in (False, True):
        assert (
            SLOT_ACTION_TABLE.evaluate(conditions(occupied=True, change_latched=latched)).result
            is SlotAction.REMOVE_AFTER_GRACE
        )


def test_p4_different_device_replaces_the_registered_one() -> None:
    for latched in (False, True):
        row = SLOT_ACTION_TABLE.evaluate(
            conditions(occupied=True, link_up=True, change_latched=latched, identity=IdentityMatch.DIFFERENT)
        )
        assert row.result is SlotAction.REPLACE


def test_switched_off_slot_stays_off_until_a_change() -> None:
    assert (
        SLOT_ACTION_TABLE.evaluate(conditions(stays_off=True, card_present=True, link_up=True)).result
        is SlotAction.NOTHING
    )
    assert (
        SLOT_ACTION_TABLE.evaluate(conditions(stays_off=True, card_present=True, change_latched=True)).result
        is SlotAction.ENABLE
    )


def test_no_change_stays_latched_without_an_action() -> None:
    """An interrupt is raised only after the enabled status bits have been zero."""
    assert not [
        case
        for case in ALL_INPUTS
        if case.change_latched and SLOT_ACTION_TABLE.evaluate(case).result is SlotAction.NOTHING
    ]


# --- States ---


def test_every_state_has_a_row() -> None:
    assert set(SLOT_TRANSITIONS) == set(SlotState)


def test_every_state_is_reached_and_can_be_left() -> None:
    for state, row in SLOT_TRANSITIONS.items():
        assert any(state in other.values() for other in SLOT_TRANSITIONS.values() if other is not row), state
        assert set(row.values()) - {state}, state


def test_a_second_press_cancels() -> None:
    for state in (SlotState.OFF, SlotState.ON):
        assert (
            SLOT_TRANSITIONS[SLOT_TRANSITIONS[state][SlotStateEvent.BUTTON_PRESS]][SlotStateEvent.BUTTON_PRESS] is state
        )


def test_operation_ends_in_the_state_that_the_registry_shows() -> None:
    for state in TRANSITIONAL_STATES:
        assert SLOT_TRANSITIONS[state][SlotStateEvent.DEVICES_FOUND] is SlotState.ON
        assert SLOT_TRANSITIONS[state][SlotStateEvent.NO_DEVICES] is SlotState.OFF


def test_a_press_during_an_operation_is_no_transition() -> None:
    assert all(SlotStateEvent.BUTTON_PRESS not in SLOT_TRANSITIONS[state] for state in TRANSITIONAL_STATES)


def test_states_from_which_a_slot_can_be_enabled_and_disabled() -> None:
    for state, row in SLOT_TRANSITIONS.items():
        assert (SlotStateEvent.DISABLE in row) == (state in DISABLEABLE_STATES)
        assert (SlotStateEvent.ENABLE in row) == (state in {SlotState.OFF, SlotState.BLINKING_ON})

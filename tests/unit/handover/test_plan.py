"""The steps of a hand-over, for each state of a slot."""

from itertools import product

import pytest

from holdfast.shared.handover.plan import HandOverAction, HandOverStep, SlotFacts, plan_hand_over

UNBOUND = SlotFacts(has_pciehp=False, has_devices=True, has_card=True)
CONTROLLER = {"has_power_controller": True}
ALL_STATES = [SlotFacts(*values) for values in product((False, True), repeat=len(SlotFacts._fields))]


@pytest.mark.parametrize(
    ("action", "state", "steps"),
    [
        ("keep", {}, "bind"),
        ("keep", CONTROLLER, "bind"),
        ("keep", {"has_pciehp": True}, ""),
        ("keep", {"has_devices": False}, "bind"),
        ("keep", {"is_button_pressed": True}, "bind"),  # there has been no chance to cancel the press
        ("keep", {"is_stale": True}, "bind power_off power_on"),
        ("keep", {"is_stale": True, **CONTROLLER}, "bind remove rescan"),
        ("keep", {"is_stale": True, "can_rescan": False, **CONTROLLER}, "bind power_off power_on"),
        ("keep", {"has_devices": False, **CONTROLLER}, "bind rescan"),
        ("keep", {"has_devices": False, "has_pciehp": True, **CONTROLLER}, ""),
        ("keep", {"has_devices": False, "is_powered": False, **CONTROLLER}, "bind"),
        ("keep", {"has_devices": False, "can_rescan": False, **CONTROLLER}, "bind"),
        ("keep", {"is_powered": False, **CONTROLLER}, "remove keep_off bind"),
        ("replace", {"has_card": False}, "bind"),
        ("replace", {"has_card": False, **CONTROLLER}, "cut_power remove keep_off bind"),
        ("replace", {"has_card": False, "is_indicator_lit": True, **CONTROLLER}, "cut_power remove keep_off bind"),
        (
            "keep",
            {"has_card": False, "has_devices": False, "is_indicator_lit": True, **CONTROLLER},
            "cut_power keep_off bind",
        ),
        ("replace", {"has_card": False, "has_pciehp": True, **CONTROLLER}, ""),
        ("replace", {}, "bind power_off power_on"),
        ("replace", CONTROLLER, "bind power_off power_on"),
        ("replace_powered", {}, "bind power_off power_on"),
        ("replace_powered", CONTROLLER, "bind remove rescan"),
        ("power_off", {}, "bind power_off"),
        ("power_off", {"has_pciehp": True}, "power_off"),
        ("power_on", {"has_pciehp": True, "has_devices": False}, "power_off power_on"),
        ("power_on", {"has_pciehp": True, "has_devices": False, "is_powered": False, **CONTROLLER}, "power_on"),
        ("power_on", {"has_pciehp": True, "has_devices": False, **CONTROLLER}, "power_off power_on"),
    ],
    ids=lambda value: value if isinstance(value, str) else ",".join(f"{name}={on:d}" for name, on in value.items()),
)
def test_steps(action, state, steps) -> None:
    assert " ".join(plan_hand_over(UNBOUND._replace(**state), HandOverAction(action))) == steps


@pytest.mark.parametrize("action", HandOverAction)
def test_every_plan_leaves_the_slot_with_pciehp_and_binds_before_it_uses_the_power_file(action) -> None:
    for state in ALL_STATES:
        steps = plan_hand_over(state, action)
        assert steps.count(HandOverStep.BIND) == (not state.has_pciehp), state
        if not state.has_pciehp:
            assert set(steps[: steps.index(HandOverStep.BIND)]) <= {"cut_power", "remove", "keep_off"}, state


@pytest.mark.parametrize("action", HandOverAction)
def test_pciehp_never_gets_a_slot_in_the_second_after_its_power_was_cut(action) -> None:
    plans = [plan_hand_over(state, action) for state in ALL_STATES]
    with_both = [steps for steps in plans if {HandOverStep.CUT_POWER, HandOverStep.BIND} <= {*steps}]
    assert {steps[-2:] for steps in with_both} == {(HandOverStep.KEEP_OFF, HandOverStep.BIND)}


@pytest.mark.parametrize("action", HandOverAction)
def test_no_plan_rescans_a_card_that_would_get_the_wrong_payload_size(action) -> None:
    assert not [s for s in ALL_STATES if not s.can_rescan and HandOverStep.RESCAN in plan_hand_over(s, action)]

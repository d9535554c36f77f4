from itertools import product

import pytest

from holdfast.services.coordinator.decisions.steps import (
    StepConditions,
    is_before,
    is_joinable,
    next_step,
    resume_step,
)
from holdfast.shared.protocol.records import Step
from holdfast.shared.protocol.requests import Vote


def step_after(step: Step, *, reset: bool, vote: Vote = Vote.NONE) -> Step:
    return next_step(
        StepConditions(step=step, needs_reset=reset or vote is Vote.NEED_RESET, can_recover=vote is Vote.CAN_RECOVER)
    )


def steps_taken(*, reset: bool, votes: dict[Step, Vote] | None = None) -> list[Step]:
    votes_by_step = votes or {}
    steps = [Step.OPENED]
    while steps[-1] is not Step.CLOSED:
        reset = reset or steps[-1] is Step.RESET
        steps.append(step_after(steps[-1], reset=reset, vote=votes_by_step.get(steps[-1], Vote.NONE)))
    return steps


def test_fatal_error_is_reset_whatever_drivers_vote() -> None:
    for vote in Vote:
        assert steps_taken(reset=True, votes={Step.ERROR_DETECTED: vote}) == [
            Step.OPENED,
            Step.ERROR_DETECTED,
            Step.RESET,
            Step.RELEASE,
            Step.SLOT_RESET,
            Step.RESUME,
            Step.CLOSE,
            Step.CLOSED,
        ]


def test_every_reset_is_followed_by_slot_reset() -> None:
    for first, second, reset in product(Vote, Vote, (False, True)):
        steps = steps_taken(reset=reset, votes={Step.ERROR_DETECTED: first, Step.MMIO_ENABLED: second})
        assert (Step.RESET in steps) == (Step.SLOT_RESET in steps)
        if Step.SLOT_RESET in steps:
            assert steps.index(Step.RELEASE) < steps.index(Step.SLOT_RESET) < steps.index(Step.RESUME)


def test_can_recover_vote_leads_to_mmio_enabled() -> None:
    assert Step.MMIO_ENABLED in steps_taken(reset=False, votes={Step.ERROR_DETECTED: Vote.CAN_RECOVER})
    assert Step.MMIO_ENABLED not in steps_taken(reset=False, votes={Step.ERROR_DETECTED: Vote.RECOVERED})


def test_need_reset_from_mmio_enabled_leads_to_reset() -> None:
    votes = {Step.ERROR_DETECTED: Vote.CAN_RECOVER, Step.MMIO_ENABLED: Vote.NEED_RESET}
    assert Step.RESET in steps_taken(reset=False, votes=votes)


def test_joining_is_possible_until_verification() -> None:
    assert [step for step in Step if is_joinable(step)] == list(Step)[: list(Step).index(Step.VERIFY)]


def test_joined_fatal_cause_leads_to_reset_from_every_joinable_step() -> None:
    for step in (Step.ERROR_DETECTED, Step.MMIO_ENABLED, Step.ERRORS):
        assert step_after(step, reset=True) is Step.RESET


@pytest.mark.parametrize("reset", [True, False])
def test_successor_verifies_before_resuming_drivers(reset: bool) -> None:
    for step in (Step.VERIFY, Step.SLOT_RESET, Step.RESUME):
        assert resume_step(step, reset=reset) is (Step.RELEASE if reset else Step.ERRORS)
    assert resume_step(Step.ERROR_DETECTED, reset=reset) is Step.ERROR_DETECTED
    assert resume_step(Step.RESET, reset=reset) is Step.RESET
    assert resume_step(Step.CLOSE, reset=reset) is Step.CLOSE


def test_closed_is_the_end() -> None:
    with pytest.raises(AssertionError, match="CLOSED"):
        step_after(Step.CLOSED, reset=False)
    assert not any(is_before(Step.CLOSED, step) for step in Step)

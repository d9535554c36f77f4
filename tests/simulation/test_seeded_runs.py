"""Seeded simulation runs keep every invariant, and so do the former failures that are stored in `failed`."""

from pathlib import Path
from typing import Final

import msgspec
import pytest

from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.laboratory.simulation.generator.campaign import minimize_failure, run_seeds
from holdfast.services.laboratory.simulation.generator.execute import run_plan
from holdfast.services.laboratory.simulation.generator.plan import PlanError, decode_plan, encode_plan, generate_plan
from holdfast.services.laboratory.simulation.generator.simulation_run import RunOutcome
from holdfast.shared.protocol.fabric import Mode

BATCH_SIZE: Final = 12
BATCHES: Final = [
    (mode, first)
    for mode, seeds in ((Mode.OWN, 300), (Mode.GUARD, 120), (Mode.PROTECT, 120))
    for first in range(0, seeds, BATCH_SIZE)
]
REGRESSION_PLANS: Final = tuple(sorted((Path(__file__).parent / "failed").glob("*.json")))


def failure_message(outcome: RunOutcome) -> str:
    return f"holdfast explore --mode {outcome.plan.mode} --first-seed {outcome.plan.seed} -n 1\n" + "\n".join(
        map(str, outcome.violations)
    )


@pytest.mark.smoke
def test_every_invariant_holds_in_a_sample_of_each_mode() -> None:
    for mode in (Mode.OWN, Mode.GUARD, Mode.PROTECT):
        for outcome in run_seeds(range(3), jobs=1, mode=mode):
            assert not outcome.violations, failure_message(outcome)


@pytest.mark.system
@pytest.mark.parametrize(("mode", "first"), BATCHES)
def test_every_invariant_holds_under_random_faults(mode: Mode, first: int) -> None:
    resets = 0
    for outcome in run_seeds(range(first, first + BATCH_SIZE), jobs=1, mode=mode):
        assert not outcome.violations, failure_message(outcome)
        resets += outcome.reset_count
    assert resets > 0


@pytest.mark.parametrize("file", REGRESSION_PLANS, ids=lambda file: file.stem)
def test_regression_plan_passes(file: Path) -> None:
    outcome = run_plan(decode_plan(file.read_bytes()))
    assert not outcome.violations, failure_message(outcome)


@pytest.mark.parametrize(
    "file", [item for item in REGRESSION_PLANS if item.stem.startswith("owed")], ids=lambda file: file.stem
)
def test_p3_driver_waits_forever_if_pending_callbacks_are_not_kept(monkeypatch: pytest.MonkeyPatch, file: Path) -> None:
    monkeypatch.setattr(FabricState, "with_pending_callbacks", lambda book, *_: book)
    outcome = run_plan(decode_plan(file.read_bytes()))
    assert any("P3" in violation.text for violation in outcome.violations)


@pytest.mark.parametrize("mode", [Mode.OWN, Mode.GUARD, Mode.PROTECT])
def test_plan_round_trips_through_its_file(mode: Mode) -> None:
    for seed in range(50):
        plan = generate_plan(seed, mode=mode)
        assert decode_plan(encode_plan(plan).encode()) == plan


@pytest.mark.parametrize("text", [b"", b"[]", b'{"version": 99}', b'{"version": 1, "seed": "x"}'])
def test_a_bad_file_is_refused(text: bytes) -> None:
    with pytest.raises(PlanError):
        decode_plan(text)


def test_p1_missing_mask_is_detected_and_the_plan_is_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """This shows that the checkers can fail."""

    async def none(*_: object) -> tuple[()]:
        return ()

    monkeypatch.setattr("holdfast.services.fabric.leases.opening.mask_slots", none)
    monkeypatch.setattr("holdfast.services.fabric.leases.access._mask_before_reset", none)
    outcomes = (run_plan(generate_plan(seed, faults=False)) for seed in range(100))
    outcome = next(item for item in outcomes if any(found.text.startswith("P1") for found in item.violations))
    smallest = minimize_failure(outcome)
    assert smallest.violations
    assert len(smallest.plan.actions) <= len(outcome.plan.actions)
    assert run_plan(msgspec.structs.replace(smallest.plan)).digest == smallest.digest

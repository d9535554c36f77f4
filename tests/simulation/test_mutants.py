"""Removing a guard violates an invariant. `make mutants` tests all mutants, and this file the quickest to kill."""

import pytest

from tests.simulation.hunt import hunt, read_rows
from tests.simulation.registry import MUTANTS, SURVIVORS

QUICK_KILLS = (
    "no_grace_period",
    "no_mask_before_reset",
    "masks_before_it_saves",
    "restores_the_whole_register",
    "drivers_do_not_resume",
    "no_subtree_lock",
    "pciehp_stays_bound_during_a_hold",
)


@pytest.mark.system  # each mutant runs in processes of its own
@pytest.mark.parametrize("name", QUICK_KILLS)
def test_missing_guard_violates_an_invariant(name: str) -> None:
    assert hunt(name, runs=20) is not None


def test_survivors_are_mutants() -> None:
    assert SURVIVORS.keys() <= MUTANTS.keys()


def test_the_table_lists_every_mutant_and_explains_every_survivor():
    rows = read_rows()
    assert rows.keys() == MUTANTS.keys(), "run `python -m tests.simulation.hunt NAME` for each new mutant"
    assert not [name for name, row in rows.items() if "not explained" in row]

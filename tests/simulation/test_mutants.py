"""Removing a guard violates an invariant, in the run that mutants.md records. `make mutants` finds those runs."""

import pytest

from tests.simulation.hunt import hunt, read_killing_seeds, read_rows
from tests.simulation.registry import MUTANTS, SURVIVORS

KILLING_SEEDS = read_killing_seeds()


@pytest.mark.system  # each mutant runs in a process of its own
@pytest.mark.parametrize("name", KILLING_SEEDS)
def test_missing_guard_violates_an_invariant(name: str) -> None:
    advice = f"if the run has only changed, `python -m tests.simulation.hunt {name}` records another"
    assert hunt(name, [KILLING_SEEDS[name]]) is not None, advice


def test_survivors_are_mutants() -> None:
    assert SURVIVORS.keys() <= MUTANTS.keys()


def test_the_table_lists_every_mutant_and_explains_every_survivor():
    rows = read_rows()
    assert rows.keys() == MUTANTS.keys(), "run `python -m tests.simulation.hunt NAME` for each new mutant"
    assert not [name for name, row in rows.items() if "not explained" in row]

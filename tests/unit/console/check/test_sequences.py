"""`holdfast check` without the services is right after each step of a random sequence.

`SEQUENCES=5000 SEED=1000` selects other sequences.
"""

import os
import random

import pytest

from tests.unit.console.check.modelled_host import ModelledHost

BATCH_SIZE = 10
COUNT, FIRST_SEED = int(os.environ.get("SEQUENCES", "60")), int(os.environ.get("SEED", "0"))


@pytest.mark.sampled
@pytest.mark.parametrize("first", range(FIRST_SEED, FIRST_SEED + COUNT, BATCH_SIZE))
def test_each_card_is_failed_from_its_failure_until_it_works_or_is_acknowledged(host, monkeypatch, first):
    model, violations = ModelledHost(host, monkeypatch), {}
    for seed in range(first, first + BATCH_SIZE):
        if violation := model.run(random.Random(seed)):  # noqa: S311 - to repeat a run
            violations[seed] = violation
    assert not violations, "\n".join(f"seed {seed}: {text}" for seed, text in violations.items())


def test_the_serial_number_of_its_predecessor_does_not_end_the_failure_of_a_drive(host, monkeypatch):
    assert ModelledHost(host, monkeypatch).run(random.Random(92749)) is None  # noqa: S311 - to repeat a run

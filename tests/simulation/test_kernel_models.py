"""The kernel models reproduce the figures of the mailing list thread, and Holdfast has none of their faults."""

from functools import cache, reduce
from operator import add
from typing import Final

import pytest

from holdfast.services.laboratory.simulation.kernel_models.comparison import HOLDFAST_POLICY_NAME, score_all_policies
from holdfast.services.laboratory.simulation.kernel_models.scoring import PolicyScore

pytestmark = pytest.mark.system  # it makes thirty runs of each policy

RUNS: Final = 30
PATCH: Final = "2018 patch (v5): mask during reset"
QUEUE: Final = "one work queue for all port services"


@cache
def totals() -> dict[str, PolicyScore]:
    runs = [score_all_policies(seed) for seed in range(RUNS)]
    return {policy: reduce(add, (run[policy] for run in runs)) for policy in runs[0]}


def test_one_work_queue_locks_recovery_out_for_two_seconds() -> None:
    """The thread's 2100 ms: one second for the link, 100 ms, and one second for the vendor ID."""
    assert max(totals()[QUEUE].blocked_times_s) > 2.0
    assert max(totals()[HOLDFAST_POLICY_NAME].blocked_times_s) < 0.1


def test_devices_are_lost_under_the_mask_patch_when_link_down_is_seen_first() -> None:
    assert totals()[PATCH].lost_devices > 0
    assert totals()[HOLDFAST_POLICY_NAME].lost_devices == 0


def test_only_one_owner_per_subtree_prevents_overlapping_resets() -> None:
    assert totals()[PATCH].overlapping_resets > 0
    assert totals()[HOLDFAST_POLICY_NAME].overlapping_resets == totals()[HOLDFAST_POLICY_NAME].masks_left == 0

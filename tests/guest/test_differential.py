"""A few fixed seeds of the differential test, and its rule. `make differ-guest` runs many seeds."""

from contextlib import closing

import msgspec
import pytest

from .differential.campaign import Campaign
from .differential.rule import Ending, SlotState, find_differences, is_doubtful
from .differential.sequences import Sequence, generate
from .packages import UnavailableError

pytestmark = pytest.mark.timeout(1500)
# A quick reseat and a pull in slots with a power controller, and two link drops.
SEEDS = (18, 69, 46, 57)
RUNNING = SlotState(
    is_seated=True, is_powered=True, indicators="on", has_pciehp=True, inode=1, is_set_up=True, node="a"
)
EMPTY = SlotState(is_seated=False, is_powered=False, indicators="off", has_pciehp=True)


def changed(state, **fields):
    return msgspec.structs.replace(state, **fields)


@pytest.mark.parametrize(
    ("alone", "protected", "difference"),
    [
        (Ending(RUNNING, works=True), Ending(RUNNING), "does not work"),
        (Ending(RUNNING, works=True, is_kept=True), Ending(RUNNING, works=True), "removed and added"),
        (Ending(RUNNING, works=True), Ending(changed(RUNNING, node="b"), works=True), "its node"),
        (Ending(RUNNING, stall_s=0.1), Ending(RUNNING, stall_s=2.2), "stalled"),
        (Ending(EMPTY), Ending(changed(EMPTY, indicators="on")), "indicators"),
        (Ending(EMPTY), Ending(changed(EMPTY, inode=1)), "still in the kernel"),
        (Ending(None), Ending(RUNNING, lost_writes=1), "were lost"),
        (Ending(EMPTY), Ending(None), "crashed"),
    ],
)
def test_the_rule_names_each_difference(alone, protected, difference):
    assert difference in " ".join(find_differences([alone], protected))
    assert protected.lost_writes or not find_differences([alone, protected], protected)


@pytest.mark.parametrize(
    ("alone", "protected"),
    [
        (Ending(RUNNING), Ending(RUNNING, works=True, is_kept=True)),
        (Ending(RUNNING, works=True), Ending(RUNNING, works=True)),
        (Ending(EMPTY, is_kept=True, stall_s=3.0), Ending(EMPTY, stall_s=3.0)),
    ],
    ids=["broken", "removed", "stalled"],
)
def test_a_bad_reference_counts_only_if_the_other_slots_were_idle(alone, protected):
    assert not is_doubtful(alone, protected, could_be_kept=True)
    assert is_doubtful(changed(alone, is_shared=True), protected, could_be_kept=True)


def test_an_empty_slot_may_lack_an_attention_light_but_not_gain_one():
    lit, dark = (Ending(changed(EMPTY, indicators=f"power off, attention {light}")) for light in ("on", "off"))
    assert not find_differences([lit], dark)
    assert find_differences([dark], lit)


def test_a_card_may_wait_for_a_press_only_if_the_runs_had_different_presses():
    alone, off = Ending(RUNNING, works=True, presses=1), changed(EMPTY, is_seated=True)
    assert find_differences([alone], Ending(off, presses=1))
    assert not find_differences([alone], Ending(off, presses=2))


def test_a_sequence_survives_its_file():
    for sequence in map(generate, range(50)):
        assert msgspec.json.decode(msgspec.json.encode(sequence), type=Sequence) == sequence


def test_protect_ends_where_linux_alone_does(kernel, tmp_path):
    log = []
    try:
        with closing(Campaign(kernel, tmp_path, 1, log.append)) as campaign:
            found = campaign.compare(list(map(generate, SEEDS)))
    except UnavailableError as missing:
        pytest.skip(str(missing))
    # A busy machine stalls the guest. The other differences do not depend on time.
    assert [why for reasons in found.values() for why in reasons if "stalled" not in why] == [], "\n".join(log)
    assert sum(" protect: " in line for line in log) >= len(SEEDS)

"""The rule and the generator of the differential test."""

import msgspec
import pytest

from tests.guest.differential.rule import Ending, SlotState, find_differences, is_doubtful
from tests.guest.differential.sequences import Kind, Sequence, generate
from tests.guest.server.layout import SLOTS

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
        (Ending(RUNNING, works=True, keeps_user=True), Ending(RUNNING, works=True), "taken from its user"),
        (Ending(None), Ending(RUNNING, works=True, hung_holds=1), "did not end"),
    ],
)
def test_the_rule_names_each_difference(alone, protected, difference):
    assert difference in " ".join(find_differences([alone], protected))
    assert protected.lost_writes or protected.hung_holds or not find_differences([alone, protected], protected)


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


def test_a_bad_reference_hides_nothing_if_the_slot_ends_as_it_began():
    broken, new = Ending(RUNNING, is_shared=True), Ending(RUNNING, works=True, is_as_before=True)
    assert not is_doubtful(broken, changed(new, is_kept=True), could_be_kept=True)
    assert not is_doubtful(broken, new, could_be_kept=False)
    assert is_doubtful(changed(broken, is_kept=True), new, could_be_kept=True)


def test_a_write_may_wait_for_the_link_only_if_that_saves_the_drive():
    removed, kept = Ending(RUNNING, works=True), Ending(RUNNING, works=True, is_kept=True)
    assert not find_differences([removed], changed(kept, stall_s=4.0), link_down_s=2.5)
    assert find_differences([removed], changed(kept, stall_s=5.0), link_down_s=2.5)
    assert find_differences([removed], changed(removed, stall_s=4.0), link_down_s=2.5)
    assert find_differences([kept], changed(kept, stall_s=4.0), link_down_s=2.5)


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


def test_the_generator_draws_every_kind_and_every_slot_with_its_own_kind_of_error():
    sequences = list(map(generate, range(400)))
    assert {event.kind for sequence in sequences for event in sequence.events} == set(Kind)
    errors = {(item.slot, event.kind) for item in sequences for event in item.events if event.kind in {"edr", "ghes"}}
    assert errors == {(slot, slot.error) for slot in SLOTS}

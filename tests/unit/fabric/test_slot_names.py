"""The first name of each slot is recorded, over a generated /sys in which pciehp names slots as Linux does."""

import itertools

import pytest

from holdfast.services.fabric.linux.interface_names import make_naming_rules
from holdfast.shared.linux import PciSysfs

from .named_slots import SLOTS, A, B, NamedSlots


@pytest.fixture
def slots(tree):
    return NamedSlots(tree)


@pytest.mark.parametrize("order", list(itertools.permutations(SLOTS)))
@pytest.mark.parametrize("bound", [1, 2, 3])
def test_slots_get_their_names_back_after_binds_in_any_order_and_a_restart(slots, order, bound):
    slots.add(*SLOTS)
    first = dict(slots.names)
    slots.unbind(*order)
    slots.restart()
    for port in order[:bound]:
        slots.bind(port)
    slots.rename()
    assert slots.names.items() <= first.items()
    assert slots.names.keys() >= {*order[:bound]}


def test_a_slot_whose_twin_keeps_pciehp_needs_no_renaming(slots):
    slots.add(A, B)
    for port in (A, B):
        slots.unbind(port)
        slots.bind(port)
        assert slots.plan() == []


@pytest.mark.parametrize("is_taken_first", [False, True])
def test_a_hot_added_slot_gets_the_name_that_linux_alone_would_give_it(slots, is_taken_first):
    slots.add(A)
    slots.unbind(A)
    slots.add(B)
    assert slots.names == {B: "5"}
    if is_taken_first:
        slots.unbind(B)
        slots.bind(B)
    slots.rename()
    assert slots.names == {A: "5", B: "5-1"}


def test_a_slot_that_acpi_also_names_gets_its_name_back(slots):
    slots.add(A, B)
    slots.unbind(B, has_acpi_slot=True)
    slots.bind(B)
    assert slots.names[B] == "5-2"
    slots.rename(has_acpi_slot=True)
    assert slots.names == {A: "5", B: "5-1"}


def test_a_slot_keeps_the_name_of_a_twin_that_has_been_removed(slots, tree):
    slots.add(A, B)
    slots.unbind(A, B)
    tree.remove(A)
    slots.bind(B)
    assert (slots.plan(), slots.records.read_contested_names()) == ([], {})


def test_number_0_is_not_tracked(tree):
    slots = NamedSlots(tree, number=0)
    slots.add(A, B)
    slots.unbind(A, B)
    slots.bind(B)
    assert slots.plan() == []


@pytest.mark.parametrize("content", ["{", '{"names": {"nowhere": "5"}}', '{"names": 5, "format": 2}'])
def test_a_file_that_cannot_be_read_is_replaced(slots, tree, content):
    tree.file("slot-names.json", content)
    slots.restart()
    slots.add(A, B)
    slots.unbind(A, B)
    slots.restart()
    assert {port: name.first for port, name in slots.records.read_contested_names().items()} == {A: "5", B: "5-1"}


def test_an_interface_is_named_after_the_first_name_of_its_slot(slots, tree):
    slots.add(B, A)  # each has the other's name
    (rule_of_a,), (rule_of_b,) = (make_naming_rules(PciSysfs(tree.root), *slot) for slot in ((A, "5"), (B, "5-1")))
    assert "sed s/p1s0/s5/" in rule_of_a
    assert rule_of_b.endswith('ENV{ID_NET_NAME_SLOT}=="??s5|??s5[!0-9]*", ENV{ID_NET_NAME_SLOT}=""\n')

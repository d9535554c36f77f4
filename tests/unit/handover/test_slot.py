"""The state of a slot and the payload size of its card, as read from sysfs."""

import pytest

from holdfast.shared.config_space.layout import DPC
from holdfast.shared.handover.card import read_card
from holdfast.shared.handover.plan import SlotFacts
from holdfast.shared.handover.reading import Symptom
from holdfast.shared.handover.slot import ConfigSpace, SysfsSlot, is_locked_down
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from tests.unit.fabric.fake_hardware import (
    DPC_STATUS,
    DSN,
    LINK_CONTROL,
    LINK_STATUS,
    PRESENT,
    ROOT,
    SLOT_CONTROL,
    SLOT_STATUS,
    UP,
)

from .registers import (
    DEVICE_CAPABILITIES,
    DEVICE_CONTROL,
    PAYLOAD_512,
    READ_REQUEST_512,
    add_power_controller,
    assign_bar,
    lock_down,
    tune_payload_size,
)

PRESENCE_PINS, POWER_OFF = 0x4000, 0x400  # Slot Control
ALL_ONES = 0xFFFF_FFFF
LINK_HELD_DOWN = pytest.mark.parametrize(
    ("offset", "bit"),
    [
        (reg.BRIDGE_CONTROL.offset, reg.BridgeControl.SECONDARY_BUS_RESET),
        (LINK_CONTROL, reg.LinkControl.LINK_DISABLE),
        (DPC_STATUS, reg.DpcStatus.TRIGGER),
    ],
    ids=["bus reset", "link disable", "containment"],
)


def is_found_stale(slot, identities=()):
    return read_card(slot, dict(identities)).symptom in {Symptom.OTHER_CARD, Symptom.UNCONFIGURED, Symptom.SILENT}


def test_a_working_card(slot) -> None:
    assert slot.read_facts() == SlotFacts(has_pciehp=False, has_devices=True, has_card=True, is_link_active=True)


def test_the_power_bit_counts_only_with_a_power_controller(tree, slot) -> None:
    tree.set_register(ROOT, SLOT_CONTROL, POWER_OFF)
    assert slot.read_facts().is_powered
    add_power_controller(tree)
    assert not slot.read_facts().is_powered


@pytest.mark.parametrize("cleared", [SLOT_STATUS, LINK_STATUS])
def test_presence_or_a_link_is_enough_for_a_card(tree, slot, cleared) -> None:
    tree.set_register(ROOT, cleared, 0)
    assert not slot.is_empty()
    tree.pull_card(ROOT)
    assert slot.is_empty()


@LINK_HELD_DOWN
def test_a_slot_whose_link_is_held_down_is_empty_only_by_its_presence_pins(tree, slot, offset, bit) -> None:
    tree.pull_card(ROOT)
    tree.set_register(ROOT, offset, bit)
    assert not slot.is_empty()
    tree.set_register(ROOT, SLOT_CONTROL, PRESENCE_PINS)
    assert slot.is_empty()


@LINK_HELD_DOWN
def test_a_silent_card_is_stale_unless_its_link_is_held_down(tree, slot, offset, bit) -> None:
    tree.set_register(UP, 0, ALL_ONES, 4)
    assert is_found_stale(slot)
    tree.set_register(ROOT, offset, bit)
    assert not is_found_stale(slot)


def test_a_port_that_has_stopped_responding_has_no_state_and_is_not_empty(tree, slot) -> None:
    assert slot.config.express
    (tree.directory(ROOT) / "config").write_bytes(b"\xff" * 4096)
    assert (slot.read_facts(), slot.is_empty(), slot.is_undisturbed()) == (None, False, True)
    tree.remove(ROOT)
    assert (slot.read_facts(), slot.service, slot.bus) == (None, None, None)


@pytest.mark.parametrize(
    ("offset", "value", "is_stale"),
    [(DSN + 4, 0x22, False), (DSN + 4, 0x99, True), (0, 0x5678_1234, True), (DSN + 4, ALL_ONES, False)],
    ids=["same card", "other serial number", "other model", "no answer"],
)
def test_p4_a_swapped_card_is_stale(tree, slot, offset, value, is_stale) -> None:
    identities = {str(UP): tree.read_topology().get(UP).identity_dwords}
    tree.set_register(UP, offset, value, 4)
    assert is_found_stale(slot, identities) is is_stale


@pytest.mark.parametrize("register", [reg.REVISION_AND_CLASS, reg.SUBSYSTEM], ids=lambda register: register.name)
def test_another_revision_or_subsystem_shows_a_swap_only_after_a_suspend(tree, slot, register) -> None:
    identities = {str(UP): tree.read_topology().get(UP).identity_dwords}
    tree.set_register(UP, register.offset, identities[str(UP)][register.offset] ^ 0x80, 4)
    tree.set_register(ROOT, SLOT_STATUS, PRESENT | reg.SlotStatus.LINK_STATE_CHANGED)
    assert not is_found_stale(slot, identities)
    assert is_found_stale(SysfsSlot(tree.root, str(ROOT), has_resumed=True), identities)


@pytest.mark.parametrize(("control", "is_stale"), [(0, False), (PRESENCE_PINS, True)])
def test_p4_a_presence_change_proves_a_reseat_only_with_presence_pins(tree, slot, control, is_stale) -> None:
    tree.set_register(ROOT, SLOT_CONTROL, control)
    tree.set_register(ROOT, SLOT_STATUS, PRESENT | reg.SlotStatus.PRESENCE_CHANGED)
    assert is_found_stale(slot) is is_stale


@pytest.mark.parametrize(
    ("bar", "is_stale"),
    [(0x4, True), (0x0090_0004, True), (0xFE00_0004, False), (0x8_0000_0004, False)],
    ids=["zero", "default address", "the kernel's address", "translated address"],
)
def test_a_card_that_has_lost_its_bars_is_stale_unless_a_vm_restores_them(tree, slot, bar, is_stale) -> None:
    tree.set_register(ROOT, 0x28, 0x8_0000_0008, 8)  # the prefetchable window starts at 32 GiB
    assign_bar(tree, bar)
    assert is_found_stale(slot) is is_stale
    (tree.directory(UP) / "driver").unlink()
    tree.bind(tree.directory(UP), "vfio-pci")
    assert not is_found_stale(slot)


def test_functions_are_listed_last_one_first_and_without_virtual_ones(tree, slot) -> None:
    second, virtual = Address.parse("01:00.1"), Address.parse("01:10.0")
    tree.add(second, bytes(256), above=ROOT)
    (tree.add(virtual, bytes(256), above=ROOT) / "physfn").symlink_to(tree.directory(UP))
    assert [function.name for function in slot.list_functions()] == [str(second), str(UP)]


def test_a_capability_list_that_loops_ends_the_search(tree) -> None:
    tree.set_register(UP, 0x40, 0x4005)
    tree.set_register(UP, 0x100, 0x100 << 20 | 1, 4)
    config = ConfigSpace(tree.directory(UP))
    assert (config.express, config.find_capability(DPC)) == (0, 0)


@pytest.mark.parametrize(
    ("parameter", "control"),
    [("", 0), ("pci=pcie_bus_safe", PAYLOAD_512), ("pci=realloc,pcie_bus_perf", PAYLOAD_512 | READ_REQUEST_512)],
)
def test_the_card_gets_the_payload_size_that_pciehp_would_set(tree, slot, parameter, control) -> None:
    tune_payload_size(tree, parameter)
    relaxed_ordering = 0x10
    tree.set_register(UP, DEVICE_CONTROL, relaxed_ordering)
    slot.match_payload_size()
    assert ConfigSpace(tree.directory(UP)).read(DEVICE_CONTROL) == control | relaxed_ordering


@pytest.mark.parametrize(
    "change",
    [
        lock_down,
        lambda tree: tree.remove(UP),
        lambda tree: tree.set_register(UP, DEVICE_CAPABILITIES, 1),
        lambda tree: tree.set_register(UP, reg.HEADER_TYPE.offset, 1, 1),
    ],
    ids=["lockdown", "no devices", "smaller maximum", "bridge"],
)
def test_a_card_whose_payload_size_cannot_be_matched_is_not_rescanned(tree, slot, change) -> None:
    add_power_controller(tree)
    tune_payload_size(tree)
    assert slot.read_facts().can_rescan
    change(tree)
    assert not slot.read_facts().can_rescan
    tree.file("proc/cmdline", "ro\n")
    assert slot.read_facts().can_rescan


def test_lockdown_is_assumed_only_if_the_kernel_reports_it(tree) -> None:
    assert not is_locked_down(tree.root)
    tree.file("sys/kernel/security/lockdown", "[none] integrity confidentiality\n")
    assert not is_locked_down(tree.root)
    lock_down(tree)
    assert is_locked_down(tree.root)


@pytest.mark.parametrize(
    ("readings", "is_late"),
    [("empty link", True), ("empty link empty", True), ("empty link card empty", False), ("card link empty", False)],
)
def test_presence_is_late_from_a_link_that_comes_up_without_it_until_it_is_set(tree, slot, readings, is_late) -> None:
    for name in readings.split():
        tree.set_register(ROOT, LINK_STATUS, 0 if name == "empty" else reg.LinkStatus.LINK_ACTIVE)
        tree.set_register(ROOT, SLOT_STATUS, PRESENT if name == "card" else 0)
        slot.is_undisturbed()
    assert slot.is_presence_late is is_late

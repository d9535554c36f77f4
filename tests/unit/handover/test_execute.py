"""The writes of a hand-over, and the process that performs them."""

import os
import subprocess
from pathlib import Path

import pytest

from holdfast.shared.handover import execute
from holdfast.shared.handover.execute import POWER_FILE, HandOverError, enumerate_again, hand_over, write_in_order
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.slot import ConfigSpace
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from tests.unit.fabric.fake_hardware import HOTPLUG, ROOT, SLOT_CAPABILITIES, UP
from tests.unit.fabric.linux_tree import PCIEHP, PCIEHP_BIND, POWER

from .registers import DEVICE_CONTROL, PAYLOAD_512, add_power_controller, assign_bar, lock_down, tune_payload_size

SERVICE = f"{ROOT}:{PCIEHP}"
BIND, UNBIND_DRIVER = f"bind={SERVICE}", f"unbind={UP}"


@pytest.fixture
def list_writes(tree, monkeypatch):
    """Have the fake kernel act on the writes. Return a function that lists them."""
    tree.patch_kernel_calls(monkeypatch)
    return lambda: [f"{Path(file).name}={text}" for file, text in tree.written]


def after_bind(tree, monkeypatch, change) -> None:
    """Call `change` as soon as pciehp has been bound."""

    def write(slot, writes) -> None:
        tree.write_hand_over(slot, writes)
        if writes[-1][0].name == "bind":
            change()

    monkeypatch.setattr(execute, "write_in_order", write)


def test_a_working_card_is_kept(slot, list_writes) -> None:
    hand_over(slot, HandOverAction.KEEP, {})
    assert list_writes() == [BIND]


def test_drivers_are_unbound_before_pciehp_replaces_a_card(tree, slot, list_writes) -> None:
    tree.enumerates = True
    hand_over(slot, HandOverAction.REPLACE, {})
    assert list_writes() == [BIND, UNBIND_DRIVER, "power=0", "power=1"]


@pytest.mark.parametrize(("bar", "is_restarted"), [(0, True), (0xFE00_0004, False)], ids=["reset", "configured"])
@pytest.mark.usefixtures("list_writes")
def test_nvme_gives_up_the_commands_that_a_reset_drive_has_lost(tree, slot, bar, is_restarted) -> None:
    """A configured drive may be another one, on which a restart would repeat the commands."""
    tree.enumerates = True
    restart = tree.file(f"sys/bus/pci/devices/{UP}/nvme/nvme0/reset_controller")
    assign_bar(tree, bar)
    with restart.open() as file:
        hand_over(slot, HandOverAction.REPLACE, {})
        assert file.read() == "1" * is_restarted


@pytest.mark.usefixtures("list_writes")
def test_the_power_and_the_indicator_of_a_pulled_card_are_switched_off(tree, slot) -> None:
    features = reg.SlotCapabilities.POWER_CONTROLLER | reg.SlotCapabilities.POWER_INDICATOR
    tree.set_register(ROOT, SLOT_CAPABILITIES, HOTPLUG | features, 4)
    tree.pull_card(ROOT)
    assert slot.read_facts().is_indicator_lit
    hand_over(slot, HandOverAction.REPLACE, {})
    assert not slot.read_facts().is_indicator_lit
    assert not slot.read_facts().is_powered


def test_no_step_is_taken_while_a_bridge_above_is_being_removed(slot, list_writes) -> None:
    with pytest.raises(HandOverError, match="being removed"):
        hand_over(slot, HandOverAction.KEEP, {}, is_being_removed=lambda: True)
    assert list_writes() == []


def test_a_port_that_does_not_respond_is_not_handed_over(tree, slot, list_writes) -> None:
    tree.set_register(ROOT, 0, 0xFFFF_FFFF, 4)
    with pytest.raises(HandOverError, match="does not respond"):
        hand_over(slot, HandOverAction.KEEP, {})
    assert list_writes() == []


def test_p4_a_reset_whose_event_the_bind_has_cleared_is_noticed(tree, slot, list_writes, monkeypatch) -> None:
    tree.enumerates = True
    after_bind(tree, monkeypatch, lambda: assign_bar(tree, 0))
    hand_over(slot, HandOverAction.KEEP, {})
    assert list_writes() == [BIND, UNBIND_DRIVER, "power=0", "power=1"]


def test_a_card_that_is_pulled_during_the_bind_is_left_to_pciehp(tree, slot, list_writes, monkeypatch) -> None:
    after_bind(tree, monkeypatch, lambda: (tree.pull_card(ROOT), tree.set_register(UP, 0, 0xFFFF_FFFF, 4)))
    hand_over(slot, HandOverAction.KEEP, {})
    assert list_writes() == [BIND]


def test_a_card_that_pciehp_has_just_enumerated_is_not_compared_with_the_old_one(tree, slot, list_writes, monkeypatch):
    def swap() -> None:
        card = tree.directory(UP).resolve()
        card.rename(tree.root / "old")  # so that its inode is not used again
        tree.directory(UP).unlink()
        tree.add(UP, bytes(4096), above=ROOT)

    after_bind(tree, monkeypatch, swap)
    hand_over(slot, HandOverAction.KEEP, {str(UP): tree.read_topology().get(UP).identity_dwords})
    assert list_writes() == [BIND]


def test_p3_a_silent_card_is_kept_in_a_slot_that_pciehp_never_lost(tree, slot, list_writes) -> None:
    """Its driver or a VM may be resetting it, and pciehp has seen every event."""
    tree.bind(slot.service, "pciehp")
    tree.set_register(UP, 0, 0xFFFF_FFFF, 4)
    hand_over(slot, HandOverAction.KEEP, {})
    assert list_writes() == []


def test_a_rescan_happens_with_the_port_awake_and_the_payload_size_set(tree, slot, list_writes, monkeypatch) -> None:
    tree.enumerates = True
    add_power_controller(tree)
    tune_payload_size(tree)
    tree.file(f"sys/bus/pci/devices/{ROOT}/power/control", "auto\n")
    controls = []

    def write(slot, writes) -> None:
        controls.append(ConfigSpace(tree.directory(UP)).read(DEVICE_CONTROL))
        tree.write_hand_over(slot, writes)

    monkeypatch.setattr(execute, "write_in_order", write)
    hand_over(slot, HandOverAction.REPLACE_POWERED, {})
    assert controls == [PAYLOAD_512]
    assert list_writes() == [BIND, "control=on", UNBIND_DRIVER, "remove=1", "rescan=1", "control=auto"]


def test_pciehp_enumerates_a_whole_card_again(tree, slot, list_writes, monkeypatch) -> None:
    after_bind(tree, monkeypatch, lambda: tree.add(UP, bytes(4096), above=ROOT))
    enumerate_again(slot, {function: function for function in slot.list_functions()})
    assert list_writes() == [UNBIND_DRIVER, "remove=1", BIND, "rescan=1"]


def test_part_of_a_card_is_enumerated_again_without_pciehp(tree, slot, list_writes) -> None:
    tree.add(Address.parse("01:00.1"), bytes(4096), above=ROOT)
    enumerate_again(slot, {slot.directory / str(UP): slot.directory / str(UP)})
    assert list_writes() == [UNBIND_DRIVER, "remove=1", "rescan=1"]


def test_a_card_is_not_removed_if_a_rescan_would_get_its_payload_size_wrong(tree, slot, list_writes) -> None:
    add_power_controller(tree)
    tune_payload_size(tree)
    lock_down(tree)
    with pytest.raises(HandOverError, match="payload size"):
        enumerate_again(slot, {function: function for function in slot.list_functions()})
    assert list_writes() == []


# --- The writer process ---


@pytest.mark.parametrize("has_power_controller", [False, True])
def test_the_removal_of_a_pulled_card_starts_no_process(tree, slot, monkeypatch, has_power_controller) -> None:
    """The program may be on the disk that was pulled."""
    monkeypatch.delattr(subprocess, "Popen")
    if has_power_controller:
        add_power_controller(tree)
    tree.pull_card(ROOT)
    hand_over(slot, HandOverAction.REPLACE, {})
    assert (tree.root / PCIEHP_BIND).read_text().strip() == SERVICE


def test_only_the_power_file_of_the_slot_is_written_and_missing_files_are_skipped(tree, slot) -> None:
    tree.file("sys/bus/pci/slots/2/address", "0000:02:00\n")
    other, gone = tree.file("sys/bus/pci/slots/2/power"), slot.directory / "gone"
    write_in_order(slot, [(tree.root / PCIEHP_BIND, SERVICE), (gone, "1"), (POWER_FILE, "0")])
    written = [file.read_text() for file in (tree.root / PCIEHP_BIND, tree.root / POWER, other)]
    assert (written, gone.exists()) == ([f"{SERVICE}\n", "0\n", ""], False)


def test_only_the_process_that_has_bound_pciehp_continues(tree, slot) -> None:
    bind = tree.root / PCIEHP_BIND
    bind.unlink()
    bind.mkdir()  # a write fails, as it does if pciehp is already bound
    with pytest.raises(HandOverError, match="cannot bind"):
        write_in_order(slot, [(bind, SERVICE), (POWER_FILE, "0")])
    assert (tree.root / POWER).read_text() == ""


def test_p2_the_writes_are_completed_after_the_caller_is_killed(tree, slot, monkeypatch) -> None:
    first, second, last = pipes = [tree.root / name for name in ("first", "second", "last")]
    for pipe in pipes:
        os.mkfifo(pipe)  # a writer blocks until there is a reader

    def start_and_kill(command, **options) -> int:
        with subprocess.Popen(command, **options) as process:
            first.read_bytes()
            process.kill()
        return 0

    monkeypatch.setattr(subprocess, "call", start_and_kill)
    write_in_order(slot, [(first, "0"), (second, "1"), (last, "2")])
    assert (second.read_text(), last.read_text()) == ("1\n", "2\n")


@pytest.mark.parametrize(("interrupt", "is_awaited"), [(24, True), (25, False)], ids=["own port", "another port"])
def test_only_a_recovery_at_or_above_the_slot_delays_its_hand_over(tree, slot, interrupt, is_awaited) -> None:
    tree.file(f"sys/bus/pci/devices/{ROOT}/msi_irqs/24")
    tree.add_thread(2, "kthreadd")
    tree.add_thread(50, f"irq/{interrupt}-pcie-dpc", state="D")
    assert execute._is_kernel_recovering(slot, if_unknown=True) is is_awaited

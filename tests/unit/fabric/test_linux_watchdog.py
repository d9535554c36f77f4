"""The watchdog hands slots to pciehp without any service: after its deadline, or when a card has been pulled."""

import time

import pytest

from holdfast.services.fabric.hardware.interface import ServiceProgress, SlotName
from holdfast.services.fabric.linux.protect.watchdog_control import WatchdogController
from holdfast.shared.handover.slot import SysfsSlot
from holdfast.shared.pcie import registers as reg

from .fake_hardware import (
    ACTIVE,
    DOWN,
    DPC_STATUS,
    DSN,
    HOTPLUG,
    LINK_STATUS,
    OTHER,
    OTHER_CARD,
    ROOT,
    SLOT_CONTROL,
    SLOT_STATUS,
    UP,
    make_config_space,
)
from .linux_tree import PCIEHP, PCIEHP_BIND, POWER, LinuxTree, populate_slot
from .watchdog_rig import BIND, FAR_S, PRESENCE_PINS, SteppedWatchdog, add_disk, set_recovering


@pytest.fixture
def stepped(tree: LinuxTree, monkeypatch: pytest.MonkeyPatch) -> SteppedWatchdog:
    populate_slot(tree)
    add_disk(tree)
    stepped = SteppedWatchdog(tree, monkeypatch)
    stepped.arm((ROOT,), FAR_S, {})
    return stepped


def test_slots_return_after_the_deadline_but_not_during_a_recovery(tree, stepped) -> None:
    stepped.poll(20)
    stepped.arm((ROOT,), 0.0, {})
    for running in (True, False) * 5:  # a containment precedes its recovery, so a short pause is not enough
        set_recovering(tree, running=running)
        stepped.poll(2)
    assert tree.written == []
    stepped.poll(10)
    assert tree.written == [BIND]


def test_a_recovery_that_never_ends_delays_the_return_for_a_limited_time(tree, stepped) -> None:
    set_recovering(tree)
    stepped.arm((ROOT,), 0.0, {})
    stepped.poll(1000)
    assert tree.written == [BIND]


@pytest.mark.parametrize(
    ("is_recovering", "control", "polls"), [(False, 0, 4), (True, PRESENCE_PINS, 4), (True, 0, 22)]
)
def test_p8_a_pulled_card_is_handed_over_before_the_deadline(tree, stepped, is_recovering, control, polls) -> None:
    set_recovering(tree, running=is_recovering)
    tree.set_register(ROOT, SLOT_CONTROL, control)
    stepped.poll(1)
    tree.pull_card(ROOT)
    tree.set_register(ROOT, SLOT_STATUS, 0x108)  # presence and link have changed
    stepped.poll(polls - 2)
    assert tree.written == []
    stepped.poll(2)
    assert tree.written == [BIND]


def test_p3_pins_that_have_never_shown_the_card_prove_no_pull(tree, stepped) -> None:
    tree.set_register(ROOT, SLOT_CONTROL, PRESENCE_PINS)
    tree.set_register(ROOT, SLOT_STATUS, 0)
    stepped.poll(1)
    set_recovering(tree)
    tree.pull_card(ROOT)
    stepped.poll(15)
    assert tree.written == []


def test_p3_a_contained_card_is_not_taken_for_a_pulled_one(tree, stepped) -> None:
    tree.pull_card(ROOT)
    tree.set_register(ROOT, DPC_STATUS, reg.DpcStatus.TRIGGER)
    set_recovering(tree)
    stepped.poll(40)
    assert tree.written == []


@pytest.mark.parametrize("change", ["the link returns", "a lease takes the slot", "the fabric returns"])
def test_p3_the_reason_is_checked_again_after_a_reset_has_ended(tree, stepped, monkeypatch, change) -> None:
    def end_reset(_slot) -> None:
        ended.append(change)
        if change == "the link returns":
            tree.set_register(ROOT, LINK_STATUS, ACTIVE)
            tree.set_register(UP, 0, 0x1000_8086, 4)
        else:
            stepped.arm(() if change == "a lease takes the slot" else (ROOT,), FAR_S, {})

    ended = []
    monkeypatch.setattr(SysfsSlot, "wait_for_resets", end_reset)
    if change == "the fabric returns":
        stepped.arm((ROOT,), 0.0, {})
    else:
        tree.pull_card(ROOT)
    stepped.poll(10)
    assert (ended, tree.written) == ([change], [])


def test_nested_slots_return_one_at_a_time_and_deepest_first(tree, stepped) -> None:
    tree.add(DOWN, make_config_space(reg.DeviceType.DOWNSTREAM_PORT, bus=(3, 3), slot=HOTPLUG).to_bytes(), above=UP)
    tree.add_service(DOWN, PCIEHP, bound=False)
    stepped.arm((ROOT, DOWN), 0.0, {})
    while not tree.written:
        stepped.poll(1)
    assert tree.written == [(PCIEHP_BIND, f"{DOWN}:{PCIEHP}")]
    stepped.poll(1)
    assert tree.written[1:] == [BIND]


# --- The real process ---


@pytest.fixture
def controller(tree: LinuxTree):
    populate_slot(tree)
    controller = WatchdogController(tree.root, tree.root)
    yield controller
    if controller._process is not None:
        controller._process.kill()
        controller._process.wait()


def wait_for_write(controller: WatchdogController, file) -> str:
    while not file.read_text():
        assert controller._process.poll() is None
        time.sleep(0.05)
    return file.read_text().strip()


def test_the_process_hands_over_a_pulled_card(tree, controller) -> None:
    add_disk(tree)
    controller.arm((ROOT,), FAR_S, {})
    tree.pull_card(ROOT)
    assert wait_for_write(controller, tree.root / PCIEHP_BIND) == BIND[1]


@pytest.mark.parametrize("timeout_s", [FAR_S, 0.0], ids=["pulled", "overdue"])
def test_p5_a_blocked_port_does_not_keep_the_process_from_other_slots(tree, controller, timeout_s) -> None:
    tree.add(OTHER, (tree.directory(ROOT) / "config").read_bytes())
    tree.add_service(OTHER, PCIEHP, bound=False)
    with tree.blocked_config(OTHER):
        controller.arm((ROOT, OTHER), timeout_s, {})
        if timeout_s:
            add_disk(tree)
            tree.pull_card(ROOT)
        assert wait_for_write(controller, tree.root / PCIEHP_BIND) == BIND[1]


def test_only_a_change_ends_an_idle_poll(stepped) -> None:
    needs_attention = stepped._watchdog._needs_attention
    stepped.poll(1)
    assert [needs_attention((vacancy,)) for vacancy in (False, None, True)] == [False, False, True]
    for slots, timeout_s, expected in (((ROOT,), 5.0, False), ((ROOT,), 0.0, True), ((ROOT, OTHER), FAR_S, True)):
        stepped.arm(slots, timeout_s, {})
        stepped._watchdog._file.refresh()
        assert needs_attention((False,)) is expected


@pytest.mark.system  # a real watchdog, which waits 10 s for the next card
def test_p4_the_process_has_a_swapped_card_replaced_and_then_exits(tree, controller) -> None:
    identities = {UP: tree.read_topology().get(UP).identity_dwords}
    tree.set_register(UP, DSN + 4, 0x99, 4)
    tree.set_register(ROOT, SLOT_STATUS, 0x140)
    controller.arm((ROOT,), 0.0, identities)
    wait_for_write(controller, tree.root / POWER)
    tree.bind(SysfsSlot(tree.root, str(ROOT)).service, "pciehp")
    assert controller._process.wait() == 0
    assert (tree.root / POWER).read_text() == "1"


def test_the_next_fabric_uses_the_running_process_which_exits_when_disarmed(tree, controller) -> None:
    successor = WatchdogController(tree.root, tree.root)
    controller.arm((ROOT,), FAR_S, {})
    successor.arm((ROOT,), FAR_S, {})
    successor.arm((), FAR_S, {})
    assert (successor._process, controller._process.wait()) == (None, 0)
    assert (tree.root / PCIEHP_BIND).read_text() == ""


def test_an_unwritable_run_directory_is_reported_even_without_slots(tree) -> None:
    with pytest.raises(NotADirectoryError):
        WatchdogController(tree.file("run"), tree.root).arm((), FAR_S, {})


def test_slots_that_share_a_number_return_in_the_order_of_their_names(tree, stepped) -> None:
    tree.add(OTHER, make_config_space(reg.DeviceType.ROOT_PORT, bus=(5, 5), slot=HOTPLUG).to_bytes())
    tree.add_service(OTHER, PCIEHP, bound=False)
    stepped.arm((ROOT, OTHER), 0.0, {}, {ROOT: SlotName("5", None, False), OTHER: SlotName("5-1", None, False)})
    stepped.poll(10)
    assert tree.written == [BIND, (PCIEHP_BIND, f"{OTHER}:{PCIEHP}")]


def test_a_slot_of_a_pulled_card_does_not_take_the_name_of_a_protected_one(tree, stepped) -> None:
    tree.add(OTHER, (tree.directory(ROOT) / "config").read_bytes())
    tree.add(OTHER_CARD, (tree.directory(UP) / "config").read_bytes(), above=OTHER)
    tree.add_service(OTHER, PCIEHP, bound=False)
    stepped.arm((ROOT, OTHER), FAR_S, {}, {OTHER: SlotName("5", None, False), ROOT: SlotName("5-1", None, False)})
    stepped.poll(1)
    tree.pull_card(ROOT)
    stepped.poll(10)
    assert tree.written == [(PCIEHP_BIND, f"{OTHER}:{PCIEHP}"), BIND]


def test_orders_of_a_later_format_are_left_to_the_watchdog_of_that_release(tree, stepped) -> None:
    stepped.poll(1)
    (tree.root / "watchdog.json").write_text(f'{{"format": 7, "deadline": 0, "slots": ["{ROOT}"], "identities": {{}}}}')
    stepped.poll(20)
    assert tree.written == []
    assert not stepped._watchdog._poll(0.0, lambda _: True)  # so the process exits, and frees the lock


# --- Cards without a disk ---


@pytest.mark.parametrize("late", ["fabric", "hotplug", "only their readings"])
def test_p8_a_card_without_a_disk_is_left_to_the_services_for_their_turn(tree, stepped, late) -> None:
    (tree.root / "sys/class/block/nvme0n1").unlink()
    tree.pull_card(ROOT)
    stepped.poll_while_renewed(25)
    assert tree.written == []
    stepped.arm((ROOT,), FAR_S, {}, progress=ServiceProgress(is_hotplug_late=late == "hotplug"))
    (stepped.poll if late == "fabric" else stepped.poll_while_renewed)(35)
    assert tree.written == [BIND]

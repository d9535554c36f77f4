"""P11: the watchdog removes a failed disk by itself, needs no disk for that, and removes nothing else."""

import asyncio
import contextlib
import os
import socket
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast.services.fabric.hardware.interface import ServiceProgress
from holdfast.services.fabric.linux.protect import watchdog, watchdog_control
from holdfast.services.fabric.linux.protect.diskless import SystemLog
from holdfast.services.fabric.linux.protect.orders import HAND_OVER_PREFIX
from holdfast.services.fabric.linux.protect.watchdog_control import WatchdogController
from holdfast.shared.config_space import sysfs
from holdfast.shared.handover import disks, execute
from holdfast.shared.handover.disks import read_removal_reason
from holdfast.shared.handover.drive_place import DrivePlace
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.slot import ConfigSpace, SysfsSlot

from .fake_hardware import ACTIVE, CARD, DOWN, DSN, LINK_STATUS, ROOT, SLOT_STATUS, UP
from .linux_tree import PCIEHP, PCIEHP_BIND, POWER, RECOVERY_STACK, populate_slot
from .watchdog_rig import BIND, FAR_S, SteppedWatchdog, add_disk, fail_card, set_fabric_state, set_recovering

POLLS_BY_FAILURE = {"link down": 4, "reset": 4, "silent": 8, "contained": 22}
POLLS_AFTER_RECOVERY = {**POLLS_BY_FAILURE, "silent": 32, "reset": 34}  # its driver may be resetting the disk
REPLACED = ["unbind", "bind", "power", "power"]
LINK_CONTROL, LINK_DISABLE = LINK_STATUS - 2, 0x10


@pytest.fixture
def stepped(tree, monkeypatch):
    populate_slot(tree)
    add_disk(tree)
    tree.enumerates = True
    stepped = SteppedWatchdog(tree, monkeypatch)
    stepped.arm((ROOT,), FAR_S, {})
    stepped.poll(1)
    stepped._now += 10
    stepped.controller.renew(FAR_S)
    return stepped


def list_writes(tree):
    return [Path(file).name for file, _ in tree.written]


def is_link_disabled(tree):
    return bool(ConfigSpace(tree.directory(ROOT)).read(LINK_CONTROL) & LINK_DISABLE)


def make_nic(tree):
    (tree.root / "sys/class/block/nvme0n1").unlink()
    (tree.directory(UP) / "driver").unlink()
    tree.bind(tree.directory(UP), "ice")
    tree.file(f"sys/bus/pci/devices/{UP}/class", "0x020000")


@pytest.mark.parametrize(("failure", "polls"), POLLS_BY_FAILURE.items())
def test_the_driver_of_a_failed_disk_is_unbound_before_pciehp_is_bound(tree, stepped, failure, polls):
    fail_card(tree, failure)
    stepped.poll(polls - 2)
    assert tree.written == []
    stepped.poll(2)
    assert (list_writes(tree), len(stepped.logged)) == (REPLACED, 1)
    assert stepped.logged[0].endswith(read_removal_reason(ROOT, tree.root))


@pytest.mark.parametrize("failure", POLLS_BY_FAILURE)
def test_p3_a_disk_is_kept_for_as_long_as_its_recovery_runs(tree, stepped, failure):
    fail_card(tree, failure)
    set_recovering(tree)
    stepped.poll(40)
    assert tree.written == []
    set_recovering(tree, running=False)
    stepped.poll(POLLS_AFTER_RECOVERY[failure] - 2)
    assert tree.written == [], "the delay counts from the end of the recovery"
    stepped.poll(2)
    assert list_writes(tree) == REPLACED


@pytest.mark.parametrize(("state", "writes"), [("D", []), ("T", [BIND])], ids=["stalled", "stopped"])
def test_a_stalled_disk_costs_a_working_card_neither_its_device_nor_its_protection(tree, stepped, state, writes):
    fail_card(tree, "recovered")
    set_fabric_state(tree, state)
    stepped.arm((ROOT,), 2.0, {})
    stepped.poll(30)
    assert tree.written == writes
    stepped._now += 120
    stepped.poll(10)
    assert tree.written == [BIND]


@pytest.mark.parametrize("slot_status", [0x40, 0], ids=["present", "no presence detect"])
@pytest.mark.parametrize("ids", [0xFFFF_FFFF, 0xFFFF_0001], ids=["silent", "not ready"])
def test_p3_a_disk_without_any_event_is_left_to_its_driver_even_if_the_fabric_stalls(tree, stepped, ids, slot_status):
    tree.set_register(ROOT, SLOT_STATUS, slot_status)
    tree.set_register(UP, 0, ids, 4)
    set_fabric_state(tree, "D")
    stepped.arm((ROOT,), 2.0, {})
    stepped.poll(50)
    assert tree.written == []


def test_p3_a_disk_is_kept_during_a_native_recovery(tree, stepped):
    tree.file(f"sys/bus/pci/devices/{ROOT}/msi_irqs/24")
    tree.add_thread(24, "irq/24-pcie-dpc", RECOVERY_STACK, "D")
    fail_card(tree, "link down")
    stepped.poll_while_renewed(30)
    assert tree.written == []


def test_p3_separate_glitches_do_not_add_up(tree, stepped):
    for _ in range(10):
        fail_card(tree, "link down")
        stepped.poll_while_renewed(2)
        tree.set_register(ROOT, SLOT_STATUS, 0x40)
        tree.set_register(ROOT, LINK_STATUS, ACTIVE)
        stepped.poll_while_renewed(1)
    assert tree.written == []


@pytest.mark.parametrize("failure", POLLS_BY_FAILURE)
@pytest.mark.parametrize(("recovering", "writes"), [((), REPLACED), ((ROOT,), [])], ids=["elsewhere", "here"])
def test_only_its_own_recovery_keeps_a_failed_disk_for_over_two_minutes(tree, stepped, failure, recovering, writes):
    stepped.arm((ROOT,), FAR_S, {}, progress=ServiceProgress(recovering_slots=frozenset(recovering)))
    set_recovering(tree)
    fail_card(tree, failure)
    stepped.poll_while_renewed(1)
    stepped._now += 120
    stepped.poll_while_renewed(35)
    assert list_writes(tree) == writes


def test_a_dead_disk_whose_presence_bounces_is_removed(tree, stepped):
    fail_card(tree, "link down")
    for number in range(32):
        tree.set_register(ROOT, SLOT_STATUS, 0x108 | 0x40 * (number % 2))
        stepped.poll(1)
    assert list_writes(tree) == REPLACED


def slow_down_reads(monkeypatch, stepped, function, seconds):
    """Return a list that grows with each read of a function until the first write of a hand-over."""
    read_raw, reads = sysfs.read_raw, []

    def read_slowly(file, ranges):
        if file.endswith(f"{function}/config") and not stepped.tree.written:
            reads.extend(ranges)
            stepped._now += seconds * len(ranges)
        return read_raw(file, ranges)

    monkeypatch.setattr(sysfs, "read_raw", read_slowly)
    monkeypatch.setattr(sysfs._SysfsFunction, "is_virtual", lambda _: False)  # which only sysfs itself can show
    monkeypatch.setattr(sysfs, "time", SimpleNamespace(monotonic=watchdog.time.monotonic, sleep=time.sleep))
    return reads


def test_a_hung_drive_is_unbound_after_few_completion_timeouts(tree, stepped, monkeypatch):
    reads = slow_down_reads(monkeypatch, stepped, UP, 0.21)
    fail_card(tree, "silent")
    stepped.poll(4)
    assert (list_writes(tree), len(reads)) == (REPLACED, 5)


def test_p3_slow_reads_do_not_hide_a_recovery(tree, stepped, monkeypatch):
    slow_down_reads(monkeypatch, stepped, ROOT, 0.01)
    set_recovering(tree)
    tree.pull_card(ROOT)
    stepped.poll(5)
    assert tree.written == []


@pytest.mark.parametrize(("references", "writes"), [("0", []), ("2", REPLACED)])
def test_a_nic_counts_as_a_disk_only_with_remote_storage(tree, stepped, references, writes):
    make_nic(tree)
    tree.file("sys/module/libiscsi/refcnt", references)
    fail_card(tree, "link down")
    stepped.poll(10)
    assert list_writes(tree) == writes


def test_running_services_enumerate_a_card_after_its_hold(tree, stepped):
    stepped.arm((), FAR_S, {})
    stepped.poll(1)
    fail_card(tree, "reset")
    for _ in range(15):
        stepped.arm((ROOT,), FAR_S, {})
        stepped.poll(1)
    assert tree.written == []


def test_running_services_get_the_time_for_a_second_stage(tree, stepped):
    make_nic(tree)
    tree.file("sys/module/nfs/refcnt", "1")
    fail_card(tree, "reset")
    for number in range(15):
        set_recovering(tree, running=number == 0)
        stepped.controller.renew(FAR_S)
        stepped.poll(1)
    assert tree.written == []
    stepped.poll(8)
    assert list_writes(tree) == REPLACED


@pytest.mark.parametrize(("state", "writes"), [("D", REPLACED), ("T", []), ("S", [])])
def test_p1_a_second_stage_keeps_its_mask_unless_the_fabric_waits_for_a_disk(tree, stepped, state, writes):
    fail_card(tree, "link down")
    set_fabric_state(tree, state)
    stepped.arm((), FAR_S, {}, leased=(ROOT,))
    stepped.poll(30)
    assert list_writes(tree) == writes


def test_p1_a_hold_that_opens_before_the_announcement_stops_the_hand_over(tree, stepped, monkeypatch):
    announce = watchdog.announce_hand_over

    def open_hold_and_announce(*arguments):
        stepped.arm((), FAR_S, {})
        return announce(*arguments)

    monkeypatch.setattr(watchdog, "announce_hand_over", open_hold_and_announce)
    fail_card(tree, "link down")
    stepped.poll(10)
    assert (tree.written, stepped._watchdog._file.orders.slots) == ([], ())
    assert not list(tree.root.glob(f"{HAND_OVER_PREFIX}*"))


def test_a_reseated_drive_is_unbound_while_it_is_absent_and_is_not_reset(tree, stepped, monkeypatch):
    def write(slot, writes):
        seen.extend((file.name, is_link_disabled(tree)) for file, _ in writes)
        tree.write_hand_over(slot, writes)

    seen = []
    monkeypatch.setattr(execute, "write_in_this_thread", write)
    tree.file(f"sys/bus/pci/devices/{UP}/nvme/nvme0/reset_controller")
    fail_card(tree, "reset")
    stepped.poll(4)
    assert seen == [("unbind", True), ("bind", False), ("power", False), ("power", False)]


def test_libata_gives_up_each_port_that_has_a_disk_before_the_unbind(tree, stepped):
    for number in range(3):
        tree.file(f"sys/bus/pci/devices/{UP}/ata{number}/host{number}/scsi_host/host{number}/scan")
    for number in range(2):
        tree.file(f"sys/bus/pci/devices/{UP}/ata{number}/host{number}/target{number}:0:0/uevent")
    fail_card(tree, "link down")
    stepped.poll(4)
    assert list_writes(tree) == ["scan", "scan", *REPLACED]


def test_losing_the_race_for_the_bind_is_no_error(tree):
    def lose(slot, _writes):
        tree.bind(slot.service, "pciehp")
        raise OSError

    populate_slot(tree)
    assert execute.hand_over(SysfsSlot(tree.root, str(ROOT)), HandOverAction.REPLACE, {}, write=lose) == ()


async def test_the_fabric_leaves_a_failed_disk_to_the_watchdog(tree, stepped, monkeypatch):
    controller, slot = stepped.controller, SysfsSlot(tree.root, str(ROOT))
    controller.status = controller.status._replace(is_running=True)
    assert not await controller.wait_for_removal(slot, {})
    fail_card(tree, "link down")
    has_read, loop = asyncio.Event(), asyncio.get_running_loop()
    monkeypatch.setattr(watchdog_control, "may_carry_disk", lambda _: bool(loop.call_soon_threadsafe(has_read.set)))
    waiting = asyncio.create_task(controller.wait_for_removal(slot, {}))
    await has_read.wait()
    stepped.poll(4)
    assert await waiting


def test_a_journal_that_does_not_read_blocks_nothing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("dev").mkdir()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal:
        journal.bind("dev/log")
        with contextlib.closing((log := SystemLog(Path()))._socket):
            for _ in range(5000):
                log.write(4, "text")
        assert journal.recv(100) == f"<28>holdfast-watchdog[{os.getpid()}]: text".encode()


# --- The real process ---

# It runs before `main`. Relative paths lead through the pinned directories, and the rename publishes the status.
EXIT_ON_DISK_ACCESS = """
import os
events = set()
def check(event, arguments):
    is_on_disk = event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/")
    may_need_disk = event.startswith(("import", "subprocess", "os.fork", "syslog", "ctypes"))
    if "os.rename" in events and (is_on_disk or may_need_disk):
        os._exit(99)
    events.add(event)
sys.addaudithook(check)
"""


@pytest.fixture
def start(tree, monkeypatch):
    """Return a function that starts the process with some code before `main`, and waits for its status."""

    def start(code=""):
        monkeypatch.setattr(watchdog_control, "_PROGRAM", program.replace("; main()", f"\n{code}\nmain()"))
        controller.arm((ROOT,), FAR_S, {})
        while not any(controller.status):
            time.sleep(0.05)
            controller.renew(FAR_S)
        return controller

    populate_slot(tree)
    add_disk(tree)
    controller, program = WatchdogController(tree.root, tree.root), watchdog_control._PROGRAM
    yield start
    controller._process.kill()
    controller._process.wait()


@pytest.mark.parametrize("failure", ["link down", "reset", "pulled"])
def test_p11_the_process_starts_imports_and_opens_nothing_on_a_disk(tree, start, failure):
    process = start(EXIT_ON_DISK_ACCESS)._process
    tree.pull_card(ROOT) if failure == "pulled" else fail_card(tree, failure)
    while not (tree.root / (PCIEHP_BIND if failure == "pulled" else POWER)).read_text():
        assert process.poll() is None
        time.sleep(0.05)


def test_the_process_locks_few_modules(tree, start):
    listing = tree.root / "modules"
    code = "sys.addaudithook(lambda event, _: event == 'os.rename' and print(*sys.modules, file=out, flush=True))"
    start(f"out = open('{listing}', 'w')\n{code}")
    modules = set(listing.read_text().split())
    assert {watchdog.__name__, "glob"} <= modules
    assert not modules & {"asyncio", "msgspec", "ssl", "holdfast.shared.client", "holdfast.services.laboratory"}


@pytest.mark.parametrize(("iommu", "is_disabled"), [("ivhd0", True), ("dmar0", False)])
def test_the_link_of_a_card_that_uses_ats_stays_up_on_an_intel_host(tree, monkeypatch, iommu, is_disabled):
    populate_slot(tree)
    monkeypatch.setattr(disks, "_LINK_TIMEOUT_S", 0.0)
    tree.set_register(UP, DSN + 2, 0x200 << 4 | 1)
    tree.set_register(UP, 0x200, 0x8000 << 48 | 0x1_000F, 8)  # ATS, enabled
    tree.link(f"sys/bus/pci/devices/{UP}/iommu", tree.root / "sys/devices/virtual/iommu" / iommu)
    with disks.made_absent(SysfsSlot(tree.root, str(ROOT)), [tree.directory(UP)]):
        assert is_link_disabled(tree) is is_disabled


def test_p2_a_killed_process_is_replaced_and_leaves_no_link_disabled(tree, start):
    (unbind := tree.root / "sys/bus/any/drivers/nvme/unbind").unlink()
    os.mkfifo(unbind)
    controller = start()
    fail_card(tree, "reset")
    while not is_link_disabled(tree):
        time.sleep(0.05)
    controller.renew(FAR_S)
    assert controller.is_handing_over(ROOT)
    (killed := controller._process).kill()
    killed.wait()
    (tree.root / "sys/class/block/nvme0n1").unlink()
    controller.renew(FAR_S)
    assert (is_link_disabled(tree), controller._process is killed) == (False, False)
    assert not list(controller._run_dir.glob(f"{HAND_OVER_PREFIX}*"))


@pytest.mark.parametrize(
    ("code", "defect"), [("sys.modules['ctypes'] = None", "cannot lock its memory"), ("import gone", "does not start")]
)
def test_the_fabric_learns_that_the_guarantee_cannot_be_given(start, code, defect):
    assert defect in start(code).status.defect


@pytest.mark.parametrize(("has_bay", "place"), [(False, DrivePlace.ON_CARD), (True, DrivePlace.IN_BAYS)])
def test_a_drive_is_found_behind_a_switch(tree, has_bay, place):
    populate_slot(tree)
    slot = SysfsSlot(tree.root, str(ROOT))
    tree.add(DOWN, b"", above=UP)
    drive = tree.add(CARD, b"", above=DOWN)
    if has_bay:
        tree.add_service(DOWN, PCIEHP)
    assert slot.locate_drives() is DrivePlace.NONE
    (drive / "class").write_text("0x010802\n")
    assert slot.locate_drives() is place

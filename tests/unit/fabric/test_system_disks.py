"""The disks that the system runs from: their slots without a reliable watchdog, and the unbind of the last copy."""

import pytest

from holdfast.services.fabric.hardware.interface import WatchdogStatus
from holdfast.services.fabric.linux.kernel import LinuxKernel
from holdfast.shared.handover.protect_risks import RiskKind
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import DeviceType
from tests.unit.fabric.fabric_requests import find_in_use_refusal

from .fake_hardware import HOTPLUG, make_config_space
from .linux_tree import PCIEHP

PORTS = [Address.parse(f"00:0{number}.0") for number in (1, 2, 3)]
DRIVES = [Address.parse(f"0{number}:00.0") for number in (1, 2, 3)]
ARRAY = "sys/devices/virtual/block/md0"
ROOT_MOUNT = "1 0 999:0 / / rw - ext4 /dev/md0 rw\n"


@pytest.fixture
def kernel(tree):
    """The first two of three drives are a mirror with the root file system."""
    for bus, (port, drive) in enumerate(zip(PORTS, DRIVES, strict=True), 1):
        tree.add(port, make_config_space(DeviceType.ROOT_PORT, bus=(bus, bus), slot=HOTPLUG).to_bytes())
        tree.add_service(port, PCIEHP, bound=False)
        disk = tree.add(drive, make_config_space(DeviceType.ENDPOINT).to_bytes(), above=port) / f"disk{bus}"
        disk.mkdir()
        tree.link(f"sys/class/block/{disk.name}", disk)
    for name in ("disk1", "disk2"):
        tree.file(f"{ARRAY}/slaves/{name}")
    tree.link("sys/class/block/md0", tree.root / ARRAY)
    tree.file("proc/1/mountinfo", ROOT_MOUNT)
    tree.add_thread(2, "kthreadd")
    return LinuxKernel(
        PciSysfs(tree.root),
        {},
        run_dir=tree.root,
        overrides={(None, RiskKind.DRIVE)},
        ledger=tree.root / "state/ledger",
    )


@pytest.mark.parametrize(
    ("file", "text", "count"),
    [
        ("proc/swaps", "", 2),
        ("proc/1/mountinfo", f"{ROOT_MOUNT}2 1 999:3 / /srv rw - xfs /dev/disk3 rw", 2),
        ("proc/1/mountinfo", f"{ROOT_MOUNT}2 1 999:3 / /var rw - xfs /dev/disk3 rw", 3),
        ("proc/swaps", "Filename\n/dev/disk3 partition", 3),
        ("proc/1/mountinfo", "1 0 0:30 / / rw - zfs pool/root rw", 3),
    ],
    ids=["root", "data", "state", "swap", "unknown"],
)
async def test_only_the_systems_slots_stay_with_pciehp_and_only_for_a_defect(tree, kernel, file, text, count):
    tree.file(file, text)
    assert not any(chosen.why_not for chosen in (await kernel.choose_slots(PORTS, tree.read_topology())).values())
    kernel._watchdog.status = WatchdogStatus(defect="no locked memory")
    choices = await kernel.choose_slots(PORTS, tree.read_topology())
    assert [port for port, chosen in choices.items() if "no locked memory" in chosen.why_not] == PORTS[:count]


@pytest.mark.parametrize(
    ("level", "second_member", "drives", "is_refused"),
    [
        ("raid1", "in_sync", DRIVES[:1], False),
        ("raid1", "in_sync", DRIVES[:2], True),
        ("raid1", "faulty", DRIVES[:1], True),
        ("raid1", "faulty", DRIVES[1:2], False),
        ("raid0", "in_sync", DRIVES[:1], True),
    ],
)
async def test_no_override_unbinds_the_last_copy(tree, kernel, level, second_member, drives, is_refused):
    tree.file(f"{ARRAY}/md/level", level)
    tree.file(f"{ARRAY}/md/dev-disk2/state", second_member)
    uses, overrides = await kernel.find_device_uses(drives), ("/", "claimed")
    assert find_in_use_refusal(uses, overrides, PORTS[0]) is None
    assert (find_in_use_refusal(uses, overrides, PORTS[0], unbinds_drivers=True) is not None) == is_refused

"""Why a slot must stay with the kernel in mode protect, over a generated /sys and /proc."""

from pathlib import Path

import pytest

from holdfast.services.fabric.linux.protect.activity import RecoveryMonitor
from holdfast.services.fabric.linux.protect.support import find_protect_obstacles, read_host_support
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import registers as reg

from .fake_hardware import DSN, HOTPLUG, ROOT, SLOT_CAPABILITIES, UP
from .linux_tree import AER, PCIEHP, POWER, LinuxTree, populate_slot


@pytest.fixture
def tree(tmp_path: Path) -> LinuxTree:
    tree = LinuxTree(tmp_path / "root")
    populate_slot(tree, bound=True)
    return tree


def obstacle(tree: LinuxTree) -> str:
    files = PciSysfs(tree.root)
    return find_protect_obstacles(files, RecoveryMonitor(files), (ROOT,), tree.read_topology()).get(ROOT, "")


@pytest.mark.parametrize("file", ["stack", "comm"])
def test_without_visible_kernel_threads_the_slot_stays_with_the_kernel(tree: LinuxTree, file: str) -> None:
    assert obstacle(tree) == ""
    (tree.root / "proc/2" / file).unlink()
    assert "cannot be detected" in obstacle(tree)


def test_without_probes_a_slot_with_native_aer_needs_its_interrupt_thread(tree: LinuxTree) -> None:
    tree.add_service(ROOT, AER)
    tree.file(f"sys/bus/pci/devices/{ROOT}/irq", "24\n")
    assert "thread" in obstacle(tree)
    tree.add_thread(50, "irq/24-aerdrv")
    assert obstacle(tree) == ""


def test_under_lockdown_only_a_slot_with_a_button_stays_with_the_kernel(tree: LinuxTree) -> None:
    tree.file("sys/kernel/security/lockdown", "none [integrity] confidentiality\n")
    assert obstacle(tree) == ""
    tree.set_register(ROOT, SLOT_CAPABILITIES, HOTPLUG | reg.SlotCapabilities.ATTENTION_BUTTON, 4)
    assert "lockdown" in obstacle(tree)


@pytest.mark.parametrize(("control", "stays"), [("auto", True), ("on", False)])
def test_a_gpu_that_may_switch_itself_off_stays_with_the_kernel(tree: LinuxTree, control: str, stays: bool) -> None:
    tree.file(f"sys/bus/pci/devices/{UP}/power/control", f"{control}\n")
    assert obstacle(tree) == ""
    (tree.directory(UP) / "driver").unlink()
    tree.bind(tree.directory(UP), "amdgpu")
    assert ("amdgpu" in obstacle(tree)) is stays


@pytest.mark.parametrize(
    ("iommu", "control", "stays"), [("dmar0", 0x8000, True), ("dmar0", 0, False), ("ivhd0", 0x8000, False)]
)
def test_a_card_that_uses_ats_on_an_intel_host_stays_with_the_kernel(tree, iommu, control, stays) -> None:
    ats = 0x200
    tree.set_register(UP, DSN + 2, ats << 4 | 1)
    tree.set_register(UP, ats, control << 48 | 0x1_000F, 8)
    tree.link(f"sys/bus/pci/devices/{UP}/iommu", tree.root / "sys/devices/virtual/iommu" / iommu)
    assert ("ATS" in obstacle(tree)) is stays


def test_a_slot_without_a_pciehp_service_stays_with_its_owner(tree: LinuxTree) -> None:
    service = tree.directory(ROOT) / f"{ROOT}:{PCIEHP}"
    (service / "driver").unlink()
    service.rmdir()
    (tree.root / POWER).unlink()
    assert "native hotplug" in obstacle(tree)
    tree.file("sys/bus/pci/slots/3/address", "0000:01:00\n")
    tree.file("sys/bus/pci/slots/3/power", "1\n")
    assert "acpiphp" in obstacle(tree)


@pytest.mark.parametrize(
    ("config", "waits"),
    [("\nCONFIG_PCIE_DPC=y\nCONFIG_PCIE_EDR=y", True), ("\nCONFIG_PCIE_DPC=y\n", False), (None, None)],
)
def test_pciehp_waits_for_dpc_follows_the_kernel_config(
    tree: LinuxTree, config: str | None, waits: bool | None
) -> None:
    tree.file("proc/sys/kernel/osrelease", "6.1.0-50-amd64\n")
    tree.file("sys/firmware/acpi/pm_profile")
    if config is not None:
        tree.file("boot/config-6.1.0-50-amd64", config)
    files = PciSysfs(tree.root)
    assert read_host_support(files, RecoveryMonitor(files), tree.read_topology()).pciehp_waits_for_dpc is waits

"""A reset through sysfs deadlocks with an error recovery that has stopped the NVMe controller."""

import pytest

from holdfast.services.kernel.drivers import SysfsDriverBinder
from holdfast.shared.linux import PciSysfs, SysfsError
from holdfast.shared.protocol.fabric import Mode
from tests.unit.fabric.fake_hardware import UP
from tests.unit.fabric.linux_tree import LinuxTree, populate


def test_a_stopped_controller_is_not_reset(tmp_path):
    populate(tree := LinuxTree(tmp_path))
    state, reset = tree.file(f"sys/bus/pci/devices/{UP}/nvme/nvme0/state", "resetting\n"), tree.directory(UP) / "reset"
    binder = SysfsDriverBinder(Mode.PROTECT, tmp_path, 0.1, PciSysfs(tmp_path))
    with pytest.raises(SysfsError, match="still resetting"):
        binder._write_sysfs_reset(UP, tree.directory(UP))
    assert reset.read_text() == ""
    state.write_text("live\n")
    binder._write_sysfs_reset(UP, tree.directory(UP))
    assert reset.read_text().strip() == "1"

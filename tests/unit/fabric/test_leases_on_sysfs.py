"""The state after a lease on a real host, with the Linux backend on a sysfs tree."""

import time

import pytest

from holdfast.services.fabric.hardware.interface import FunctionsChanged
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.services.fabric.rules.modes import may_undo
from holdfast.shared.config_space import sysfs
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Close, Mode, Priority

from .fabric_requests import BRIDGE_CONTROL, SBR, acquire_lease
from .fake_hardware import DSN, ERROR_MASK, ROOT, SURPRISE_DOWN, UP, FabricRig, make_config_space
from .linux_tree import HOTPLUG, PCIEHP, LinuxTree, make_guard_hardware, populate, populate_slot, record_reads

SRIOV = 0x300
VIRTUAL = Address.parse("01:00.1")


@pytest.fixture
def tree(tmp_path, monkeypatch):
    tree = LinuxTree(tmp_path / "host")
    tree.patch_kernel_calls(monkeypatch)
    return tree


def make_physical_function(vf_count):
    config = make_config_space(reg.DeviceType.ENDPOINT, serial=0x22)
    config.set_as_hardware(DSN, 4, config.read(DSN, 4) | SRIOV << 20)
    config.set_as_hardware(SRIOV, 4, 0x10010)
    # Control, InitialVFs, TotalVFs, NumVFs, First VF Offset, VF Stride, VF Device ID
    fields = {0x8: 9 * vf_count, 0xC: 2, 0xE: 2, 0x10: vf_count, 0x14: 1, 0x16: 1, 0x1A: 0x1234}
    for offset, value in fields.items():
        config.set_as_hardware(SRIOV + offset, 2, value)
    return config.to_bytes()


async def test_virtual_function_that_a_tool_has_enabled_is_known_after_the_hold(tree, tmp_path):
    tree.add(ROOT, make_config_space(reg.DeviceType.ROOT_PORT, bus=(1, 1), slot=HOTPLUG).to_bytes(), driver="pcieport")
    tree.add(UP, make_physical_function(0), above=ROOT)
    tree.add_service(ROOT, PCIEHP)
    rig = await FabricRig(tmp_path / "ledger", make_guard_hardware(tree)).start()
    lease = await acquire_lease(rig, ROOT, Priority.HOLD)
    (tree.directory(UP) / "config").write_bytes(make_physical_function(1))
    directory = tree.add(VIRTUAL, b"\xff" * 4 + make_config_space(reg.DeviceType.ENDPOINT).to_bytes()[4:], above=ROOT)
    (directory / "physfn").symlink_to(f"../{UP}")
    await rig.fabric.receive(FunctionsChanged(frozenset({VIRTUAL})))
    await rig.send(Close(token=lease.token))
    assert rig.ledger.state.topology.find(VIRTUAL) is not None


async def test_p2_mode_observe_clears_the_mask_of_an_earlier_boot(tree, tmp_path):
    def is_masked():
        return bool((tree.directory(ROOT) / "config").read_bytes()[ERROR_MASK] & SURPRISE_DOWN)

    populate(tree)
    (tree.directory(UP) / "driver").unlink()
    tree.add_service(ROOT, PCIEHP)
    rig = await FabricRig(tmp_path / "ledger", make_guard_hardware(tree)).start()
    await acquire_lease(rig, ROOT, Priority.HOLD)
    assert is_masked()
    tree.file("proc/sys/kernel/random/boot_id", "second\n")
    rig.hardware = LinuxHardware(Mode.OBSERVE, lambda: may_undo(rig.ledger.state), tree.root)
    await rig.restart()
    assert not is_masked()
    assert not rig.ledger.state.masks


def test_wait_for_resets_outlasts_the_pulse_of_a_bus_reset(tree, monkeypatch):
    """Only a read of the card blocks until the kernel has finished, and none is allowed during the pulse."""
    populate_slot(tree, bound=True)
    tree.set_register(ROOT, BRIDGE_CONTROL, SBR)
    sleep = time.sleep

    def end_pulse(seconds):
        tree.set_register(ROOT, BRIDGE_CONTROL, 0)
        sleep(seconds)

    monkeypatch.setattr(time, "sleep", end_pulse)
    reads = record_reads(monkeypatch)
    sysfs.wait_for_resets([tree.directory(UP)])
    assert any(read[0] == str(UP) for read in reads)

"""No port is suspended while a lease masks it, because Linux would save the mask and restore it later (P2)."""

from pathlib import Path

from holdfast.services.fabric.linux import awake_ports
from holdfast.services.fabric.linux.awake_ports import AwakePorts
from holdfast.shared.linux import PciSysfs
from holdfast.shared.protocol.fabric import Close

from .fabric_requests import acquire_lease
from .fake_hardware import DOWN, OTHER, ROOT, UP
from .linux_tree import populate


async def test_p2_ports_stay_awake_from_before_the_mask_until_after_the_unmask(rig):
    changes = []

    async def keep_ports_awake(ports):
        changes.append((set(ports), bool(rig.hardware.enables(ROOT))))

    rig.hardware.keep_ports_awake = keep_ports_awake
    lease = await acquire_lease(rig, ROOT)
    assert not rig.hardware.enables(ROOT)
    await rig.send(Close(token=lease.token))
    assert (changes[0], changes[-1]) == (({ROOT, DOWN}, True), (set(), True))


async def test_p2_next_fabric_lets_only_those_ports_suspend_that_could_before(tree, tmp_path, monkeypatch):
    populate(tree)
    monkeypatch.setattr(awake_ports, "write_text", Path.write_text)  # sysfs needs no truncation
    before = {ROOT: "auto", UP: "on"}
    files = {port: tree.file(f"sys/bus/pci/devices/{port}/power/control", text) for port, text in before.items()}

    def start_fabric():
        return AwakePorts(PciSysfs(tree.root), tmp_path)

    await start_fabric().keep({ROOT, UP, OTHER})
    await start_fabric().keep({ROOT, UP})
    assert [file.read_text() for file in files.values()] == ["on", "on"]
    await start_fabric().keep(())
    assert {port: file.read_text() for port, file in files.items()} == before
    assert not list(tmp_path.glob("awake-*"))

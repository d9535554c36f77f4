"""Test the names that host tools use for a device, as read from Linux and the NVIDIA driver."""

from pathlib import Path

from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.shared.protocol.fabric import GetTopology, HostTopology, Mode

from .fake_hardware import CARD, OTHER_CARD, FabricRig
from .linux_tree import LinuxTree

UUID = "GPU-5e2c1f00-1c0f-4a51-8d6e-0123456789ab"


def add_class_device(tree: LinuxTree, kind: str, directory: Path) -> None:
    directory.mkdir(parents=True)
    tree.link(f"sys/class/{kind}/{directory.name}", directory)


async def test_interface_disk_and_gpu_names_map_to_their_pci_functions(tree: LinuxTree) -> None:
    card, subsystem = tree.directory(CARD).resolve(), tree.root / "sys/devices/virtual/nvme-subsystem/nvme-subsys0"
    add_class_device(tree, "net", card / "net/eth2")
    add_class_device(tree, "net", tree.root / "sys/devices/virtual/net/lo")
    for number, function in enumerate((CARD, OTHER_CARD)):
        add_class_device(tree, "nvme", tree.directory(function).resolve() / f"nvme/nvme{number}")
        tree.link(str((subsystem / f"nvme{number}").relative_to(tree.root)), tree.root / f"sys/class/nvme/nvme{number}")
    add_class_device(tree, "block", subsystem / "nvme0n1")
    tree.file(f"proc/driver/nvidia/gpus/{OTHER_CARD}/information", f"Model: \t\t NVIDIA H100\nGPU UUID: \t {UUID}\n")
    tree.file(f"proc/driver/nvidia/gpus/{CARD}/information", "GPU UUID: \t GPU-????????-????-????-????-????????????\n")
    assert await LinuxHardware(Mode.OBSERVE, lambda: False, tree.root).kernel.read_device_names() == {
        "eth2": (CARD,),
        "nvme0": (CARD,),
        "nvme1": (OTHER_CARD,),
        "nvme0n1": (CARD, OTHER_CARD),
        UUID: (OTHER_CARD,),
    }


async def test_names_are_sent_only_on_request(rig: FabricRig) -> None:
    reply = await rig.send(GetTopology(include_names=True), None)
    assert isinstance(reply, HostTopology)
    assert reply.names == {}  # the fake hardware has no operating system
    assert not (await rig.send(GetTopology(), None)).names

"""Set the registers of the slot and the card in a fake tree."""

from holdfast.shared.pcie import registers as reg
from tests.unit.fabric.fake_hardware import EXPRESS, HOTPLUG, ROOT, SLOT_CAPABILITIES, UP
from tests.unit.fabric.linux_tree import LinuxTree

DEVICE_CAPABILITIES, DEVICE_CONTROL = EXPRESS + 0x04, EXPRESS + 0x08
SIZE_512 = 2  # 128 bytes << 2
PAYLOAD_512, READ_REQUEST_512 = SIZE_512 << 5, SIZE_512 << 12


def add_power_controller(tree: LinuxTree) -> None:
    tree.set_register(ROOT, SLOT_CAPABILITIES, HOTPLUG | reg.SlotCapabilities.POWER_CONTROLLER, 4)


def tune_payload_size(tree: LinuxTree, parameter: str = "pci=pcie_bus_safe") -> None:
    """Give the port a Max Payload Size of 512, which the card supports but has lost in a reset."""
    tree.file("proc/cmdline", f"ro {parameter}\n")
    tree.set_register(ROOT, DEVICE_CONTROL, PAYLOAD_512)
    tree.set_register(UP, DEVICE_CAPABILITIES, SIZE_512)
    tree.set_register(UP, DEVICE_CONTROL, 0)


def assign_bar(tree: LinuxTree, value: int) -> None:
    """Have the kernel assign a 64-bit BAR to the card, whose register holds `value`."""
    tree.file(f"sys/bus/pci/devices/{UP}/resource", "0x00000000fe000000 0x00000000fe003fff 0x0000000000140204\n")
    tree.set_register(UP, reg.BAR[0].offset, value, 8)


def lock_down(tree: LinuxTree) -> None:
    tree.file("sys/kernel/security/lockdown", "none [integrity] confidentiality\n")

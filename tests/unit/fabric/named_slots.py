"""Slots that share a number, and are named as the kernel names them."""

import itertools
import shutil

from holdfast.services.fabric.linux.slot_names import SlotNameRecords
from holdfast.services.fabric.renaming import plan_renamings
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import Address

from .linux_tree import PCIEHP

A, B, C = SLOTS = tuple(Address.parse(f"00:0{device}.0") for device in (1, 2, 3))


class NamedSlots:
    """Slots that all have one number."""

    def __init__(self, tree, number=5):
        self.tree, self.number, self.names = tree, number, {}
        self.restart()

    def restart(self):
        self.records = SlotNameRecords(PciSysfs(self.tree.root), self.tree.root)

    def add(self, *ports):
        for port in ports:
            bus = self.tree.add(port, bytes(256)) / f"pci_bus/0000:{port.device:02x}"
            bus.mkdir(parents=True)
            self.tree.link(f"sys/class/pci_bus/{bus.name}", bus)
            self.tree.add_service(port, PCIEHP, bound=False)
            self.bind(port)

    def bind(self, port):
        candidates = itertools.chain([str(self.number)], (f"{self.number}-{rank}" for rank in itertools.count(1)))
        name = next(name for name in candidates if name not in self.names.values())
        self._delete_entry(port)  # one that ACPI has created is renamed
        self.names[port] = name
        self.tree.file(f"sys/bus/pci/slots/{name}/address", f"0000:{port.device:02x}:00\n")
        self.tree.bind(self.tree.directory(port) / f"{port}:{PCIEHP}", "pciehp")

    def unbind(self, *ports, has_acpi_slot=False):
        for port in ports:
            self.records.record(port)
            (self.tree.directory(port) / f"{port}:{PCIEHP}/driver").unlink()
            if not has_acpi_slot:
                self._delete_entry(port)

    def _delete_entry(self, port):
        if port in self.names:
            shutil.rmtree(self.tree.root / "sys/bus/pci/slots" / self.names.pop(port))

    def plan(self):
        return list(plan_renamings(self.records.read_contested_names()))

    def rename(self, **options):
        for renaming in self.plan():
            self.unbind(*renaming.unbind, **options)
            for port in renaming.bind:
                self.bind(port)
        assert self.plan() == []

"""Read the server's devices and their configuration. One command reads all of them: a process is slow to emulate."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from tests.guest.guest import Guest

from .layout import Slot

_LIST_SYSFS: Final = (
    "cd /sys/bus/pci/devices; "
    "/run/busybox stat -c '%i %n' */ */driver */net/* */nvme/*/nvme*n* */*:pcie?04 2>/dev/null || true"
)
_HEADER_TYPE, _CAPABILITY_POINTER, _SECONDARY_BUS, _SUBORDINATE_BUS = 0x0E, 0x34, 0x19, 0x1A
_EXPRESS_CAPABILITY_ID, _DEVICE_CONTROL = 0x10, 0x08


@dataclass
class Function:
    """A PCI function in sysfs."""

    address: str
    inode: int  # changes when the kernel enumerates the function again
    binding: int | None = None  # changes when a driver binds again; None without a driver
    interface: str | None = None
    disk: str | None = None
    is_hotplug_port: bool = False


class Inventory:
    """The functions that the guest's kernel knew when this object was created."""

    def __init__(self, guest: Guest) -> None:
        self.functions: dict[str, Function] = {}
        for line in guest.run(_LIST_SYSFS).splitlines():
            inode, path = line.split()
            address, *names = path.rstrip("/").split("/")
            if not names:
                self.functions[address] = Function(address, int(inode))
            elif function := self.functions.get(address):  # it may have appeared during the command
                _add_entry(function, names, int(inode))

    def below(self, *slots: Slot) -> list[Function]:
        """Return the functions below slots."""
        return [item for item in self.functions.values() if any(slot.contains(item.address) for slot in slots)]

    def hotplug_ports(self) -> set[str]:
        """Return the ports with a hotplug service, whether or not pciehp is bound to it."""
        return {item.address for item in self.functions.values() if item.is_hotplug_port}

    def disk(self, slot: Slot) -> str:
        """Return the device node of the drive in a slot, or of the first drive below it."""
        return next(f"/dev/{item.disk}" for item in self.below(slot) if item.disk)

    def is_complete(self, slot: Slot) -> bool:
        """Return whether all functions of a card have their drivers, disks and interfaces."""
        functions = [item for item in self.below(slot) if item.address in slot.endpoints and item.binding is not None]
        return (
            len(functions) == len(slot.endpoints)
            and all(item.disk for item in functions) == slot.has_disk
            and any(item.interface for item in functions) == slot.has_interface
        )

    def is_named(self) -> bool:
        """Return whether udev has renamed the interfaces of all cards in slots."""
        in_slots = (item for item in self.functions.values() if not item.address.startswith("0000:00:"))
        return all(item.interface.startswith("en") for item in in_slots if item.interface)


def _add_entry(function: Function, names: list[str], inode: int) -> None:
    match names:
        case ["driver"]:
            function.binding = inode
        case ["net", name]:
            function.interface = name
        case ["nvme", _, name]:
            function.disk = name
        case _:
            function.is_hotplug_port = True


def read_slot_names(guest: Guest) -> dict[int, str]:
    """Return the names in /sys/bus/pci/slots, by the slot's secondary bus number."""
    lines = guest.run("cd /sys/bus/pci/slots; grep . */address").splitlines()  # "21-1/address:0000:09:00"
    return {int(line.split(":")[2], 16): line.partition("/")[0] for line in lines}


def read_configuration(guest: Guest, *slots: Slot) -> dict[str, str]:
    """Return the interface names, payload sizes, bus numbers and windows at and below slots.

    A key is the function's address and the property, such as "0000:03:00.0 name".
    """
    values = {f"{item.address} name": item.interface for item in Inventory(guest).below(*slots) if item.interface}
    for dump in guest.run("lspci -Dnxxx").split("\n\n"):
        title, *lines = dump.splitlines()
        address = title.split()[0]
        if any(address == slot.port or slot.contains(address) for slot in slots):
            config = bytes.fromhex("".join(line.partition(":")[2] for line in lines))
            values |= {f"{address} {name}": value for name, value in _decode(config)}
    return values


def _decode(config: bytes) -> Iterator[tuple[str, str]]:
    def read(offset: int, size: int) -> int:
        return int.from_bytes(config[offset : offset + size], "little")

    offset = config[_CAPABILITY_POINTER]
    while offset not in {0, 0xFF} and config[offset] != _EXPRESS_CAPABILITY_ID:
        offset = config[offset + 1]
    if offset not in {0, 0xFF}:
        yield "MPS", str(128 << (config[offset + _DEVICE_CONTROL] >> 5 & 7))
    if config[_HEADER_TYPE] & 0x7F == 1:  # the registers of a bridge: PCIe r6.0, section 7.5.1.3
        yield "buses", f"{config[_SECONDARY_BUS]:02x}-{config[_SUBORDINATE_BUS]:02x}"
        yield "I/O window", _window(read(0x1C, 1) >> 4, read(0x1D, 1) >> 4, shift=12)
        yield "memory window", _window(read(0x20, 2) >> 4, read(0x22, 2) >> 4, shift=20)
        base, limit = (read(upper, 4) << 12 | read(lower, 2) >> 4 for lower, upper in ((0x24, 0x28), (0x26, 0x2C)))
        yield "prefetchable window", _window(base, limit, shift=20)


def _window(base: int, limit: int, *, shift: int) -> str:
    return f"{base << shift:x}-{(limit + 1 << shift) - 1:x}" if base <= limit else "closed"

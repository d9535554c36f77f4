"""Read the addresses and sizes that the kernel has assigned to a function's BARs."""

from typing import Final

from holdfast.services.fabric.hardware.interface import Resources
from holdfast.shared.linux import PciSysfs, read_text
from holdfast.shared.pcie import Address

# include/linux/ioport.h
_PCI_FIXED: Final = 0x10  # not from the BAR: Enhanced Allocation, legacy IDE, or the shadow of a ROM
_UNSET: Final = 0x2000_0000


def read_resources(files: PciSysfs, function: Address) -> Resources:
    """Read them from sysfs. Raises HostUnreadableError."""
    ranges = {}
    for index, line in enumerate((read_text(files.function_directory(function) / "resource") or "").splitlines()):
        start, end, flags = (int(field, 16) for field in line.split())
        if not flags & _PCI_FIXED:
            ranges[index] = (0 if flags & _UNSET else start, end - start + 1 if end else 0)
    return Resources(
        ranges,
        files.device_inode(function) or 0,
        is_driverless=files.driver_name(function) is None,
        may_be_padded=bool(read_text(files.root / "sys/bus/pci/resource_alignment")),
    )

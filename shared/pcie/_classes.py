"""Short names for PCI class codes (PCI Code and ID Assignment Specification, chapter 1)."""

from typing import Final

_SUBCLASS_NAMES: Final = {
    0x0100: "SCSI controller",
    0x0101: "IDE controller",
    0x0104: "RAID controller",
    0x0106: "SATA controller",
    0x0107: "SAS controller",
    0x0108: "NVMe drive",
    0x0200: "Ethernet NIC",
    0x0207: "InfiniBand HCA",
    0x0403: "audio device",
    0x0502: "CXL memory",
    0x0600: "host bridge",
    0x0604: "PCI bridge",
    0x0700: "serial port",
    0x0807: "event collector",
    0x0C03: "USB controller",
    0x0C04: "Fibre Channel HBA",
}
_BASE_CLASS_NAMES: Final = {
    0x01: "storage controller",
    0x02: "network controller",
    0x03: "GPU",
    0x04: "multimedia device",
    0x05: "memory controller",
    0x06: "bridge",
    0x08: "system peripheral",
    0x0B: "processor",
    0x0C: "serial bus",
    0x0D: "wireless controller",
    0x10: "crypto device",
    0x11: "signal processor",
    0x12: "accelerator",
}


def class_name(class_code: int) -> str:
    """Return the name of a 24-bit class code, or the code itself if it has none here."""
    return _SUBCLASS_NAMES.get(class_code >> 8) or _BASE_CLASS_NAMES.get(class_code >> 16) or f"class {class_code:06x}"

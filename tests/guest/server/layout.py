"""The server's slots and cards."""

from enum import Enum
from pathlib import Path
from typing import Final

_DISK_BYTES: Final = 64 << 20  # small, because every pull of a mirror member is followed by a full resync
DISKS: Final = ("mirror-a", "mirror-b", "data")


class Slot(Enum):
    """The root ports. The value is the physical slot number, and also the secondary bus number."""

    MIRROR_A = 1  # NVMe
    MIRROR_B = 2  # NVMe
    NIC = 3  # an e1000e that is up
    SLOW = 4  # its driver's error_detected takes a second
    PAIR = 5  # an e1000e with a second function without error handlers, on which the kernel's recovery fails
    SWITCH = 6  # two more hotplug slots, with an NVMe drive and an e1000e; last, so its bus numbers can vary

    @property
    def port(self) -> str:
        return f"0000:00:{7 + self.value:02x}.0"

    @property
    def function(self) -> str:
        """Function 0 of the card."""
        return f"0000:{self.value:02x}:00.0"

    def contains(self, function: str) -> bool:
        """Return whether a function is below this root port."""
        return min(int(function.split(":")[1], 16), Slot.SWITCH.value) == self.value


ROOT_PORTS: Final = tuple(slot.port for slot in Slot)
MIRROR_SLOTS: Final = (Slot.MIRROR_A, Slot.MIRROR_B)
SLOT_COUNT: Final = len(Slot) + 2
# What each card has once it is completely set up.
FUNCTION_COUNTS: Final = dict.fromkeys(Slot, 1) | {Slot.PAIR: 2, Slot.SWITCH: 5}
SLOTS_WITH_DISK: Final = (*MIRROR_SLOTS, Slot.SWITCH)
SLOTS_WITH_INTERFACE: Final = (Slot.NIC, Slot.PAIR, Slot.SWITCH)


def create_devices(directory: Path) -> tuple[str, ...]:
    """Create the DISKS in `directory`, and return QEMU's devices."""
    for name in DISKS:
        with (directory / name).open("wb") as file:
            file.truncate(_DISK_BYTES)
    return (
        *(_root_port(slot) for slot in Slot),
        *(f"-drive if=none,id={name}-disk,format=raw,cache=unsafe,file={directory / name}" for name in DISKS),
        _nvme("mirror-a", "slot1"),
        _nvme("mirror-b", "slot2"),
        "-netdev user,id=isolated,net=10.0.3.0/24,restrict=on",
        "e1000e,bus=slot3,id=nic,netdev=isolated,romfile=",
        "edu,bus=slot4,id=slow",
        "e1000e,bus=slot5,id=pair,addr=0.0,multifunction=on,romfile=",
        "pci-testdev,bus=slot5,id=no-handlers,addr=0.1",
        "x3130-upstream,bus=slot6,id=switch",
        "xio3130-downstream,bus=switch,id=slot21,addr=0x0,chassis=21,slot=21",
        "xio3130-downstream,bus=switch,id=slot22,addr=0x1,chassis=22,slot=22",
        _nvme("data", "slot21"),
        "e1000e,bus=slot22,id=switch-nic,romfile=",
    )


def _root_port(slot: Slot) -> str:
    number = slot.value
    # Spare bus numbers, which pciehp distributes among the downstream ports of a hot-added switch.
    reserve = ",bus-reserve=16" if slot is Slot.SWITCH else ""
    return f"pcie-root-port,id=slot{number},addr={7 + number:#x},chassis={number},slot={number}{reserve}"


def _nvme(name: str, bus: str) -> str:
    return f"nvme,bus={bus},id={name},drive={name}-disk,serial={name}"

"""Devices still work after a hold and a reset, as shown by their memory, files, interrupts and virtual functions."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode

from .guest import Guest
from .holdfast import Holdfast
from .slots import SLOT_1, reset_with_setpci

pytestmark = pytest.mark.timeout(1200)
MODE: Final = Mode.GUARD
SETTINGS: Final = {"HOLDFAST_ALLOWED_S": "40", "HOLDFAST_OWNER_S": "40"}  # many registers on an emulated CPU
DEVICES: Final = (
    "pcie-root-port,id=top,addr=0x8,chassis=1,slot=1",
    "x3130-upstream,id=switch,bus=top",
    "xio3130-downstream,id=left,bus=switch,addr=0x0,chassis=11,slot=11",
    "xio3130-downstream,id=middle,bus=switch,addr=0x1,chassis=12,slot=12",
    "xio3130-downstream,id=right,bus=switch,addr=0x2,chassis=13,slot=13",
    # QEMU's downstream port uses MSI. This root port stands in for one with MSI-X, whose vectors a reset above clears.
    "pcie-root-port,id=free,bus=switch,addr=0x3,chassis=14,slot=14",
    "memory-backend-ram,id=memory,size=4G,share=on,reserve=off",  # this does not fit below 4 GB
    "ivshmem-plain,memdev=memory,bus=left",
    "nvme-subsys,id=subsystem",
    "nvme,serial=virtual,subsys=subsystem,sriov_max_vfs=2,sriov_vq_flexible=4,sriov_vi_flexible=2,bus=middle",
)
DISK_SLOT, EMPTY_SLOT, NEW_CARD = "0000:02:02.0", "0000:02:03.0", "0000:06:00.0"
MEMORY, PHYSICAL, VIRTUAL, DISK = "0000:03:00.0", "0000:04:00.0", "0000:04:00.2", "0000:05:00.0"
# An offline virtual function reports Controller Fatal Status. If nothing responds, QEMU returns 0.
NVME_STATUS, FATAL_STATUS = 0x1C, "0x2"
_DEVICES: Final = "/sys/bus/pci/devices"
# Reads four bytes of a card's memory, after writing the given bytes, if any.
_ACCESS_SCRIPT: Final = (
    "import mmap, os, sys; name, at, new = sys.argv[1], int(sys.argv[2]), sys.argv[3].encode(); page = at % 4096;"
    "memory = memoryview(mmap.mmap(os.open(name, os.O_RDWR), 4096, offset=at - page))[page:page + 4].cast('I');"
    "new and memory.__setitem__(0, int.from_bytes(new, 'little')); print(hex(memory[0]))"
)


def access_bar(guest: Guest, function: str, bar: int, offset: int, write: str = "") -> str:
    """Return four bytes of a card's memory in hex. `write` gives four characters to write there first."""
    return guest.run(f'{sys.executable} -c "{_ACCESS_SCRIPT}" {_DEVICES}/{function}/resource{bar} {offset} "{write}"')


def block_device(guest: Guest) -> str:
    """Return the block device of the NVMe card, once its driver has registered it."""
    command = f"ls {_DEVICES}/{DISK}/nvme/*/ 2>/dev/null | grep ^nvme || true"
    return f"/dev/{guest.eventually(lambda: guest.run(command), 'the disk')}"


def hold(guest: Guest, holdfast: Holdfast) -> None:
    with holdfast.hold(SLOT_1, "--wait", "60", "--drivers", "unbind") as process:
        reset_with_setpci(guest, SLOT_1)
    assert process.code == 0, process.output


def reset(_: Guest, holdfast: Holdfast) -> None:
    for card in (MEMORY, PHYSICAL, DISK):
        code, output = holdfast.run("reset", card, "--wait", "60", "--method", "bus", "--yes")
        assert code == 0, output


@pytest.fixture(scope="module")
def disk(guest: Guest, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Insert a disk with a file on it while the kernel still drives the slots, and return the file's checksum."""
    image = tmp_path_factory.mktemp("disk") / "disk"
    with Path(image).open("wb") as file:
        file.truncate(64 << 20)
    guest.plug_disk(DISK_SLOT, image)
    guest.run(f"mkfs.ext4 -q {block_device(guest)} && mkdir -p /run/disk && mount {block_device(guest)} /run/disk")
    return guest.run("head -c 8M /dev/urandom > /run/disk/file && sha256sum < /run/disk/file && umount /run/disk")


@pytest.mark.parametrize("way", [hold, reset])
def test_p3_memory_files_and_virtual_functions_work_after(
    guest: Guest, disk: str, holdfast: Holdfast, way: Callable[[Guest, Holdfast], None]
) -> None:
    guest.run(f"setpci -s {MEMORY} COMMAND=2:2")  # no driver enables it
    assert int(guest.run(f"sed -n 3p {_DEVICES}/{MEMORY}/resource").split()[0], 16) >= 1 << 32
    written = [access_bar(guest, MEMORY, 2, offset, text) for offset, text in ((0, "low."), (3 << 30, "high"))]
    guest.run(f"echo 2 > {_DEVICES}/{PHYSICAL}/sriov_numvfs")
    guest.eventually(lambda: access_bar(guest, VIRTUAL, 0, NVME_STATUS) == FATAL_STATUS, "the virtual function")
    guest.eventually(lambda: VIRTUAL in holdfast.run("topology")[1], "the virtual function in Holdfast's eyes")

    way(guest, holdfast)

    assert [access_bar(guest, MEMORY, 2, offset) for offset in (0, 3 << 30)] == written
    assert guest.run(f"cat {_DEVICES}/{PHYSICAL}/sriov_numvfs") == "2"
    guest.eventually(lambda: access_bar(guest, VIRTUAL, 0, NVME_STATUS) == FATAL_STATUS, "the virtual function")
    assert guest.run(f"mount {block_device(guest)} /run/disk && sha256sum < /run/disk/file; umount /run/disk") == disk


def test_p4_slot_below_a_reset_switch_detects_a_new_card(guest: Guest, holdfast: Holdfast) -> None:
    assert "MSI-X: Enable+" in guest.run(f"lspci -vs {EMPTY_SLOT} 2>/dev/null")
    hold(guest, holdfast)
    guest.plug(EMPTY_SLOT)
    guest.eventually(lambda: guest.driver(NEW_CARD), "the new card")

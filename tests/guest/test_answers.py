"""What a real kernel answers where its files say nothing: who uses a disk, and who keeps AER after `pci=noaer`."""

from functools import partial
from pathlib import Path
from typing import Final

import pytest

from services.console.terminal import ExitCode
from shared.protocol.fabric import Mode

from .guest import Guest
from .holdfast import Holdfast
from .test_bed import CARD_1, CARD_2, SLOT_1, SLOT_2

pytestmark = pytest.mark.timeout(900)  # the first to run fetches the kernel
MODE: Final = Mode.GUARD
PARAMETERS: Final = "pci=noaer"
DEVICES: Final = (
    "pcie-root-port,id=slot1,addr=0x8,chassis=1,slot=1",
    "pcie-root-port,id=slot2,addr=0x9,chassis=2,slot=2",
)
DISK_SIZE: Final = 64 << 20


def is_driven(guest: Guest, disk: str) -> bool:
    return guest.driver(disk) == "nvme"


def test_the_disk_with_the_log_of_a_filesystem_is_not_reset(guest: Guest, holdfast: Holdfast, tmp_path: Path) -> None:
    for name, slot, card in (("data", SLOT_1, CARD_1), ("log", SLOT_2, CARD_2)):
        disk = tmp_path / name
        disk.write_bytes(bytes(DISK_SIZE))
        guest.plug_disk(slot, disk)
        guest.eventually(partial(is_driven, guest, card), "the disk's driver")
    data, log = (guest.run(f"cd /sys/bus/pci/devices/{card}/nvme/*/ && ls -d nvme*") for card in (CARD_1, CARD_2))
    guest.run(f"mkfs.ext4 -q -b 4096 -O journal_dev /dev/{log}")
    guest.run(f"mkfs.ext4 -q -b 4096 -J device=/dev/{log} /dev/{data}")
    guest.run(f"mkdir -p /run/data && mount /dev/{data} /run/data")

    for slot, named in {SLOT_1: "/run/data", SLOT_2: f"{log} is held open exclusively"}.items():
        code, said = holdfast.run("hold", slot, "--drivers", "unbind", "--", "true")
        assert code == ExitCode.POLICY, said
        assert named in said

    guest.run("umount /run/data")
    code, said = holdfast.run("hold", SLOT_2, "--drivers", "unbind", "--", "true")
    assert code == 0, said


def test_p4_a_hold_of_a_slot_whose_card_was_taken_out_before_finds_nothing_removed(
    guest: Guest, holdfast: Holdfast
) -> None:
    guest.take_out(SLOT_2)
    code, said = holdfast.run("hold", SLOT_2, "--drivers", "unbind", "--wait", "60", "--", "true")
    assert code == 0, said

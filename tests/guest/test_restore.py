"""A recovery restores every register that a reset clears on QEMU's devices, which are independent of our tables."""

import sys
from typing import Final

import pytest

from .guest import Guest
from .holdfast import REPOSITORY
from .slots import SLOT_1

pytestmark = pytest.mark.timeout(900)
PARAMETERS: Final = "pcie_ports=compat"  # no pciehp, so nothing else reacts to the link-down
DEVICES: Final = (
    "pcie-root-port,id=top,addr=0x8,chassis=1,slot=1",
    "x3130-upstream,id=switch,bus=top",
    "xio3130-downstream,id=left,bus=switch,addr=0x0,chassis=11,slot=11",
    "xio3130-downstream,id=right,bus=switch,addr=0x1,chassis=12,slot=12",
    "virtio-rng-pci,bus=left",
    "pci-testdev,bus=right,membar=8G",  # this does not fit below 4 GB
)
SUBTREE: Final = (SLOT_1, "0000:01:00.0", "0000:02:00.0", "0000:02:01.0", "0000:03:00.0", "0000:04:00.0")


def test_p3_a_card_above_4_gb_behind_a_switch_is_reached_after_a_reset(guest: Guest) -> None:
    code, output = guest.start(f"cd {REPOSITORY} && {sys.executable} -m tests.guest.restore_check {SLOT_1}").wait(600)
    memory, *rest = output.splitlines()
    assert code == 0, output
    assert int(memory.rpartition(" ")[2], 16) >= 1 << 32
    assert sorted(rest) == [f"{function} recovered" for function in SUBTREE]

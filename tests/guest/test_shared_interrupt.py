"""The deadlock between two removals is prevented on ports that share an INTx line, with forced interrupt threading."""

import time
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode

from .conftest import SLOTS
from .guest import Guest
from .hangs import REMOVAL_GAP_S, assert_host_recovers
from .holdfast import Holdfast
from .slots import CARD_1, CARD_2, SLOT_1
from .vfio_holder import start_vfio_holder

pytestmark = pytest.mark.timeout(900)
MODE: Final = Mode.GUARD
SLOT_2: Final = "0000:00:0c.0"  # q35 gives every fourth device the same line
DEVICES: Final = (
    "intel-iommu",
    *SLOTS[:2],
    "pcie-root-port,id=slot2,addr=0xc,chassis=2,slot=2",
    "e1000e,bus=slot2,id=slot2-card,romfile=",
)
PARAMETERS: Final = "intel_iommu=on iommu=pt pcie_pme=nomsi threadirqs"


def test_only_the_card_that_waits_for_the_lock_is_unbound(guest: Guest, holdfast: Holdfast) -> None:
    (line,) = {guest.run(f"cat /sys/bus/pci/devices/{port}/irq") for port in (SLOT_1, SLOT_2)}
    assert guest.run(f"cat /proc/[0-9]*/comm 2>/dev/null | grep -c irq/{line}-s-pciehp") == "2"
    program = start_vfio_holder(guest, CARD_1, CARD_2)
    guest.run("".join(f"echo bus > /sys/bus/pci/devices/{card}/reset_method; " for card in (CARD_1, CARD_2)))

    guest.pull(SLOT_1)
    time.sleep(REMOVAL_GAP_S)
    guest.pull(SLOT_2)

    def prevented(port: str) -> bool:
        return any(
            event["data"].get("kind") == "removals_about_to_hang" for event in holdfast.run_json("history", port)
        )

    guest.eventually(lambda: prevented(SLOT_2), "the prevented deadlock")
    assert not prevented(SLOT_1)
    assert_host_recovers(guest, program)

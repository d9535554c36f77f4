"""One lease over a switch: pciehp is unbound from the slots below it too, and everything is restored top down."""

from typing import Final

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode

from .guest import Guest, config_diff
from .holdfast import Holdfast
from .slots import SLOT_1, reset_with_setpci
from .vfio_holder import start_vfio_holder

pytestmark = pytest.mark.timeout(900)
MODE: Final = Mode.GUARD
PARAMETERS: Final = "intel_iommu=on iommu=pt"
DEVICES: Final = (
    "intel-iommu",
    "pcie-root-port,id=top,addr=0x8,chassis=1,slot=1",
    "x3130-upstream,id=switch,bus=top",
    "xio3130-downstream,id=left,bus=switch,addr=0x0,chassis=11,slot=11",
    "xio3130-downstream,id=right,bus=switch,addr=0x1,chassis=12,slot=12",
    "e1000e,bus=left,id=left-card,romfile=",
    "e1000e,bus=right,id=right-card,romfile=",
)
SERVICES: Final = (f"{SLOT_1}:pcie004", "0000:02:00.0:pcie204", "0000:02:01.0:pcie204")
CARDS: Final = ("0000:03:00.0", "0000:04:00.0")
BELOW: Final = ("0000:01:00.0", "0000:02:00.0", "0000:02:01.0", *CARDS)

SLOT_STATUS: Final = "0xaa"


def test_p3_a_reset_above_a_switch_keeps_both_cards(guest: Guest, holdfast: Holdfast) -> None:
    devices = [guest.inode(function) for function in BELOW]
    configs = {function: guest.config(function) for function in BELOW}
    assert [guest.service_driver(service) for service in SERVICES] == ["pciehp"] * 3

    with holdfast.hold(SLOT_1, "--drivers", "unbind") as hold:
        assert [guest.service_driver(service) for service in SERVICES] == [None] * 3
        reset_with_setpci(guest, SLOT_1)

    assert hold.code == 0, hold.output
    assert [guest.inode(function) for function in BELOW] == devices
    changed = {
        (function, offset) for function in BELOW for offset in config_diff(configs[function], guest.config(function))
    }
    assert changed <= {(port, SLOT_STATUS) for port in BELOW}, (
        "more than the command with which pciehp begins has latched"
    )
    assert [guest.driver(card) for card in CARDS] == ["e1000e"] * 2
    assert [guest.service_driver(service) for service in SERVICES] == ["pciehp"] * 3


def test_p2_port_is_rebound_after_the_removal_of_its_switch_finishes(guest: Guest, holdfast: Holdfast) -> None:
    """Otherwise pciehp would find a new card and wait for the removal, which in turn waits for pciehp."""
    switch, left = BELOW[0], BELOW[1]
    guest.eject(left)
    program = start_vfio_holder(guest, CARDS[1])
    with holdfast.hold(left, "--drivers", "unbind"):
        guest.plug(left)
        guest.start(f"echo 1 > /sys/bus/pci/devices/{switch}/remove")
    guest.run(f"kill -9 {program.pid}")

    guest.eventually(lambda: switch not in guest.functions(), "the switch is removed")
    guest.run("echo 1 > /sys/bus/pci/rescan")
    guest.eventually(lambda: [guest.driver(card) for card in CARDS] == ["e1000e"] * 2, "both cards have drivers")
    assert [guest.service_driver(service) for service in SERVICES] == ["pciehp"] * 3


def test_p2_port_removed_during_a_hold_leaves_no_lease_and_is_reported(guest: Guest, holdfast: Holdfast) -> None:
    with holdfast.hold(BELOW[1], "--drivers", "unbind") as hold:
        guest.press_button(SLOT_1)  # the kernel removes the whole switch
        guest.eventually(lambda: CARDS[1] not in guest.functions(), "the removal of the switch")

    assert hold.code == ExitCode.ABSENT, hold.output
    assert holdfast.run_json("lease", "list") == []
    code, output = holdfast.run("doctor")
    assert code == 0, output

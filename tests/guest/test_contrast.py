"""Compare a deliberate link-down on the kernel alone with the same under a hold."""

from typing import Final

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode

from .guest import Guest, config_diff
from .holdfast import Holdfast
from .kernels import Kernel
from .links import LinkPorts
from .packages import UnavailableError
from .slots import CARD_1, SLOT_1, reset_with_setpci

pytestmark = pytest.mark.timeout(900)
MODE: Final = Mode.GUARD
HOTPLUG: Final = "/sys/bus/pci_express/drivers/pciehp"


@pytest.fixture(scope="module")
def link(guest: Guest, kernel: Kernel) -> LinkPorts:
    """The first slot, with a link that goes down."""
    try:
        ports = LinkPorts(guest, kernel, SLOT_1)
    except UnavailableError as missing:
        pytest.skip(str(missing))
    ports.enumerate()
    guest.eventually(lambda: guest.driver(CARD_1) == "e1000e", "the card's driver")
    return ports


@pytest.mark.usefixtures("link")
def test_kernel_treats_a_setpci_reset_as_a_removal(guest: Guest) -> None:
    before = guest.inode(CARD_1)
    reset_with_setpci(guest, SLOT_1)
    guest.eventually(lambda: guest.inode(CARD_1) not in {before, None}, "another device in the place of the first")
    guest.eventually(lambda: guest.driver(CARD_1) == "e1000e", "its driver")


def test_p3_p4_under_a_hold_a_reset_keeps_the_device_and_a_pulled_card_is_gone(
    guest: Guest, link: LinkPorts, holdfast: Holdfast
) -> None:
    before, config = guest.inode(CARD_1), guest.config(CARD_1)
    with holdfast.hold(SLOT_1, "--drivers", "unbind") as hold:
        reset_with_setpci(guest, SLOT_1)
    assert hold.code == 0, hold.output
    assert guest.inode(CARD_1) == before is not None
    assert config_diff(config, guest.config(CARD_1)) == {}

    with holdfast.hold(SLOT_1, "--drivers", "unbind") as hold:
        link.act("pull", SLOT_1)
    assert hold.code == ExitCode.ABSENT, hold.output
    guest.eventually(lambda: CARD_1 not in guest.functions(), "the card's removal")
    link.act("seat", SLOT_1)
    guest.eventually(lambda: guest.driver(CARD_1) == "e1000e", "the driver of the card that is back")


@pytest.mark.usefixtures("link")
def test_without_its_hotplug_driver_the_kernel_keeps_the_device(guest: Guest) -> None:
    before = guest.inode(CARD_1)
    guest.run(f"echo {SLOT_1}:pcie004 > {HOTPLUG}/unbind")
    reset_with_setpci(guest, SLOT_1)
    guest.run(f"echo {SLOT_1}:pcie004 > {HOTPLUG}/bind; sleep 1")
    assert guest.inode(CARD_1) == before is not None


def test_the_kernel_loses_a_device_that_its_port_has_contained(guest: Guest, link: LinkPorts) -> None:
    before = guest.inode(CARD_1)
    link.act("dpc", SLOT_1)
    guest.eventually(lambda: guest.inode(CARD_1) != before, "the loss of the device")

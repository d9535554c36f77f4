"""Run the hardware conformance suite in the guest, against the fabric's Linux backend on a real kernel."""

import sys

import pytest

from tests.conformance.hardware.testbeds import MAY_CHANGE

from .guest import Guest
from .holdfast import REPOSITORY
from .slots import CARD_1, SLOT_1

pytestmark = pytest.mark.timeout(900)
SUITE = f"{sys.executable} -m pytest -p no:cacheprovider tests/conformance/hardware -k 'this and host'"


def test_linux_backend_passes_the_hardware_conformance_suite(guest: Guest) -> None:
    guest.eventually(lambda: guest.driver(CARD_1), "the card's driver")
    before = guest.inode(CARD_1)
    code, output = guest.start(f"cd {REPOSITORY} && {SUITE}", **{MAY_CHANGE: "1"}).wait(600)
    assert code == 0, output
    assert "6 passed, 1 skipped" in output
    assert guest.inode(CARD_1) == before
    assert guest.service_driver(f"{SLOT_1}:pcie004") == "pciehp"

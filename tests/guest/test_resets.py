"""A card is reset through sysfs in a loop while Holdfast unbinds and rebinds pciehp on its port."""

from collections.abc import Iterator
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode

from .guest import Guest
from .holdfast import Holdfast
from .slots import CARD_1, HOTPLUG_1, SLOT_1

pytestmark = pytest.mark.timeout(1800)
MODE: Final = Mode.GUARD
PARAMETERS: Final = "slub_debug=FZP,kmalloc-*"  # detects a use after free at once
ROUNDS: Final = 3  # without protection the kernel crashed within six
_METHODS: Final = f"/sys/bus/pci/devices/{CARD_1}/reset_method"
_FAULTS: Final = "BUG|Poison|Redzone|general protection"


@pytest.fixture
def resets(guest: Guest) -> Iterator[None]:
    """Reset the card in a loop."""
    guest.run(f"rm -f /run/enough; echo bus > {_METHODS}")
    loop = guest.start(
        f"while [ ! -e /run/enough ]; do echo 1 > /sys/bus/pci/devices/{CARD_1}/reset; sleep 0.05; done 2>/dev/null; "
        "true"
    )
    yield
    guest.run("touch /run/enough")
    loop.wait()


@pytest.mark.usefixtures("resets")
def test_pciehp_is_unbound_and_rebound_only_between_resets(guest: Guest, holdfast: Holdfast) -> None:
    for _ in range(ROUNDS):
        with holdfast.hold(SLOT_1, "--drivers", "unbind"):
            assert guest.service_driver(HOTPLUG_1) is None
        code, output = holdfast.run("reset", CARD_1, "--method", "bus", "--yes")
        assert code == 0, output
        guest.eventually(lambda: guest.service_driver(HOTPLUG_1) == "pciehp", "the slot's driver")

    assert guest.run(f"dmesg | grep -E '{_FAULTS}' || true") == ""
    assert guest.run(f"cat {_METHODS}") == "bus"
    assert guest.driver(CARD_1) == "e1000e"

"""Run the scenarios of known Linux bugs, in tests/scenarios/host, on a real kernel as well as on the simulator."""

from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode
from tests.scenarios.files import HOST_FILES, assert_passes

from .guest import Guest
from .holdfast import Holdfast
from .lab import guest_lab_factory

pytestmark = pytest.mark.timeout(900)
MODE: Final = Mode.OWN
OWN: Final = ("0000:00:08.0", "0000:00:09.0", "0000:00:0a.0")
# The same topology as tests/scenarios/host/host.toml.
DEVICES: Final = (
    "pcie-root-port,id=slot1,addr=0x8,chassis=1,slot=1",
    "virtio-rng-pci,bus=slot1,id=slot1-card,aer=on",
    "pcie-root-port,id=slot2,addr=0x9,chassis=2,slot=2",
    "virtio-rng-pci,bus=slot2,id=slot2-first,addr=0x0.0,multifunction=on,aer=on",
    "virtio-rng-pci,bus=slot2,id=slot2-second,addr=0x0.1,aer=on",
    "pcie-root-port,id=slot3,addr=0xa,chassis=3,slot=3",
    "x3130-upstream,id=switch,bus=slot3",
    "xio3130-downstream,id=left,bus=switch,addr=0x0,chassis=11,slot=11",
    "xio3130-downstream,id=right,bus=switch,addr=0x1,chassis=12,slot=12",
    "virtio-rng-pci,bus=left,id=left-card,aer=on",
    "virtio-rng-pci,bus=right,id=right-card,aer=on",
)
SETTINGS: Final = {
    "HOLDFAST_RECONCILE_S": "2",
    "HOLDFAST_BUTTON_S": "2",
    "HOLDFAST_STORM_RECOVERIES": "100",  # all scenarios use the same ports
    "HOLDFAST_OWNER_S": "4",  # for the successor of a killed service
}
CARD_BY_PORT: Final = {"0000:00:08.0": "0000:01:00.0"}


@pytest.mark.parametrize("name", HOST_FILES)
async def test_scenario_passes_on_a_real_kernel(name: str, guest: Guest, holdfast: Holdfast) -> None:
    await assert_passes(name, factory=guest_lab_factory(holdfast, guest, CARD_BY_PORT, SETTINGS))

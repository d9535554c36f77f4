"""In mode protect, `power off` of a card that the kernel no longer lists cuts its power, and does not bring it back."""

import time

import pytest

from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode

from .holdfast import run_holdfast
from .links import LinkPorts
from .slots import CARD_1, CARD_2, SLOT_1, SLOT_2

pytestmark = pytest.mark.timeout(900)
DEVICES = (
    "pcie-root-port,id=slot1,addr=0x8,chassis=1,slot=1",
    "e1000e,bus=slot1,id=slot1-card,romfile=",
    "pcie-root-port,id=slot2,addr=0x9,chassis=2,slot=2",
    "e1000e,bus=slot2,id=slot2-card,romfile=",
)


@pytest.fixture(scope="module")
def links(guest, kernel):
    ports = LinkPorts(guest, kernel, SLOT_1, SLOT_2, power=(SLOT_1,), pins=(SLOT_1, SLOT_2))
    ports.enumerate()
    guest.eventually(lambda: guest.driver(CARD_1) == guest.driver(CARD_2) == "e1000e", "the drivers")
    return ports


@pytest.fixture(scope="module")
def holdfast(guest, links, nats_server, tmp_path_factory):
    del links  # the ports must have their final registers before the fabric reads them
    with run_holdfast(guest, nats_server, Mode.PROTECT, "power-off", tmp_path_factory.mktemp("holdfast")) as services:
        yield services


@pytest.mark.parametrize(("port", "card"), [(SLOT_1, CARD_1), (SLOT_2, CARD_2)], ids=["power controller", "none"])
def test_card_that_was_removed_through_sysfs_after_a_recovery(guest, links, holdfast, port, card):
    holdfast.wait_for_slots(port)
    links.act("dpc", port)
    guest.eventually(
        lambda: any(event["what"] == EventType.DEVICE_KEPT for event in holdfast.run_json("history", port)),
        "the recovery",
    )
    guest.run(f"echo 1 > /sys/bus/pci/devices/{card}/remove")

    def read_state():
        return holdfast.run_json("power", "off", port, "--dry-run")[0]["state"]

    guest.eventually(lambda: guest.inode(card) is None and read_state() == "off", "the removal")
    probes = guest.run(f"dmesg | grep -c 'pci {card}: \\['")
    rows = holdfast.run("history", card)[1].count("powered off by request")
    code, output = holdfast.run("power", "off", port, "--yes")
    assert (code, "no power controller" in output) == (0, port == SLOT_2), output
    time.sleep(5)
    assert guest.run(f"dmesg | grep -c 'pci {card}: \\['") == probes
    control = int(guest.run(f"setpci -s {port} CAP_EXP+18.w"), 16)
    assert port == SLOT_2 or control & reg.SlotControl.POWER_OFF
    assert holdfast.run("history", card)[1].count("powered off by request") == rows + 1
    assert (result := holdfast.run("power", "on", port))[0] == 0, result
    guest.eventually(lambda: guest.driver(card) == "e1000e", "the driver")

"""Mode own: Holdfast drives some root ports with their subtrees, and the kernel drives the others."""

import signal
import sys
from functools import partial
from typing import Any, Final

import pytest

from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode

from .conftest import SLOTS
from .guest import Guest
from .holdfast import Holdfast
from .slots import CARD_1, CARD_2, SLOT_1, SLOT_2

pytestmark = pytest.mark.timeout(900)
MODE: Final = Mode.OWN
SLOT_3, CARD_3 = "0000:00:0a.0", "0000:03:00.0"
OWN: Final = (SLOT_1, SLOT_3)
DEVICES: Final = (
    *SLOTS,
    "pcie-root-port,id=slot3,addr=0xa,chassis=3,slot=3",
    # Its errors reach the port above. Those of QEMU's e1000e do not, and overwrite its serial number.
    "virtio-rng-pci,bus=slot3,id=slot3-card,aer=on",
)
HOTPLUG_1, HOTPLUG_2 = f"{SLOT_1}:pcie004", f"{SLOT_2}:pcie004"
AER_1: Final = f"{SLOT_1}:pcie002"
MALFORMED_TLP: Final = 0x40000


def events_of_type(holdfast: Holdfast, event_type: EventType, count: int) -> list[dict[str, Any]]:
    """Return the events of this type if there are at least `count`, else an empty list."""
    events = [event for event in holdfast.run_json("history", SLOT_3) if event["what"] == event_type]
    return events if len(events) >= count else []


def test_only_the_configured_ports_are_unbound_from_the_kernel(guest: Guest, holdfast: Holdfast) -> None:
    assert (guest.service_driver(HOTPLUG_1), guest.service_driver(AER_1)) == (None, None)
    assert guest.service_driver(HOTPLUG_2) == "pciehp"
    assert guest.driver(CARD_1) == "e1000e"
    for command in ("doctor", "audit"):
        code, output = holdfast.run(command)
        assert code == 0, output


def test_button_removes_a_card_and_the_next_card_comes_up(guest: Guest, holdfast: Holdfast) -> None:
    guest.eject(SLOT_1)
    guest.eventually(lambda: CARD_1 not in guest.functions(), "the card's removal")

    guest.plug(SLOT_1)
    guest.eventually(lambda: guest.driver(CARD_1) == "e1000e", "the next card's driver")
    guest.eventually(lambda: f"{SLOT_1}  1     on" in holdfast.run("status")[1], "the slot's state")


def test_a_fatal_error_is_recovered_and_the_device_reports_the_next_one(guest: Guest, holdfast: Holdfast) -> None:
    device = guest.inode(CARD_3)
    for count in (1, 2):
        guest.inject_hardware_error(CARD_3, MALFORMED_TLP)
        recovered = partial(events_of_type, holdfast, EventType.RECOVERY_CLOSED, count)
        closed = guest.eventually(recovered, f"recovery {count}")[-1]
        assert closed["cause"] == "aer_fatal"
        assert closed["data"]["verdicts"][CARD_3] == "rebound"
    assert (guest.inode(CARD_3), guest.driver(CARD_3)) == (device, "virtio-pci")


@pytest.mark.parametrize(
    ("service", "point"),
    [
        ("hotplug", "device.removed:kill"),
        ("hotplug", "link.up:kill"),
        ("fabric", "ledger.command_started:kill@2"),
        ("fabric", "lease.executed:kill@4"),
    ],
)
def test_p2_power_change_completes_after_a_service_dies(
    guest: Guest, holdfast: Holdfast, service: str, point: str
) -> None:
    holdfast.kill(service)
    holdfast.start(service, failpoints=point)

    def set_power(state: str) -> bool:
        holdfast.restart_if_dead(service)
        return holdfast.run("power", state, SLOT_1, "--yes", "--timeout", "15")[0] == 0

    guest.eventually(partial(set_power, "off"), "the slot is off")  # QEMU removes the card here
    assert CARD_1 not in guest.functions()
    guest.plug(SLOT_1)
    guest.eventually(partial(set_power, "on"), "the slot is on")
    assert guest.driver(CARD_1) == "e1000e"


def test_p2_exec_stop_post_returns_the_ports_of_a_killed_fabric(guest: Guest, holdfast: Holdfast) -> None:
    holdfast.kill("fabric")
    assert guest.service_driver(HOTPLUG_1) is None
    holdfast.put_back()
    assert (guest.service_driver(HOTPLUG_1), guest.service_driver(AER_1)) == ("pciehp", "aer")
    holdfast.start("fabric")
    assert guest.service_driver(HOTPLUG_1) is None


def test_hotplug_still_works_on_the_kernels_slot(guest: Guest) -> None:
    guest.plug(SLOT_2)
    guest.eventually(lambda: guest.driver(CARD_2) == "e1000e", "the new card's driver")
    guest.eject(SLOT_2)


def test_stopped_fabric_returns_its_ports(guest: Guest, holdfast: Holdfast) -> None:
    device = guest.inode(CARD_1)
    holdfast.kill("fabric", signal.SIGTERM)

    assert (guest.service_driver(HOTPLUG_1), guest.service_driver(AER_1)) == ("pciehp", "aer")
    assert (guest.inode(CARD_1), guest.driver(CARD_1)) == (device, "e1000e")


def test_up_takes_the_given_ports_and_returns_them(guest: Guest) -> None:
    """It runs its own NATS server, as on a host without any other Holdfast service."""
    up = guest.start(
        f"exec {sys.executable} -m holdfast.services.console up --real --own {SLOT_1} --port 0 --state /run/up 2>&1"
    )
    guest.eventually(lambda: guest.service_driver(HOTPLUG_1) is None, "the port is taken")
    guest.eventually(lambda: guest.run("pgrep -f '[-]m holdfast.services.hotplug' || true"), "who drives it")
    guest.run("pkill -INT -f '[-]m holdfast.services.console up'")
    _, output = up.wait()
    assert (guest.service_driver(HOTPLUG_1), guest.driver(CARD_1)) == ("pciehp", "e1000e"), output

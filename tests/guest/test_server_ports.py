"""Holds and resets on a real kernel, at a slot that acpiphp controls and at a slot without hotplug that has DPC."""

import json
import time
from collections.abc import Iterator
from typing import Final

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Mode
from tests.conftest import NatsServer

from .guest import Guest
from .holdfast import Holdfast, run_holdfast
from .kernels import Kernel
from .links import LinkPorts, set_parameters
from .slots import CARD_1, CARD_2, SLOT_1, SLOT_2

pytestmark = pytest.mark.timeout(900)
FORCE_NATIVE: Final = False
DEVICES: Final = (
    "-global ICH9-LPC.acpi-pci-hotplug-with-bridge-support=on",
    "pcie-root-port,id=slot1,addr=0x8,chassis=1,slot=1",
    "e1000e,bus=slot1,id=slot1-card,romfile=",
    "pcie-root-port,id=slot2,addr=0x9,chassis=2,slot=2,hotplug=off",
    "e1000e,bus=slot2,id=slot2-card,romfile=",
    "pcie-root-port,id=slot3,addr=0xa,chassis=3,slot=3,hotplug=off",
    "-blockdev driver=null-co,node-name=disk,size=67108864,read-zeroes=on",
    "nvme,bus=slot3,drive=disk,serial=disk",
)
LINK_BACK_S: Final = 1.5  # link_ports drops the link for one second
CONTAINED: Final = "DPC: containment event"


@pytest.fixture(scope="module")
def links(guest: Guest, kernel: Kernel) -> LinkPorts:
    ports = LinkPorts(guest, kernel, SLOT_2)
    set_parameters(guest, "link_ports", surprise_down=1)
    ports.enumerate()
    guest.eventually(lambda: guest.driver(CARD_2) == "e1000e", "the card's driver")
    return ports


@pytest.fixture(scope="module")
def holdfast(
    guest: Guest, links: LinkPorts, nats_server: NatsServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Holdfast]:
    del links  # the ports must have their final registers before the fabric reads them
    with run_holdfast(guest, nats_server, Mode.GUARD, "server-ports", tmp_path_factory.mktemp("holdfast")) as services:
        yield services


def armed_reactions(guest: Guest) -> tuple[bool, bool]:
    """Return whether Surprise Down and DPC are armed at the slot without hotplug."""
    mask, control = (int(word, 16) for word in guest.run(f"setpci -s {SLOT_2} ECAP_AER+8.l ECAP001d+6.w").split())
    return not mask & reg.Uncorrectable.SURPRISE_DOWN, bool(control & reg.DpcControl.TRIGGER_ON_FATAL)


def test_a_slot_of_acpiphp_is_reset_but_held_only_with_an_override(guest: Guest, holdfast: Holdfast) -> None:
    assert "acpiphp: Slot" in guest.dmesg()
    before = guest.run(f"setpci -s {SLOT_1} CAP_EXP+18.w")

    code, output = holdfast.run("hold", CARD_1, "--drivers", "unbind", "--", "true")
    assert (code, "acpiphp" in output) == (ExitCode.POLICY, True), output
    with holdfast.hold(CARD_1, "--drivers", "unbind", "--override", "hotplug") as hold:
        assert guest.run(f"setpci -s {SLOT_1} CAP_EXP+18.w") == before
    assert (hold.code, f"not masked: hotplug on {SLOT_1}" in hold.output) == (0, True), hold.output

    code, output = holdfast.run("reset", CARD_1, "--method", "bus", "--yes")
    assert code == ExitCode.OK, output
    assert guest.driver(CARD_1) == "e1000e"


def test_a_dry_run_refuses_only_the_reset_that_would_break_an_open_disk(guest: Guest, holdfast: Holdfast) -> None:
    guest.run("(sleep 600 < /dev/nvme0n1 > /dev/null 2>&1 &)")
    for method, expected in (("kernel", ExitCode.OK), ("bus", ExitCode.POLICY)):
        code, output = holdfast.run("reset", "nvme0n1", "--method", method, "--dry-run")
        assert code == expected, output


def test_a_hold_keeps_dpc_from_containing_a_link_drop_in_a_slot_without_hotplug(
    guest: Guest, links: LinkPorts, holdfast: Holdfast
) -> None:
    assert guest.service_driver(f"{SLOT_2}:pcie008") == "dpc"
    assert armed_reactions(guest) == (True, True)
    code, output = holdfast.run("hold", CARD_2, "--drivers", "unbind", "--dry-run", "--json")
    assert code == ExitCode.OK, output
    assert [reaction["kind"] for reaction in json.loads(output)["masked"]] == ["surprise-down", "dpc"]

    with holdfast.hold(CARD_2, "--drivers", "unbind") as hold:
        assert armed_reactions(guest) == (False, False)
        links.act("drop", SLOT_2)
        time.sleep(LINK_BACK_S)
    assert (hold.code, "not masked" in hold.output) == (0, False), hold.output
    assert armed_reactions(guest) == (True, True)
    assert CONTAINED not in guest.dmesg()
    assert guest.driver(CARD_2) == "e1000e"

    links.act("drop", SLOT_2)
    guest.eventually(lambda: CONTAINED in guest.dmesg(), "the containment of the same drop without a hold")

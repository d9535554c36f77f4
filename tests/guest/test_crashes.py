"""Whichever process dies while pciehp is unbound, pciehp is rebound and the device is restored (P2, P3)."""

import signal
from typing import Final, NamedTuple

import pytest

from holdfast.shared.protocol.fabric import Mode

from .guest import Guest
from .holdfast import Holdfast
from .slots import CARD_1, SLOT_1, reset_with_setpci

pytestmark = pytest.mark.timeout(900)
MODE: Final = Mode.GUARD


class SlotSnapshot(NamedTuple):
    """The state that must be the same after a crash."""

    hotplug: str | None
    driver: str | None
    device: int | None
    config: bytes


def snapshot(guest: Guest) -> SlotSnapshot:
    """Read the state of the slot and its card."""
    hotplug = guest.service_driver(f"{SLOT_1}:pcie004")
    return SlotSnapshot(hotplug, guest.driver(CARD_1), guest.inode(CARD_1), guest.config(CARD_1))


def test_p2_slot_is_restored_after_the_hold_client_dies(guest: Guest, holdfast: Holdfast) -> None:
    before = snapshot(guest)
    with holdfast.hold(SLOT_1, "--drivers", "unbind") as hold:
        reset_with_setpci(guest, SLOT_1)
        hold.kill()
    guest.eventually(lambda: snapshot(guest) == before, "what was there before the hold")


def test_p2_a_hold_ends_without_its_coordinator(guest: Guest, holdfast: Holdfast) -> None:
    before = snapshot(guest)
    with holdfast.hold(SLOT_1, "--drivers", "keep"):
        reset_with_setpci(guest, SLOT_1)
        holdfast.kill("coordinator")
    guest.eventually(lambda: snapshot(guest) == before, "what was there before the hold")
    holdfast.start("coordinator")


def test_p2_restarted_fabric_rebinds_what_it_unbound(guest: Guest, holdfast: Holdfast) -> None:
    before = snapshot(guest)
    with holdfast.hold(SLOT_1, "--drivers", "keep"):
        reset_with_setpci(guest, SLOT_1)
        holdfast.kill("fabric")
        assert snapshot(guest).hotplug is None
        holdfast.start("fabric")
    guest.eventually(lambda: snapshot(guest) == before, "what was there before the hold")


def test_p2_fabric_alone_restores_the_slot_after_everything_died(guest: Guest, holdfast: Holdfast) -> None:
    before = snapshot(guest)
    with holdfast.hold(SLOT_1, "--drivers", "keep") as hold:
        reset_with_setpci(guest, SLOT_1)
        for service in ("coordinator", "fabric"):
            holdfast.kill(service)
        hold.kill()
    holdfast.start("fabric")
    guest.eventually(lambda: snapshot(guest) == before, "what was there before the hold")
    holdfast.start("coordinator")


def test_p2_stop_during_a_hold_restores_the_slot(guest: Guest, holdfast: Holdfast) -> None:
    """As in an upgrade: all services are stopped and new ones are started."""
    before = snapshot(guest)
    with holdfast.hold(SLOT_1, "--drivers", "unbind") as hold:
        reset_with_setpci(guest, SLOT_1)
        for service in ("coordinator", "fabric"):
            holdfast.kill(service, signal.SIGTERM)
        hold.kill()
    holdfast.start("fabric", "coordinator")
    guest.eventually(lambda: snapshot(guest) == before, "what was there before the hold")

"""A fault that hangs a Linux host permanently, unless Holdfast runs in mode guard.

One process has two cards open through VFIO. Both cards are removed, and then the process exits.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import pytest

from holdfast.shared.protocol.events import EventType
from tests.guest.guest import Guest, Process
from tests.guest.hangs import REMOVAL_GAP_S, assert_host_recovers
from tests.guest.holdfast import Holdfast
from tests.guest.slots import CARD_1, CARD_2, SLOT_1, SLOT_2
from tests.guest.vfio_holder import start_vfio_holder

pytestmark = pytest.mark.timeout(900)
CARD_BY_PORT: Final = {SLOT_1: CARD_1, SLOT_2: CARD_2}


def by_buttons(guest: Guest) -> None:
    """Remove both cards with their attention buttons."""
    guest.press_button(SLOT_1)
    time.sleep(REMOVAL_GAP_S)
    guest.press_button(SLOT_2)


def by_sysfs(guest: Guest) -> None:
    """Remove one card through sysfs and the other with its button."""
    guest.start(f"echo 1 > /sys/bus/pci/devices/{CARD_1}/remove")
    time.sleep(REMOVAL_GAP_S)
    guest.press_button(SLOT_2)


def by_pulling(guest: Guest) -> None:
    """Surprise-remove both cards."""
    guest.pull(SLOT_1)
    time.sleep(REMOVAL_GAP_S)
    guest.pull(SLOT_2)


def prevented_hangs(holdfast: Holdfast, skip: int) -> list[dict[str, Any]]:
    """Return the findings about prevented hangs, without the first `skip`."""
    findings = [
        event
        for event in holdfast.run_json("history", SLOT_2)
        if event["what"] == EventType.FINDING_MADE and event["data"]["kind"] == "removals_about_to_hang"
    ]
    return findings[skip:]


@pytest.fixture
def program(guest: Guest) -> Process:
    """A process that has both cards open. They support only bus resets."""
    for port, card in CARD_BY_PORT.items():
        if not guest.cards_in(port):
            guest.plug(port)
        guest.eventually(lambda card=card: guest.driver(card), "the card's driver")  # type: ignore[misc]
    program = start_vfio_holder(guest, *CARD_BY_PORT.values())
    guest.run("".join(f"echo bus > /sys/bus/pci/devices/{card}/reset_method; " for card in CARD_BY_PORT.values()))
    return program


@pytest.mark.parametrize("take_out", [by_buttons, by_sysfs, by_pulling])
def test_both_cards_are_removed_when_their_process_exits(
    guest: Guest, holdfast: Holdfast, program: Process, take_out: Callable[[Guest], None]
) -> None:
    before = len(prevented_hangs(holdfast, 0))
    take_out(guest)
    (finding,) = guest.eventually(partial(prevented_hangs, holdfast, before), "the hang that is prevented")
    assert f"({program.pid})" in str(finding["data"]["details"])
    guest.eventually(lambda: f"({program.pid})" in holdfast.run("status")[1], "the program in the slot's state")
    assert_host_recovers(guest, program)


@pytest.mark.parametrize("service", ["kernel", "fabric"])
@pytest.mark.parametrize("begun", [False, True], ids=["before the rescue", "in the middle of it"])
def test_the_host_is_rescued_when_a_service_dies(
    guest: Guest, holdfast: Holdfast, program: Process, service: str, begun: bool
) -> None:
    is_unbinding = partial(guest.run, "pgrep -f '[v]fio-pci/unbind' || true")
    by_buttons(guest)
    if begun:
        guest.eventually(is_unbinding, "the rescue")
    holdfast.kill(service)
    holdfast.start(service)
    guest.eventually(is_unbinding, "the rescue")
    assert_host_recovers(guest, program)

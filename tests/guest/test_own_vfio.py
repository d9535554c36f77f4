"""Mode own: a card stays powered until the process that has it open closes it, and no other slot waits for that."""

from collections.abc import Iterator
from functools import partial
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode

from .conftest import SLOTS
from .guest import Guest, Process
from .holdfast import Holdfast
from .slots import CARD_1, CARD_2, SLOT_1, SLOT_2
from .vfio_holder import start_vfio_holder

pytestmark = pytest.mark.timeout(900)
MODE: Final = Mode.OWN
OWN: Final = (SLOT_1, SLOT_2)
DEVICES: Final = ("intel-iommu", *SLOTS)
PARAMETERS: Final = "intel_iommu=on iommu=pt"
STATUS_COMMANDS: Final = ("status", "lease list", "doctor")


@pytest.fixture
def program(guest: Guest, holdfast: Holdfast) -> Iterator[Process]:  # noqa: ARG001 - which drives the slots
    """A process that has the card in the first slot open."""
    if not guest.cards_in(SLOT_1):
        guest.plug(SLOT_1)
    guest.eventually(lambda: guest.driver(CARD_1), "the card's driver")
    program = start_vfio_holder(guest, CARD_1)
    yield program
    guest.run(f"kill {program.pid} 2>/dev/null || true")


def is_process_reported(holdfast: Holdfast, program: Process) -> bool:
    """Return whether every status command names the blocking process."""
    return all(f"({program.pid})" in holdfast.run(*command.split())[1] for command in STATUS_COMMANDS)


def is_off(holdfast: Holdfast) -> bool:
    """Return whether the first slot is off and no kernel delay is reported."""
    outputs = [holdfast.run(*command.split())[1] for command in STATUS_COMMANDS]
    return f"{SLOT_1}  1     off" in outputs[0] and not any("the kernel has been busy" in output for output in outputs)


@pytest.mark.parametrize("killed", [False, True], ids=["", "a fabric is killed meanwhile"])
def test_a_card_whose_button_is_pressed_keeps_its_power_until_its_program_ends(
    guest: Guest, holdfast: Holdfast, program: Process, killed: bool
) -> None:
    identity = guest.config(CARD_1)[:4]
    guest.press_button(SLOT_1)
    guest.eventually(partial(is_process_reported, holdfast, program), "who is waited for")
    if killed:
        holdfast.kill("fabric")
        holdfast.start("fabric")
        guest.eventually(partial(is_process_reported, holdfast, program), "who is waited for, by the next fabric")

    guest.plug(SLOT_2)
    guest.eventually(lambda: guest.driver(CARD_2) == "e1000e", "the driver of a card in another slot")
    guest.eventually(lambda: f"{SLOT_2}  2     on" in holdfast.run("status")[1], "that slot is on")
    guest.eject(SLOT_2)
    assert guest.cards_in(SLOT_1), "QEMU takes a card out when its slot is switched off"
    assert guest.config(CARD_1)[:4] == identity

    guest.run(f"kill {program.pid}")
    guest.eventually(partial(is_off, holdfast), "the slot is off, and every command clean")
    assert CARD_1 not in guest.functions()
    assert not guest.cards_in(SLOT_1)


def test_blocked_power_off_names_the_process(guest: Guest, holdfast: Holdfast, program: Process) -> None:
    code, output = holdfast.run("power", "off", SLOT_1, "--yes", "--timeout", "15")
    assert code != 0
    assert f"({program.pid})" in output

    guest.run(f"kill {program.pid}")
    guest.eventually(partial(is_off, holdfast), "the slot is off")

"""What hangs a Linux host, fault by fault: each is a few lines, and `catalogue` runs it.

A fault is done to a host with two cards of its own slots, a third slot, and two cards below a switch. It returns what must
end before the host is itself again; what does not end hangs.
"""

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from shared.protocol.fabric import Mode

from .guest import Guest, Process, error_record
from .test_bed import CARD_1, CARD_2, SLOT_1, SLOT_2
from .vfio_holder import hold_cards

Wait = Callable[[float], object]  # for so many seconds; then it raises

PARAMETERS: Final = "intel_iommu=on iommu=pt"
DEVICES: Final = (
    "intel-iommu",
    "pcie-root-port,id=slot1,addr=0x8,chassis=1,slot=1",
    "pcie-root-port,id=slot2,addr=0x9,chassis=2,slot=2",
    "pcie-root-port,id=top,addr=0xa,chassis=3,slot=3",
    "pcie-root-port,id=slot4,addr=0xb,chassis=4,slot=4",
    "e1000e,bus=slot1,id=card1,romfile=",
    "e1000e,bus=slot2,id=card2,romfile=",
    "x3130-upstream,id=switch,bus=top",
    "xio3130-downstream,id=left,bus=switch,addr=0x0,chassis=11,slot=11",
    "xio3130-downstream,id=right,bus=switch,addr=0x1,chassis=12,slot=12",
    "e1000e,bus=left,id=card-left,romfile=",
    "e1000e,bus=right,id=card-right,romfile=",
    "pcie-root-port,id=slot5,addr=0xc,chassis=5,slot=5",
    "nvme-subsys,id=subsystem",
    "nvme,bus=slot5,serial=5,subsys=subsystem,sriov_max_vfs=1,sriov_vq_flexible=2,sriov_vi_flexible=1",
)
ROOT_PORTS: Final = (SLOT_1, SLOT_2, "0000:00:0a.0", "0000:00:0b.0", "0000:00:0c.0")
SWITCH, LEFT, RIGHT = "0000:03:00.0", "0000:04:00.0", "0000:04:01.0"
CARD_LEFT, CARD_RIGHT = "0000:05:00.0", "0000:06:00.0"
SLOT_4, CARD_4 = ROOT_PORTS[3], "0000:07:00.0"
PHYSICAL, VIRTUAL = "0000:08:00.0", "0000:08:00.1"
SEATS: Final = {SLOT_1: CARD_1, SLOT_2: CARD_2, LEFT: CARD_LEFT, RIGHT: CARD_RIGHT}

APART_S: Final = 2.0  # the second removal begins when the first one waits
WAITING_S: Final = 15.0  # 5 s after the button a removal begins; then the host is left alone for a while
_DEVICE: Final = "/sys/bus/pci/devices"
# Power off, indicator on: QEMU keeps the card and its link, and it answers no more.
DEAD: Final = "CAP_EXP+18.w=0400:0400"
_FATAL: Final = 1 << 4  # Data Link Protocol Error


class Fault(NamedTuple):
    """One way to hang a host."""

    name: str  # as the public catalogue of these faults has it
    what: str
    do: Callable[[Guest], Iterable[Wait]]
    prevented: frozenset[Mode] = frozenset()  # the modes in which Holdfast sees to it that nothing hangs
    since: tuple[int, int] = (0, 0)  # the first Linux that offers what it needs
    longest_s: float = 45.0  # what does not end in this time hangs

    def is_in(self, version: str) -> bool:
        """Tell whether a version of Linux, such as 6.18, can have it."""
        return tuple(map(int, version.split("."))) >= self.since


def seat_all(guest: Guest) -> None:
    """Make a host as it was when it had booted."""
    guest.run("pkill -9 -f [v]fio_holder || true; echo 1 > /sys/bus/pci/rescan")
    if guest.cards_in(SLOT_4):
        guest.take_out(SLOT_4)
    for port, card in SEATS.items():
        if card in guest.functions() and guest.config(card)[:2] == b"\xff\xff":
            guest.pull(port)
        guest.eventually(partial(_is_settled, guest, port, card), f"{port} is at rest")
        if not guest.cards_in(port):
            guest.plug(port)
        guest.eventually(partial(guest.driver, card), f"the driver of {card}")


def _is_settled(guest: Guest, port: str, card: str) -> bool:
    return (card in guest.functions()) is bool(guest.cards_in(port))


def _rescan(guest: Guest) -> Wait:
    return guest.start("echo 1 > /sys/bus/pci/rescan").ended


def _held(guest: Guest, *cards: str) -> Process:
    """Have a program open cards that can be reset by their slots alone, as many GPUs and FPGAs."""
    program = hold_cards(guest, *cards)
    guest.run("".join(f"echo bus > {_DEVICE}/{card}/reset_method; " for card in cards))
    return program


def _end(guest: Guest, program: Process) -> Iterable[Wait]:
    time.sleep(WAITING_S)
    guest.run(f"kill -9 {program.pid}")
    return [_rescan(guest)]


def _two_buttons(guest: Guest) -> Iterable[Wait]:
    program = _held(guest, CARD_1, CARD_2)
    guest.press(SLOT_1)
    time.sleep(APART_S)
    guest.press(SLOT_2)
    return _end(guest, program)


def _remove_and_button(guest: Guest) -> Iterable[Wait]:
    program = _held(guest, CARD_1, CARD_2)
    guest.start(f"echo 1 > {_DEVICE}/{CARD_1}/remove")
    time.sleep(APART_S)
    guest.press(SLOT_2)
    return _end(guest, program)


def _both_pulled(guest: Guest) -> Iterable[Wait]:
    program = _held(guest, CARD_1, CARD_2)
    guest.pull(SLOT_1)
    time.sleep(APART_S)
    guest.pull(SLOT_2)
    return _end(guest, program)


def _reset_as_answer(guest: Guest) -> Iterable[Wait]:
    program = _held(guest, CARD_1, CARD_2)
    guest.press(SLOT_1)
    time.sleep(APART_S)
    guest.press(SLOT_2)
    time.sleep(WAITING_S)
    guest.run(f"kill -USR1 {program.pid}")
    time.sleep(APART_S)
    return _end(guest, program)


def _virtual_function(guest: Guest) -> Iterable[Wait]:
    guest.run(f"cd {_DEVICE}/{PHYSICAL}; echo 0 > sriov_drivers_autoprobe; echo 1 > sriov_numvfs")
    program = _held(guest, VIRTUAL, CARD_2)
    guest.start(f"echo 0 > {_DEVICE}/{PHYSICAL}/sriov_numvfs")
    time.sleep(APART_S)
    guest.press(SLOT_2)
    return _end(guest, program)


def _resets_against_new_cards(guest: Guest) -> Iterable[Wait]:
    slots = (SLOT_1, SLOT_2, SLOT_4)
    for slot in slots:
        if guest.cards_in(slot):
            guest.take_out(slot)
    loop = "while [ ! -e /run/enough ]; do echo 1 > {}/reset_subordinate; done 2>/dev/null"
    guest.run("rm -f /run/enough")
    loops = [guest.start(loop.format(f"{_DEVICE}/{slot}")).ended for slot in slots]
    for slot in slots:
        guest.plug(slot)
    time.sleep(WAITING_S)
    guest.run("touch /run/enough")
    return [*loops, _rescan(guest)]


def _card_and_switch(guest: Guest) -> Iterable[Wait]:
    program = _held(guest, CARD_RIGHT)  # the removal of the switch waits for it, and the other card's begins meanwhile
    guest.start(f"echo 1 > {_DEVICE}/{SWITCH}/remove")
    time.sleep(APART_S)
    guest.press(LEFT)
    return _end(guest, program)


def _dead_card(guest: Guest) -> Iterable[Wait]:
    guest.run(f"echo bus > {_DEVICE}/{CARD_1}/reset_method; setpci -s {SLOT_1} {DEAD}")
    return [guest.start(f"echo 1 > {_DEVICE}/{CARD_1}/reset").ended, _rescan(guest)]


def _rescan_below_switch(guest: Guest) -> Iterable[Wait]:
    program = _held(guest, CARD_RIGHT)
    guest.start(f"echo 1 > {_DEVICE}/{SWITCH}/remove")
    time.sleep(APART_S)
    guest.start(f"echo 1 > {_DEVICE}/{CARD_LEFT}/rescan")
    return _end(guest, program)


def _another_slot(guest: Guest) -> Iterable[Wait]:
    _held(guest, CARD_1)
    guest.press(SLOT_1)
    time.sleep(WAITING_S)
    guest.plug(SLOT_4)
    return [guest.start(f"until [ -e {_DEVICE}/{CARD_4}/driver ]; do sleep 0.1; done").ended]


def _errors_in_shutdown(guest: Guest) -> Iterable[Wait]:
    guest.run(f"{error_record(CARD_1, 0, _FATAL)} > /run/error")
    guest.start("while :; do cat /run/error > /dev/aer_inject; sleep 0.01; done")
    guest.start("/run/busybox poweroff -f")
    return [guest.goes_off]


_ALWAYS: Final = frozenset({Mode.GUARD, Mode.PROTECT, Mode.OWN})
_OWN: Final = frozenset({Mode.PROTECT, Mode.OWN})
FAULTS: Final = (  # those that hang in every mode come last, as each costs its host
    Fault("P0", "two cards of a program are taken out by their buttons, and it ends", _two_buttons, _ALWAYS),
    Fault("P0-remove", "the same, one of them by `remove`", _remove_and_button, _ALWAYS),
    Fault("P0-pulled", "the same, both are pulled", _both_pulled, _ALWAYS),
    Fault("P0-reset", "the same, and the program resets the second card first", _reset_as_answer, _ALWAYS),
    Fault("P0-sriov", "the same, one of them by `sriov_numvfs`", _virtual_function, _ALWAYS, since=(6, 18)),
    Fault("N14", "the reset of a dead card whose link stays up", _dead_card, longest_s=200.0),
    Fault("N22", "a card in another slot, while a removal waits for a program", _another_slot, _OWN),
    Fault("N8", "`reset_subordinate` in a loop while cards are seated", _resets_against_new_cards, _OWN, since=(7, 1)),
    Fault("N10", "a card below a switch is removed together with the switch", _card_and_switch, _OWN),
    Fault("N19", "`rescan` of a card while the switch above it is removed", _rescan_below_switch),
    Fault("N24", "fatal errors while the host shuts down", _errors_in_shutdown),
)

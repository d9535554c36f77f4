"""Faults that hang a Linux host. `catalogue` runs them.

Each fault is injected into a guest with two cards in root port slots, an empty slot, and two cards below a switch. It
returns the operations that must finish for the host to count as recovered. If one does not finish, the host hangs.
"""

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from holdfast.shared.protocol.fabric import Mode

from .guest import Guest, Process, aer_inject_record
from .slots import CARD_1, CARD_2, SLOT_1, SLOT_2
from .vfio_holder import start_vfio_holder

Wait = Callable[[float], object]  # takes a timeout in seconds, and raises when it expires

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
CARD_BY_PORT: Final = {SLOT_1: CARD_1, SLOT_2: CARD_2, LEFT: CARD_LEFT, RIGHT: CARD_RIGHT}

REMOVAL_GAP_S: Final = 2.0  # the second removal starts while the first is blocked
SETTLE_S: Final = 15.0  # a removal starts 5 s after the button press and must then block
_DEVICE: Final = "/sys/bus/pci/devices"
# Power off with the indicator on: QEMU keeps the card and its link, but the card no longer responds.
KILL_CARD: Final = "CAP_EXP+18.w=0400:0400"
_FATAL: Final = 1 << 4  # Data Link Protocol Error


class Fault(NamedTuple):
    """One way to hang a host."""

    name: str  # its name in the public catalogue of these faults
    description: str
    inject: Callable[[Guest], Iterable[Wait]]
    prevented_in: frozenset[Mode] = frozenset()  # the modes in which Holdfast prevents the hang
    min_kernel: tuple[int, int] = (0, 0)  # the first Linux with the features it needs
    timeout_s: float = 45.0  # an operation that takes longer counts as hung

    def applies_to(self, version: str) -> bool:
        """Return whether the fault can occur on a Linux version such as 6.18."""
        return tuple(map(int, version.split("."))) >= self.min_kernel


def insert_all_cards(guest: Guest) -> None:
    """Restore the guest to its state after boot."""
    guest.run("pkill -9 -f [v]fio_holder || true; echo 1 > /sys/bus/pci/rescan")
    if guest.cards_in(SLOT_4):
        guest.eject(SLOT_4)
    for port, card in CARD_BY_PORT.items():
        if card in guest.functions() and guest.config(card)[:2] == b"\xff\xff":
            guest.pull(port)
        guest.eventually(partial(_is_settled, guest, port, card), f"{port} is at rest")
        if not guest.cards_in(port):
            guest.plug(port)
        guest.eventually(partial(guest.driver, card), f"the driver of {card}")


def _is_settled(guest: Guest, port: str, card: str) -> bool:
    return (card in guest.functions()) is bool(guest.cards_in(port))


def _rescan(guest: Guest) -> Wait:
    return guest.start("echo 1 > /sys/bus/pci/rescan").wait


def _open_with_vfio(guest: Guest, *cards: str) -> Process:
    """Start a process that opens the cards, and allow only bus resets for them, as for many GPUs and FPGAs."""
    program = start_vfio_holder(guest, *cards)
    guest.run("".join(f"echo bus > {_DEVICE}/{card}/reset_method; " for card in cards))
    return program


def _kill_program(guest: Guest, program: Process) -> Iterable[Wait]:
    time.sleep(SETTLE_S)
    guest.run(f"kill -9 {program.pid}")
    return [_rescan(guest)]


def _two_buttons(guest: Guest) -> Iterable[Wait]:
    program = _open_with_vfio(guest, CARD_1, CARD_2)
    guest.press_button(SLOT_1)
    time.sleep(REMOVAL_GAP_S)
    guest.press_button(SLOT_2)
    return _kill_program(guest, program)


def _remove_and_button(guest: Guest) -> Iterable[Wait]:
    program = _open_with_vfio(guest, CARD_1, CARD_2)
    guest.start(f"echo 1 > {_DEVICE}/{CARD_1}/remove")
    time.sleep(REMOVAL_GAP_S)
    guest.press_button(SLOT_2)
    return _kill_program(guest, program)


def _both_pulled(guest: Guest) -> Iterable[Wait]:
    program = _open_with_vfio(guest, CARD_1, CARD_2)
    guest.pull(SLOT_1)
    time.sleep(REMOVAL_GAP_S)
    guest.pull(SLOT_2)
    return _kill_program(guest, program)


def _reset_during_removal(guest: Guest) -> Iterable[Wait]:
    program = _open_with_vfio(guest, CARD_1, CARD_2)
    guest.press_button(SLOT_1)
    time.sleep(REMOVAL_GAP_S)
    guest.press_button(SLOT_2)
    time.sleep(SETTLE_S)
    guest.run(f"kill -USR1 {program.pid}")
    time.sleep(REMOVAL_GAP_S)
    return _kill_program(guest, program)


def _virtual_function(guest: Guest) -> Iterable[Wait]:
    guest.run(f"cd {_DEVICE}/{PHYSICAL}; echo 0 > sriov_drivers_autoprobe; echo 1 > sriov_numvfs")
    program = _open_with_vfio(guest, VIRTUAL, CARD_2)
    guest.start(f"echo 0 > {_DEVICE}/{PHYSICAL}/sriov_numvfs")
    time.sleep(REMOVAL_GAP_S)
    guest.press_button(SLOT_2)
    return _kill_program(guest, program)


def _resets_during_insertion(guest: Guest) -> Iterable[Wait]:
    slots = (SLOT_1, SLOT_2, SLOT_4)
    for slot in slots:
        if guest.cards_in(slot):
            guest.eject(slot)
    loop = "while [ ! -e /run/enough ]; do echo 1 > {}/reset_subordinate; done 2>/dev/null"
    guest.run("rm -f /run/enough")
    loops = [guest.start(loop.format(f"{_DEVICE}/{slot}")).wait for slot in slots]
    for slot in slots:
        guest.plug(slot)
    time.sleep(SETTLE_S)
    guest.run("touch /run/enough")
    return [*loops, _rescan(guest)]


def _card_and_switch(guest: Guest) -> Iterable[Wait]:
    program = _open_with_vfio(guest, CARD_RIGHT)  # blocks the switch's removal while the other card's starts
    guest.start(f"echo 1 > {_DEVICE}/{SWITCH}/remove")
    time.sleep(REMOVAL_GAP_S)
    guest.press_button(LEFT)
    return _kill_program(guest, program)


def _dead_card(guest: Guest) -> Iterable[Wait]:
    guest.run(f"echo bus > {_DEVICE}/{CARD_1}/reset_method; setpci -s {SLOT_1} {KILL_CARD}")
    return [guest.start(f"echo 1 > {_DEVICE}/{CARD_1}/reset").wait, _rescan(guest)]


def _rescan_below_switch(guest: Guest) -> Iterable[Wait]:
    program = _open_with_vfio(guest, CARD_RIGHT)
    guest.start(f"echo 1 > {_DEVICE}/{SWITCH}/remove")
    time.sleep(REMOVAL_GAP_S)
    guest.start(f"echo 1 > {_DEVICE}/{CARD_LEFT}/rescan")
    return _kill_program(guest, program)


def _insert_during_blocked_removal(guest: Guest) -> Iterable[Wait]:
    _open_with_vfio(guest, CARD_1)
    guest.press_button(SLOT_1)
    time.sleep(SETTLE_S)
    guest.plug(SLOT_4)
    return [guest.start(f"until [ -e {_DEVICE}/{CARD_4}/driver ]; do sleep 0.1; done").wait]


def _errors_during_shutdown(guest: Guest) -> Iterable[Wait]:
    guest.run(f"{aer_inject_record(CARD_1, 0, _FATAL)} > /run/error")
    guest.start("while :; do cat /run/error > /dev/aer_inject; sleep 0.01; done")
    guest.start("/run/busybox poweroff -f")
    return [guest.wait_for_power_off]


_ALL_ACTIVE_MODES: Final = frozenset({Mode.GUARD, Mode.PROTECT, Mode.OWN})
_SLOT_OWNING_MODES: Final = frozenset({Mode.PROTECT, Mode.OWN})
_MODE_OWN: Final = frozenset({Mode.OWN})  # mode protect leaves empty slots with pciehp
FAULTS: Final = (  # faults that hang in every mode come last, because each one costs a guest
    Fault("P0", "two cards of a program are taken out by their buttons, and it ends", _two_buttons, _ALL_ACTIVE_MODES),
    Fault("P0-remove", "the same, one of them by `remove`", _remove_and_button, _ALL_ACTIVE_MODES),
    Fault("P0-pulled", "the same, both are pulled", _both_pulled, _ALL_ACTIVE_MODES),
    Fault(
        "P0-reset", "the same, and the program resets the second card first", _reset_during_removal, _ALL_ACTIVE_MODES
    ),
    Fault(
        "P0-sriov", "the same, one of them by `sriov_numvfs`", _virtual_function, _ALL_ACTIVE_MODES, min_kernel=(6, 18)
    ),
    Fault("N14", "the reset of a dead card whose link stays up", _dead_card, timeout_s=200.0),
    Fault(
        "N22",
        "a card in another slot, while a removal waits for a program",
        _insert_during_blocked_removal,
        _SLOT_OWNING_MODES,
    ),
    Fault(
        "N8",
        "`reset_subordinate` in a loop while cards are seated",
        _resets_during_insertion,
        _MODE_OWN,
        min_kernel=(7, 1),
    ),
    Fault("N10", "a card below a switch is removed together with the switch", _card_and_switch, _SLOT_OWNING_MODES),
    Fault("N19", "`rescan` of a card while the switch above it is removed", _rescan_below_switch),
    Fault("N24", "fatal errors while the host shuts down", _errors_during_shutdown),
)

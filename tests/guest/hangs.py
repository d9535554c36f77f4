"""Check that a guest works again after a fault that hangs Linux alone."""

from typing import Final

from .guest import Guest, Process
from .slots import CARD_1, CARD_2

REMOVAL_GAP_S: Final = 2.0  # the second removal starts while the first is blocked


def assert_host_recovers(guest: Guest, program: Process) -> None:
    """Kill the process and check that the removals finish."""
    guest.run(f"kill -9 {program.pid}")
    guest.eventually(lambda: not {CARD_1, CARD_2} & guest.functions(), "both cards are removed")
    wait_for_pciehp(guest)
    guest.run("echo 1 > /sys/bus/pci/rescan")


def wait_for_pciehp(guest: Guest) -> None:
    """Wait until pciehp has finished a removal. QEMU would eject a card that the next test has inserted by then."""
    guest.run("while grep -qs pciehp_ist /proc/[0-9]*/stack; do sleep 0.2; done")

"""Decide how to prevent the deadlock between pciehp removal and VFIO reset. No I/O: `deadlock_guard` acts.

pciehp removes a card under the kernel's global lock for adding and removing PCI devices. A VFIO driver releases the
card only when the last program has closed it, which may take hours. The removal of a second slot then waits for that
lock. When the program exits, it closes the second card, VFIO resets that card, and the reset waits for the pciehp
thread of its slot. None of the three can proceed, and no device on the host can be added or removed any more (linux
drivers/pci/hotplug/pciehp_hpc.c, reset_lock).

Unbinding the second card's driver early prevents the deadlock. It is the first step of that removal anyway, and VFIO
does not reset a card that is being unbound.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import FindingMade


class _FindingText(NamedTuple):
    kind: str
    title: str
    cause: str
    advice: tuple[str, ...]


# Copies from `shared/diagnosis/findings.toml`, which this service does not load. A test compares them.
_REMOVAL_WAITS: Final = _FindingText(
    kind="removal_waits_for_program",
    title="Removal is waiting for a process that has the device open",
    cause=(
        "A process has {device} open through VFIO. Its removal blocks until the process closes it, and other "
        "hotplug operations may wait behind it."
    ),
    advice=(
        "Detach the device from its VM, or stop the process. `fuser -v /dev/vfio/*` lists it.",
        (
            "If another device of that process is being removed too, unbind that one first: `echo ADDRESS > "
            "/sys/bus/pci/drivers/vfio-pci/unbind`. Otherwise the exit can deadlock the host."
        ),
    ),
)
_ABOUT_TO_HANG: Final = _FindingText(
    kind="removals_about_to_hang",
    title="Two removals are pending; the exit of a VFIO process may deadlock the host",
    cause=(
        "One removal waits for a process that has the device open, and a second one waits for the first. If the "
        "process also holds the second device, the reset at its exit deadlocks with that removal."
    ),
    advice=(
        (
            "Do not stop the process yet. First unbind the second device: `echo ADDRESS > "
            "/sys/bus/pci/drivers/vfio-pci/unbind`. That command blocks; leave it in the background, then stop the "
            "process."
        ),
        "`fuser -v /dev/vfio/*` lists the process.",
    ),
)
_ADVICE_AFTER_UNBIND: Final = (
    "You can stop the program at any time; the host will not hang.",
    "Until then no device of this host can be added or removed.",
)


class DeadlockAction(StrEnum):
    """The action to take when a removal is blocked by a program."""

    REPORT_WAIT = "tell"  # report the wait, which blocks every other removal too
    WARN_OF_DEADLOCK = "warn"  # of the deadlock, with the command that prevents it
    UNBIND = "unbind"


def choose_deadlock_action(*, waits_for_lock: bool, may_write: bool) -> DeadlockAction:
    """Choose the action. `waits_for_lock`: the removal waits for another removal, not for its own card."""
    if not waits_for_lock:
        return DeadlockAction.REPORT_WAIT
    return DeadlockAction.UNBIND if may_write else DeadlockAction.WARN_OF_DEADLOCK


def make_deadlock_finding(
    action: DeadlockAction, vfio_drivers: Mapping[Address, str], programs: tuple[str, ...]
) -> FindingMade:
    """Build the finding for an action. `vfio_drivers` maps each waiting function to its VFIO driver."""
    text = _REMOVAL_WAITS if action is DeadlockAction.REPORT_WAIT else _ABOUT_TO_HANG
    device = str(next(iter(vfio_drivers)))
    advice = tuple(step.replace("{device}", device) for step in text.advice)
    commands = tuple(f"echo {card} > /sys/bus/pci/drivers/{driver}/unbind" for card, driver in vfio_drivers.items())
    details = {
        DeadlockAction.WARN_OF_DEADLOCK: (f"run this before that program exits: {'; '.join(commands)}",),
        DeadlockAction.UNBIND: (
            f"Holdfast unbound {', '.join(vfio_drivers.values())} from {', '.join(map(str, vfio_drivers))}",
        ),
    }
    return FindingMade(
        kind=text.kind,
        title=text.title,
        certainty="certain",
        devices=tuple(map(str, vfio_drivers)),
        why=text.cause.replace("{device}", device),
        advice=_ADVICE_AFTER_UNBIND if action is DeadlockAction.UNBIND else advice,
        details=(*programs, *details.get(action, ())),
    )

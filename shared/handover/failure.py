"""Decide when the watchdog hands over a slot whose card has failed. No I/O.

The hotplug service makes the same decisions with more knowledge, but it may be waiting for that very card. The delays
here follow those of the service. Some are shorter once the fabric is late, because the host is then probably stalled.
"""

from collections.abc import Mapping
from enum import StrEnum
from math import inf
from typing import Final, NamedTuple


class CardFailure(StrEnum):
    """Why the kernel's devices in a slot cannot work. The value completes a log message."""

    PULLED = "its card was pulled"
    LINK_DOWN = "its link stays down"
    HELD_DOWN = "its link is held down, and the kernel is not recovering it"
    SILENT = "its card does not respond"
    RESET = "its card was reset or swapped"


_CONFIRM_AFTER_S: Final[Mapping[CardFailure, float]] = {
    CardFailure.PULLED: 0.3,
    CardFailure.LINK_DOWN: 0.3,
    CardFailure.RESET: 0.3,  # firmware may release a port a moment before it notifies the kernel
    CardFailure.SILENT: 1.1,  # PCIe r6.2 §6.6.1
    CardFailure.HELD_DOWN: 4.0,  # pciehp waits this long for DPC (pci_dpc_recovered)
}
_MAX_FLAPPING_S: Final = 5.0  # of one kind of failure after another
_KERNEL_IDLE_S: Final = 0.3  # one recovery may follow another
_PULLED_DURING_RECOVERY_S: Final = 1.0  # presence may follow the link, which the kernel gives this long after a reset
_SERVICES_TURN_S: Final = 6.0
# A recovery that may be at another port, or threads that cannot be inspected, delay a hand-over only this long.
MAX_UNATTRIBUTED_WAIT_S: Final = 120.0


class FailureSample(NamedTuple):
    """One reading of a slot whose card does not work."""

    failure: CardFailure
    is_recovering: bool  # the kernel may be recovering the slot
    has_presence_pins: bool = False
    is_drive: bool = False  # every function has the driver nvme, so none lacks error handlers
    is_fabric_late: bool = False  # with its renewal


class FailureTimer:
    """The samples of one slot since its card last worked. Times are those of one monotonic clock."""

    def __init__(self, now: float, watched_since: float) -> None:
        """`watched_since`: when the slot has entered the orders, which may have been at the end of a hold."""
        self._watched_since = watched_since
        self.failed_at = self._changed_at = now
        self._failure: CardFailure | None = None
        self._recovering_at = -inf

    def is_due(self, sample: FailureSample, now: float, grace_s: float) -> bool:
        """Add a sample, and return whether the slot must go to pciehp. `grace_s`: HOLDFAST_REMOVAL_GRACE_S."""
        if sample.failure is not self._failure:
            self._failure, self._changed_at = sample.failure, now
        if sample.is_recovering:
            self._recovering_at = now
        age_s, idle_s = now - self._changed_at, now - self._recovering_at
        if sample.failure is CardFailure.PULLED:
            is_certain = sample.has_presence_pins or not sample.is_recovering
            return age_s >= (_CONFIRM_AFTER_S[sample.failure] if is_certain else _PULLED_DURING_RECOVERY_S)
        if sample.is_fabric_late:
            if now - self.failed_at >= MAX_UNATTRIBUTED_WAIT_S:
                return True
        elif self._is_left_to_services(sample, now):
            return False
        elif sample.failure is not CardFailure.LINK_DOWN:  # the recovery has already waited for the link
            age_s = min(age_s, idle_s)
        is_flapping = min(now - self.failed_at, idle_s) >= _MAX_FLAPPING_S + grace_s
        return is_flapping or (idle_s >= _KERNEL_IDLE_S and age_s >= _CONFIRM_AFTER_S[sample.failure] + grace_s)

    def _is_left_to_services(self, sample: FailureSample, now: float) -> bool:
        """Return whether they may still run a second stage, or enumerate a card after its hold without a power cycle."""
        if sample.failure is not CardFailure.RESET:
            return False
        return now - max(self._watched_since, -inf if sample.is_drive else self._recovering_at) < _SERVICES_TURN_S

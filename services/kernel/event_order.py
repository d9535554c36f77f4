"""Merge uevents and log lines, as far as possible in the order in which the kernel produced them.

The kernel logs the cause of a recovery, sends uevents when the drivers stop and resume, and then logs the result. The
two sources have no common clock, and a busy service finds both readable at once. In any other order a recovery gets the
wrong cause, or is counted twice.

Only uevents wait. A result that waited could end the port's next recovery, which may start at once.
"""

import asyncio
from collections import deque
from typing import Final

import msgspec

from holdfast.shared.pcie import timing

from .events import KernelEvent, KernelEventType
from .interface import KernelEventHandler

_UEVENT_DELAY_S: Final = 0.05  # the log gives a recovery's cause, up to 14 ms after the uevent that starts it


class EventOrder:
    """Takes the events of both sources as they are read, and passes them to one handler."""

    def __init__(self, on_event: KernelEventHandler) -> None:
        self._on_event = on_event
        self._loop = asyncio.get_running_loop()
        self._delayed_uevents: deque[KernelEvent] = deque()
        self._delivered_count = 0  # of uevents

    def on_uevent(self, event: KernelEvent) -> None:
        """Deliver a uevent after the log lines that belong to it."""
        self._delayed_uevents.append(event)
        total = self._delivered_count + len(self._delayed_uevents)
        self._loop.call_later(_UEVENT_DELAY_S, self._deliver_uevents_up_to, total)

    def on_logged_event(self, event: KernelEvent) -> None:
        """Deliver an event from the log. An error is delivered again after the minimum duration of a reset."""
        if event.kind is KernelEventType.RECOVERED:
            earlier = _count_uevents_before_success([uevent.kind for uevent in self._delayed_uevents])
            self._deliver_uevents_up_to(self._delivered_count + earlier)
        self._on_event(event)
        if event.kind is KernelEventType.UNCORRECTABLE_LOGGED:
            follow_up = msgspec.structs.replace(event, kind=KernelEventType.RECOVERY_TIMER_EXPIRED)
            self._loop.call_later(timing.RESET_TO_FIRST_CONFIG_S, self._on_event, follow_up)

    def _deliver_uevents_up_to(self, total: int) -> None:
        while self._delivered_count < total:
            self._delivered_count += 1
            self._on_event(self._delayed_uevents.popleft())


def _count_uevents_before_success(kinds: list[KernelEventType]) -> int:
    """Return how many delayed uevents must precede a logged success, because they would start its recovery again.

    Drivers resume before the kernel logs a success, so the oldest waiting resume is taken to precede it.
    """
    if KernelEventType.RECOVERED not in kinds:
        return 0
    count = kinds.index(KernelEventType.RECOVERED)
    if KernelEventType.RECOVERY_BEGUN not in kinds[:count]:
        return 0
    while count < len(kinds) and kinds[count] is KernelEventType.RECOVERED:  # the other functions
        count += 1
    return count

"""Merge uevents and log lines in the order in which the kernel produced them.

The kernel logs the cause of a recovery, sends a uevent for each driver, and then logs the result. The two sources have
no common clock, and a busy service finds both readable at once. In any other order a recovery gets the wrong cause, or
is counted twice.
"""

import asyncio
from collections import deque
from typing import Final

import msgspec

from holdfast.shared.pcie import timing

from .events import KernelEvent, KernelEventType
from .interface import KernelEventHandler

_UEVENT_DELAY_S: Final = 0.05  # the log gives a recovery's cause, up to 14 ms after the uevent that starts it
_CAUSE_TYPES: Final = frozenset({KernelEventType.CONTAINED, KernelEventType.UNCORRECTABLE_LOGGED})
_RESULT_TYPES: Final = frozenset({KernelEventType.RECOVERED, KernelEventType.RECOVERY_FAILED})


class EventOrder:
    """Takes the events of both sources as they are read, and passes them to one handler."""

    def __init__(self, on_event: KernelEventHandler) -> None:
        self._on_event = on_event
        self._loop = asyncio.get_running_loop()
        self._delayed_start_count = 0  # of uevents that start a recovery
        self._waiting_results: deque[KernelEvent] = deque()

    def on_uevent(self, event: KernelEvent) -> None:
        """Deliver a uevent after the log lines that belong to it."""
        self._delayed_start_count += event.kind is KernelEventType.RECOVERY_BEGUN
        self._loop.call_later(_UEVENT_DELAY_S, self._deliver_uevent, event)

    def on_logged_event(self, event: KernelEvent) -> None:
        """Deliver an event from the log. An error is delivered again after the minimum duration of a reset."""
        if event.kind in _RESULT_TYPES:
            self._waiting_results.append(event)
            self._loop.call_soon(self._wait_for_uevents, event)  # their reader may be next in this turn of the loop
            return
        if event.kind in _CAUSE_TYPES and self._waiting_results:  # an earlier result must not end the new recovery
            self._deliver_results_through(self._waiting_results[-1])
        self._on_event(event)
        if event.kind is KernelEventType.UNCORRECTABLE_LOGGED:
            follow_up = msgspec.structs.replace(event, kind=KernelEventType.RECOVERY_TIMER_EXPIRED)
            self._loop.call_later(timing.RESET_TO_FIRST_CONFIG_S, self._on_event, follow_up)

    def _deliver_uevent(self, event: KernelEvent) -> None:
        self._delayed_start_count -= event.kind is KernelEventType.RECOVERY_BEGUN
        self._on_event(event)

    def _wait_for_uevents(self, result: KernelEvent) -> None:
        if self._delayed_start_count:
            self._loop.call_later(_UEVENT_DELAY_S, self._deliver_results_through, result)
        else:
            self._deliver_results_through(result)

    def _deliver_results_through(self, last: KernelEvent) -> None:
        while any(result is last for result in self._waiting_results):
            self._on_event(self._waiting_results.popleft())

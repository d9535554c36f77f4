"""Read a function again that the kernel has added, but that did not respond when the fabric looked.

Nothing else would: pciehp has done its work, and the other services wait for the fabric to find the card.
"""

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from holdfast.shared.pcie import Address, timing

from .hardware.interface import FunctionsChanged

_FIRST_DELAY_S: Final = 0.5


class RescanRetries:
    """Repeats `FunctionsChanged` for unread functions, at growing intervals."""

    def __init__(self, enqueue: Callable[[FunctionsChanged], object]) -> None:
        self._enqueue = enqueue
        self._retry_by_function: dict[Address, tuple[float, asyncio.TimerHandle]] = {}  # with the last delay

    def update(self, scanned: Collection[Address], unread: Collection[Address]) -> None:
        """Record the result of a rescan that was made for the functions `scanned`."""
        for function in sorted({*scanned, *unread}):
            delay_s, timer = self._retry_by_function.pop(function, (_FIRST_DELAY_S / 2, None))
            if timer is not None:
                timer.cancel()
            if function in unread:
                delay_s = min(2 * delay_s, timing.RECONCILE_INTERVAL_S)
                event = FunctionsChanged(frozenset({function}))
                self._retry_by_function[function] = (
                    delay_s,
                    asyncio.get_running_loop().call_later(delay_s, self._enqueue, event),
                )

    def stop(self) -> None:
        """Cancel all retries."""
        self.update(tuple(self._retry_by_function), ())

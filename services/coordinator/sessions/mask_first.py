"""In an error storm, let the fabric mask all ports before it recovers any. An unmasked port is the greater risk."""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final

from holdfast.shared.runtime import wait_for_first

# A lease that takes longer than this waits for its hardware, and must not delay the recovery of other ports.
_MAX_SILENCE_S: Final = 0.1
_MAX_WAIT_S: Final = 1.0  # errors may never stop


class MaskFirstGate:
    """Delays the start of recoveries while the leases of other recoveries are being opened."""

    def __init__(self) -> None:
        self._opening_count = 0
        self._last_progress_time = 0.0  # loop time
        self._none_opening = asyncio.Event()

    @contextlib.contextmanager
    def opening_lease(self) -> Iterator[None]:
        """Mark the time in which the fabric opens the lease of a recovery."""
        loop = asyncio.get_running_loop()
        self._opening_count += 1
        self._last_progress_time = loop.time()
        self._none_opening.clear()
        try:
            yield
        finally:
            self._opening_count -= 1
            self._last_progress_time = loop.time()
            if not self._opening_count:
                self._none_opening.set()

    async def wait(self) -> None:
        """Return when no lease is being opened, or when waiting does not help. A single recovery does not wait."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _MAX_WAIT_S
        while self._opening_count:
            remaining_s = min(deadline, self._last_progress_time + _MAX_SILENCE_S) - loop.time()
            if remaining_s <= 0:
                return
            await wait_for_first(self._none_opening.wait(), timeout_s=remaining_s)

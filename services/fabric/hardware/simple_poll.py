"""Polling of hardware whose reads never block, and so need no thread."""

import asyncio
from collections.abc import Callable, Sequence

from .interface import ConfigSpan, Hardware


async def poll_by_reading(
    hardware: Hardware, spans: Sequence[ConfigSpan], interval_s: float, is_done: Callable[[tuple[bytes, ...]], bool]
) -> tuple[bytes, ...]:
    """Implement `Hardware.poll` with `Hardware.read`."""
    while True:
        await asyncio.sleep(interval_s)
        if is_done(data := await hardware.read(*spans)):
            return data

"""A periodic timer that is in step with those of the other processes."""

import asyncio
from typing import Final

_TICK_SLACK: Final = 0.01  # of an interval; a timer may fire a millisecond early


async def sleep_until_tick(interval_s: float) -> None:
    """Sleep until the next multiple of `interval_s` on the monotonic clock, which all processes of a machine share.

    Periodic messages then reach the NATS server together. On an idle host its wake-up costs more than the message.
    """
    slack_s = interval_s * _TICK_SLACK
    await asyncio.sleep(interval_s + slack_s - (asyncio.get_running_loop().time() + slack_s) % interval_s)

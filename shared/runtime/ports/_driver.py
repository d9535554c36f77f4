"""Call a driver callback over NATS, resending the request until it is answered or times out.

The caller cannot distinguish a lost message from a slow driver. Resending is safe because the driver's side
deduplicates: calls with the same lease, step and channel are *one* call, which runs once and whose answer goes to every
caller, including a successor.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.requests import DriverCall, DriverReply
from holdfast.shared.runtime import timeouts
from holdfast.shared.runtime._nondeterminism import random_id
from holdfast.shared.runtime.bus import BusUnreachable, NoReply, NoResponders
from holdfast.shared.runtime.service import ServiceContext

from ._send import send_request

_NONCE_BYTES: Final = 8


class NoDriverService(NoResponders):
    """No service answers for the drivers.

    A plain NoResponders is that of `before_resend`, and says nothing about a driver. See the saved run
    `fabric-is-down-while-a-driver-call-waits`.
    """


async def call_driver(
    context: ServiceContext,
    call: DriverCall,
    *,
    awaits_service: bool = False,
    before_resend: Callable[[], Awaitable[None]] | None = None,
) -> DriverReply:
    """Call a driver and return its reply.

    Raises TimeoutError if there is none within `settings.driver_s`, and ProtocolError for a malformed
    reply. Raises NoDriverService if no service answers for the drivers, unless `awaits_service`.
    `before_resend` may raise to end the call.
    """
    subject = subjects.driver(context.host, call.function)
    if call.lease is None:
        call = msgspec.structs.replace(call, nonce=random_id(_NONCE_BYTES))
    loop = asyncio.get_running_loop()
    absent_since: float | None = None
    backoff = Backoff()
    async with asyncio.timeout(context.settings.driver_s):
        while True:
            try:
                reply = await send_request(context.bus, subject, call, timeout_s=timeouts.DRIVER_CALL_RESEND_S)
            except NoResponders as error:
                absent_since = loop.time() if absent_since is None else absent_since
                if not awaits_service and loop.time() - absent_since > timeouts.DRIVER_ABSENT_AFTER_S:
                    raise NoDriverService(*error.args) from None
                await asyncio.sleep(backoff.next_delay_s())
            except BusUnreachable:
                absent_since = None
                await asyncio.sleep(backoff.next_delay_s())
            except NoReply:
                absent_since = None
            else:
                return reply
            if before_resend is not None:
                await before_resend()

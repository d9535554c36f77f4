"""Call driver callbacks: serially within a device, devices in parallel, with a barrier after each step.

A driver may take any time up to its timeout. Heartbeats keep the lease alive meanwhile, so a slow driver costs only
time. If a driver never returns, only its own function fails.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import ProtocolError, Reason, Refused
from holdfast.shared.protocol.events import RecoveryVote
from holdfast.shared.protocol.requests import DriverCall, DriverResult, Vote
from holdfast.shared.runtime import BusError, cancel_and_wait, report_crash
from holdfast.shared.runtime.ports import FencedError, NoDriverService, RefusedError, call_driver
from holdfast.shared.runtime.service import ServiceContext

PROGRESS_INTERVAL_S: Final = 1.0  # between progress reports while a step waits for drivers
ABORT_ERRORS: Final = (FencedError, RefusedError, BusError)  # they end a session, and another holder finishes its work


VotesHandler = Callable[[Sequence[RecoveryVote]], Awaitable[None]]
WaitingHandler = Callable[[tuple[Address, ...], float], None]


def _report_crashes(tasks: Iterable[asyncio.Task[RecoveryVote]]) -> None:
    """Retrieve the errors of finished calls, since only the first one is raised. A lost lease fails them all.

    See the saved run `one-function-is-enumerated-before-its-card-is-replaced`.
    """
    for task in tasks:
        error = task.exception() if task.done() and not task.cancelled() else None
        if error is not None and not isinstance(error, ABORT_ERRORS):
            report_crash("driver call crashed", error, task=task.get_name())


class DriverCaller:
    """Calls the drivers of one host on behalf of one lease holder.

    `confirm_lease` runs before each call and each resend, and raises if the lease is lost, because driver calls do not
    pass the fabric's fencing check (P7).
    """

    def __init__(self, context: ServiceContext, confirm_lease: Callable[[], Awaitable[None]]) -> None:
        self._context = context
        self._confirm_lease = confirm_lease
        self.in_callback: set[Address] = set()  # the driver has not returned, even if the caller was cancelled

    async def call_drivers_concurrently(
        self,
        calls: Sequence[DriverCall],
        timeout_s: float | None,
        on_votes: VotesHandler,
        on_waiting: WaitingHandler,
        *,
        absent_vote: Vote | None = Vote.NONE,
    ) -> None:
        """Make the calls, one per function, and return when each has been answered or has timed out.

        `on_votes` is awaited with the answers as they arrive. `on_waiting` is called about once a second with the
        functions still pending and the seconds elapsed. `timeout_s` shortens the configured timeout. `absent_vote` is
        used if no service is listening for a function; with None, the call waits for one.
        """
        loop = asyncio.get_running_loop()
        started = loop.time()
        device_locks: defaultdict[tuple[int, int, int], asyncio.Lock] = defaultdict(asyncio.Lock)  # one for each device
        tasks: dict[asyncio.Task[RecoveryVote], Address] = {}
        for call in sorted(calls, key=lambda call: call.function):
            function = call.function
            lock = device_locks[function.domain, function.bus, function.device]
            task = asyncio.create_task(
                self._call_with_device_lock(call, timeout_s, absent_vote, lock), name=f"{call.step} {function}"
            )
            tasks[task] = function
        pending = set(tasks)
        try:
            while pending:
                done, pending = await asyncio.wait(
                    pending, timeout=PROGRESS_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    await on_votes(sorted((task.result() for task in done), key=lambda vote: vote.function))
                else:
                    on_waiting(tuple(sorted(tasks[task] for task in pending)), loop.time() - started)
        finally:
            _report_crashes(tasks)
            await cancel_and_wait(*tasks)

    async def _call_with_device_lock(
        self, call: DriverCall, timeout_s: float | None, absent_vote: Vote | None, device_lock: asyncio.Lock
    ) -> RecoveryVote:
        async with device_lock:
            await self._confirm_lease()
            loop = asyncio.get_running_loop()
            started = loop.time()
            answered = True
            self.in_callback.add(call.function)
            try:
                async with asyncio.timeout(timeout_s):
                    answer = await self._send_call(call, absent_vote)
            except TimeoutError:
                answer = DriverResult(vote=Vote.DISCONNECT)
                answered = False
            self.in_callback.discard(call.function)
            took_s = round(loop.time() - started, 3)
        is_stale = answer is None
        answer = answer or DriverResult(vote=Vote.DISCONNECT)  # which keeps the session from resetting the function
        # Like the kernel, skip a driver that has error handlers but lacks this one.
        skipped = answer.vote is Vote.NO_HANDLER and answer.has_callbacks
        vote = Vote.NONE if skipped else answer.vote
        return RecoveryVote(
            function=call.function,
            step=call.step,
            vote=vote,
            driver=answer.driver,
            duration_s=took_s,
            answered=answered,
            is_stale=is_stale,
            why=answer.why,
        )

    async def _send_call(self, call: DriverCall, absent_vote: Vote | None) -> DriverResult | None:
        """Return None if the kernel has another device than the one that the call names."""
        try:
            reply = await call_driver(
                self._context, call, awaits_service=absent_vote is None, before_resend=self._confirm_lease
            )
        except NoDriverService:
            return DriverResult(vote=absent_vote or Vote.NONE)
        except ProtocolError as error:
            self._context.log.warning("invalid reply from driver", port=str(call.function), error=str(error))
            return DriverResult(vote=Vote.DISCONNECT)
        if isinstance(reply, Refused):
            self._context.log.warning(
                "driver callback refused", port=str(call.function), step=call.step, why=reply.message
            )
            return None if reply.reason is Reason.STALE_DEVICE else DriverResult(vote=Vote.NONE)
        return reply

"""The calls that the drivers of a host have had: one that arrives again is the same call, a deposed holder's is refused.

What is remembered is bounded: of each function the newest leases, of each lease one answer per callback and channel.
Each call is a task: a slow driver delays none.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, TypeAlias, cast

from shared.pcie import Address
from shared.protocol import Message, Reason, Refused, subjects
from shared.protocol.requests import DriverCall, DriverReply
from shared.runtime._tasks import cancel_and_wait
from shared.runtime.bus import Request

LEASES_MAX: Final = 8  # per function

CallDriver: TypeAlias = Callable[[DriverCall], Coroutine[Any, Any, DriverReply]]
Answering: TypeAlias = asyncio.Task[DriverReply]


class _CallsOfLease:
    """What one lease has had called of one function, and the highest token that it came with."""

    def __init__(self) -> None:
        self.token = 0
        self.calls: dict[tuple[str, str, str], Answering] = {}


class DriverCalls:
    """All calls to the drivers of one host. `call` runs one; it may take as long as the driver does."""

    def __init__(self, host: str, call: CallDriver) -> None:
        self._host = host
        self._call = call
        self._functions: dict[Address, dict[str | None, _CallsOfLease]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def endpoints(self) -> Mapping[str, tuple[type[Message], Callable[[Request], None]]]:
        """What the bus is to hand over, and to whom."""
        return {subjects.driver(self._host, "*"): (DriverCall, self._take)}

    async def close(self) -> None:
        """End the calls under way, those of drivers that hang included. They stay unanswered, as with a dead kernel."""
        await cancel_and_wait(*self._tasks)

    def _take(self, request: Request) -> None:
        self._track(self._answer(request))

    async def _answer(self, request: Request) -> None:
        call = cast("DriverCall", request.message)
        if request.subject != subjects.driver(self._host, call.function):
            message = f"the subject {request.subject} does not match function {call.function}"
            await request.answer(Refused(reason=Reason.MALFORMED, message=message))
            return
        answering = self._once(call)
        await request.answer(answering if isinstance(answering, Refused) else await asyncio.shield(answering))

    def _once(self, call: DriverCall) -> Answering | Refused:
        """Return the call under way or answered, begun if it is new; a refusal where its token is fenced."""
        lease = self._lease(call)
        if call.token < lease.token:
            return Refused(reason=Reason.FENCED, message=f"fenced: lease {call.lease} has a new holder")
        lease.token = call.token
        key = (call.step, call.channel, call.nonce)
        if key not in lease.calls:
            if call.lease is None:
                lease.calls.clear()  # each is another: only the newest can still be asked for
            lease.calls[key] = self._track(self._call(call))
        return lease.calls[key]

    def _lease(self, call: DriverCall) -> _CallsOfLease:
        leases = self._functions.setdefault(call.function, {})
        lease = leases.pop(call.lease, None) or _CallsOfLease()
        leases[call.lease] = lease  # the newest at the end
        if len(leases) > LEASES_MAX:
            del leases[next(iter(leases))]
        return lease

    def _track(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

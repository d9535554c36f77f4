"""Check whether functions are in use, without holding a lock, and keep their disks unused afterwards.

A check scans the open files of the whole host, which can take many seconds. A request that needs a result is therefore
executed twice. The first time, `DeviceUseChecks.take_result_or_start` starts the check and raises
`UseCheckPendingError`, before the request has changed anything. When the check has finished, the request is executed
again from the start.

The check for an operation that unbinds drivers keeps its exclusive claims on their disks, so that nothing can mount one
before the unbind. A claim ends when its disk has gone, or when no check, lease or removal needs it any more.
"""

import asyncio
from collections.abc import Iterable
from typing import Final, NamedTuple

from holdfast.shared.pcie import Address, Incarnation
from holdfast.shared.protocol.fabric import Use
from holdfast.shared.runtime import cancel_and_wait

from .hardware.interface import Kernel
from .ledger.state import FabricState

# How long a result is kept for a requester that was asked to retry. After that it is too old to admit a reset.
UNCLAIMED_RESULT_TTL_S: Final = 5.0


class UseCheckPendingError(Exception):
    """The result is not available yet. `started` is the loop time at which `check` began."""

    def __init__(self, check: asyncio.Task[tuple[Use, ...]], started: float) -> None:
        super().__init__("the check for processes that use the device has not finished")
        self.check = check
        self.started = started


class _Query(NamedTuple):
    functions: frozenset[Address]
    keeps_claims: bool
    incarnations: frozenset[tuple[Address, Incarnation]]  # a result says nothing about a later device


class DeviceUseChecks:
    """The running checks, the results that have not been taken yet, and the leases' claims on disks."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._check_and_start_by_query: dict[_Query, tuple[asyncio.Task[tuple[Use, ...]], float]] = {}
        self._claimed_for_request: dict[str, frozenset[Address]] = {}  # by lease id, until that request is answered
        self._claimed_for_lease: dict[str, frozenset[Address]] = {}

    def take_result_or_start(self, functions: Iterable[Address], claim_for: str | None = None) -> tuple[Use, ...]:
        """Return the result of a finished check, once. `claim_for`: as in `QueryDeviceUses`.

        Without a result, make sure that a check runs, and raise UseCheckPendingError.
        """
        checked = frozenset(functions)
        query = _Query(checked, claim_for is not None, frozenset(self._kernel.read_inodes(checked).items()))
        loop = asyncio.get_running_loop()
        if query not in self._check_and_start_by_query:
            search = self._kernel.find_device_uses(query.functions, keeps_claims=query.keeps_claims)
            check = asyncio.create_task(search, name="use check")
            check.add_done_callback(
                lambda done: loop.call_later(UNCLAIMED_RESULT_TTL_S, self._drop_unclaimed_result, query, done)
            )
            self._check_and_start_by_query[query] = check, loop.time()
        check, started = self._check_and_start_by_query[query]
        if not check.done():
            raise UseCheckPendingError(check, started)
        del self._check_and_start_by_query[query]
        if claim_for is not None:
            self._claimed_for_request[claim_for] = query.functions
        return check.result()

    def _drop_unclaimed_result(self, query: _Query, check: asyncio.Task[tuple[Use, ...]]) -> None:
        if query in self._check_and_start_by_query and self._check_and_start_by_query[query][0] is check:
            del self._check_and_start_by_query[query]

    def keep_claims(self, lease: str, functions: frozenset[Address]) -> tuple[tuple[Address, int], ...]:
        """Execute `KeepDiskClaims`."""
        self._claimed_for_lease[lease] = functions
        claimed = functions & self._kernel.list_claimed_functions()
        return tuple((function, self._kernel.read_binding(function)) for function in sorted(claimed))

    def finish_request(self, lease: str) -> None:
        """Record that a request for a lease is about to be answered."""
        self._claimed_for_request.pop(lease, None)

    async def release_spent_claims(self, state: FabricState) -> None:
        """End the claims that are no longer needed. That on a disk which has gone keeps its name taken."""
        is_needed = {*self._claimed_for_request, *(lease_state.lease.id for lease_state in state.leases)}.__contains__
        removed = self._list_functions_being_removed(state) if self._claimed_for_lease else set()
        self._claimed_for_lease = {
            lease: functions
            for lease, functions in self._claimed_for_lease.items()
            if is_needed(lease) or functions & removed
        }
        if self._kernel.list_claimed_functions():
            checked = (query.functions for query in self._check_and_start_by_query if query.keeps_claims)
            groups = (*checked, *self._claimed_for_request.values(), *self._claimed_for_lease.values())
            await self._kernel.release_disk_claims(frozenset().union(*groups))

    def _list_functions_being_removed(self, state: FabricState) -> set[Address]:
        """Return the functions below slots that are changing hands. In mode protect, a power-off outlasts its lease."""
        slots = (slot for slot in self._kernel.pending_change_ages() if state.topology.find(slot))
        return {function.address for slot in slots for function in state.topology.descendants(slot)}

    async def stop(self) -> None:
        """Cancel the running checks, and end all claims."""
        checks = self._check_and_start_by_query
        self._check_and_start_by_query = {}
        await cancel_and_wait(*(check for check, _ in checks.values()))
        await self._kernel.release_disk_claims(frozenset())

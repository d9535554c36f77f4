"""Leave out of a lease the functions that the kernel has removed: for the tool of a hold, or to enumerate them again.

Their config space is out of reach until a rescan, so waiting for them or restoring them is pointless. They have not
failed either, and the card's other functions are restored and kept as usual.
"""

from collections.abc import Iterable

import msgspec

from holdfast.services.fabric.ledger.effects import ListKernelFunctions
from holdfast.shared.pcie import Topology
from holdfast.shared.protocol.fabric import FunctionOutcome, FunctionResult, Lease, Priority, Scope
from holdfast.shared.protocol.requests import Cause


async def drop_removed_functions(lease: Lease, topology: Topology) -> Lease:
    """Return the lease without the functions that the kernel no longer knows."""
    is_user_reset = lease.cause == Cause.USER_RESET and lease.scope is Scope.LINK_RESET
    if not topology.has_kernel or not (lease.priority is Priority.HOLD or is_user_reset):
        return lease
    port = topology.find(lease.port)
    known = {*await ListKernelFunctions(lease.port if port is not None and port.kind.is_bridge else None)}
    return msgspec.structs.replace(lease, functions=tuple(saved for saved in lease.functions if saved.address in known))


def add_removed_functions(
    outcomes: Iterable[FunctionOutcome], lease: Lease, remaining: Lease
) -> tuple[FunctionOutcome, ...]:
    """Return the outcomes for the `remaining` functions, followed by one for each function that was dropped."""
    dropped = (saved.address for saved in lease.functions if not remaining.has_function(saved.address))
    return (*outcomes, *(FunctionOutcome(function=address, result=FunctionResult.REMOVED) for address in dropped))

"""Leave out of a lease the functions that have gone from a card that is still there.

The kernel has removed them, for the tool of a hold or to enumerate them again, or they no longer respond. Waiting for
them or restoring them is pointless. The card has not failed, and its other functions are restored and kept as usual.
"""

from collections.abc import Collection, Iterable

import msgspec

from holdfast.services.fabric.ledger.effects import ListKernelFunctions, QueryResources
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol.config_access import run_operations
from holdfast.shared.protocol.fabric import FunctionOutcome, FunctionResult, Lease, Operation, Priority, Scope, Verb
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.recovery import verify_functions

from .bar_sizing import store_functions


async def drop_removed_functions(lease: Lease, topology: Topology) -> Lease:
    """Return the lease without the functions that are gone, or that the kernel no longer knows."""
    functions = [saved for saved in lease.functions if not saved.is_gone]
    is_user_reset = lease.cause == Cause.USER_RESET and lease.scope is Scope.LINK_RESET
    if topology.has_kernel and (lease.priority is Priority.HOLD or is_user_reset):
        port = topology.find(lease.port)
        known = set(await ListKernelFunctions(lease.port if port is not None and port.kind.is_bridge else None))
        functions = [saved for saved in functions if saved.address in known]
    return msgspec.structs.replace(lease, functions=tuple(functions))


async def readmit_returned_functions(state: FabricState, lease: Lease) -> Lease | None:
    """Take back the functions that were gone and respond again, as after a further image. None if there are none."""
    gone = [saved for saved in lease.functions if saved.is_gone]
    checks = await verify_functions(gone, state.topology)
    returned = [saved for saved, check in zip(gone, checks, strict=True) if check.responds]
    if not returned:
        return None
    return await store_functions(
        lease, (msgspec.structs.replace(saved, layout_change=msgspec.UNSET) for saved in returned)
    )


async def has_tool_only_removed(lease: Lease, remaining: Lease, topology: Topology) -> bool:
    """Return whether a tool has removed functions of a card from the kernel, and has not had others added since."""
    dropped = (saved for saved in lease.functions if not remaining.has_function(saved.address))
    if not any(saved.fixed_fields and not saved.is_gone for saved in dropped):
        return False
    port = topology.find(lease.port)
    if port is None or not port.kind.is_bridge:
        return True
    listed = (address for address in await ListKernelFunctions(port.address) if port.routes_to(address))
    added = (topology.find(address) for address in listed if not lease.has_function(address))
    return all(function is not None and function.physical_function is not None for function in added)


def add_removed_functions(
    outcomes: Iterable[FunctionOutcome], lease: Lease, remaining: Lease
) -> tuple[FunctionOutcome, ...]:
    """Return the outcomes for the `remaining` functions, followed by one for each function that was dropped."""
    removed = (
        FunctionOutcome(
            function=saved.address,
            result=FunctionResult.REMOVED,
            layout_change=saved.layout_change if saved.is_gone else msgspec.UNSET,
        )
        for saved in lease.functions
        if not remaining.has_function(saved.address)
    )
    return (*outcomes, *removed)


async def find_added_again(lease: Lease, topology: Topology) -> frozenset[Address]:
    """Return the functions that the kernel has removed and added again since the lease saved them."""
    added = set()
    for saved in lease.functions:
        if saved.inode and (await QueryResources(saved.address)).inode not in {0, saved.inode}:
            added.add(saved.address)
    known = filter(None, (topology.find(saved.address) for saved in lease.functions))
    return frozenset({*added, *(function.address for function in known if function.physical_function in added)})


def mark_added_again(outcomes: Iterable[FunctionOutcome], added: Collection[Address]) -> tuple[FunctionOutcome, ...]:
    """Return the outcomes, with the result of `find_added_again`."""
    return tuple(
        msgspec.structs.replace(outcome, was_added_again=True) if outcome.function in added else outcome
        for outcome in outcomes
    )


async def remove_gone_functions(lease: Lease, topology: Topology, stale: Collection[Address]) -> None:
    """Remove from the kernel the functions that no longer respond. pciehp could only remove their whole card."""
    gone = [saved.address for saved in lease.functions if saved.is_gone and saved.address not in stale]
    if gone and topology.has_kernel:
        await run_operations(Operation(verb=Verb.REMOVE, function=function) for function in reversed(gone))

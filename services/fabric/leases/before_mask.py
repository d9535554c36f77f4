"""Bring the snapshots of a subtree up to date before a lease masks it.

On a real host, the kernel and its drivers write config space without the fabric.
"""

import msgspec

from holdfast.services.fabric.ledger.effects import (
    EnumerateFunctions,
    QueryResources,
)
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import FIRMWARE_FIELDS, Address, all_ones
from holdfast.shared.pcie.registers import (
    BAR,
    COMMAND,
    Command,
)
from holdfast.shared.protocol.fabric import Open, Priority, SavedRegister, Scope

from .refresh import list_unknown_functions, merge_enumeration, persist_snapshots, rescan_functions


async def scan_before_hold(state: FabricState, request: Open) -> FabricState:
    """Add the functions that only the kernel knows, because a new hold would overlook their drivers and users.

    Their uevent is still on its way, or their link is down and no hotplug driver has removed them.
    """
    if request.priority is not Priority.HOLD or state.lease_by_id(request.id) is not None:
        return state
    unknown = await list_unknown_functions(state, request.port)
    if not unknown:
        return state
    driven = [address for address in unknown if not (await QueryResources(address)).is_driverless]
    return await rescan_functions(state, request.port, driven=driven) or state


async def refresh_subtree_snapshots(state: FabricState, request: Open, port: Address) -> FabricState:
    """Snapshot a subtree as its drivers have configured it by now, so that a reset restores exactly that."""
    may_reset = request.scope is not Scope.NO_MASK or request.priority is Priority.USER
    if not (state.topology.has_kernel and may_reset):
        return state
    subtree = {function.address: function for function in state.topology.subtree(port)}
    enumeration = await EnumerateFunctions(port)
    discovered = []
    for newer in enumeration.snapshots:
        known = subtree.get(newer.function.address)
        if known is None:
            continue
        identity = newer.function.identity
        is_same_card = known.identity.differences(identity) <= FIRMWARE_FIELDS
        if is_same_card:
            function = msgspec.structs.replace(known, identity=identity)
            discovered.append(msgspec.structs.replace(newer, function=function))
    functions = tuple(subtree.values())
    snapshots = merge_enumeration(state, tuple(discovered), frozenset(subtree), functions, enumeration.snapshots)
    return await persist_snapshots(state, functions, snapshots)


def memory_decode_state(registers: tuple[SavedRegister, ...]) -> tuple[int, ...]:
    """Return the Memory Space Enable bit and the BAR values among the saved registers."""
    bits = {COMMAND.offset: int(Command.MEMORY_SPACE)} | {bar.offset: all_ones(bar.width) for bar in BAR}
    return tuple(register.value & bits[register.offset] for register in registers if register.offset in bits)

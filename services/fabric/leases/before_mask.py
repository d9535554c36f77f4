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
from holdfast.shared.protocol.config_access import read_port_view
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
    if not may_reset:
        return state
    state = await _note_pins_that_miss_their_card(state, port)
    if not state.topology.has_kernel:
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


async def _note_pins_that_miss_their_card(state: FabricState, port: Address) -> FabricState:
    """Record the slots whose declared pins do not show a card that has a link.

    Once the lease has taken that link down, an old presence change would look like a pull (healthy seed 44001239).
    """
    for slot in (item for item in state.topology.subtree(port) if item.can_disable_in_band_presence):
        view = await read_port_view(slot)
        if view is None or not view.in_band_presence_disabled:
            continue
        snapshot = state.snapshot_of(slot.address)
        assert snapshot is not None, "the topology is made of snapshots"
        function = msgspec.structs.replace(slot, pins_miss_card=msgspec.UNSET if view.has_presence_pins else True)
        state = await persist_snapshots(state, (slot,), (msgspec.structs.replace(snapshot, function=function),))
    return state


def memory_decode_state(registers: tuple[SavedRegister, ...]) -> tuple[int, ...]:
    """Return the Memory Space Enable bit and the BAR values among the saved registers."""
    bits = {COMMAND.offset: int(Command.MEMORY_SPACE)} | {bar.offset: all_ones(bar.width) for bar in BAR}
    return tuple(register.value & bits[register.offset] for register in registers if register.offset in bits)

"""Refresh the fabric's snapshots from the registers, except where a lease or quarantine makes them unreliable.

This happens at startup, when the hardware returns, and when functions are added or removed.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import chain

import msgspec

from holdfast.services.fabric.ledger.discovery import EnumerationResult, make_stand_in, merge_snapshots
from holdfast.services.fabric.ledger.effects import (
    EnumerateFunctions,
    ListKernelFunctions,
    PersistEntry,
    QueryResources,
)
from holdfast.services.fabric.ledger.entries import FunctionsEnumerated, FunctionsUpdated
from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import SLOT_CHANGE_BITS, Address, Function, Owner, is_answered
from holdfast.shared.pcie.registers import (
    SECONDARY_BUS,
    SLOT_STATUS,
)
from holdfast.shared.protocol.config_access import read_op, read_port_view, run_operations


async def find_hidden_functions(state: FabricState, scanned: Sequence[Function]) -> frozenset[Address]:
    """Return the known functions that may be present although an enumeration of `scanned` does not find them.

    These are the functions that a lease or a quarantine covers, those below a port that is contained, disabled, in
    reset or unresponsive, and those below a bridge that has lost its bus numbers. Such a bridge was reset by another
    party, and forwards nothing until it is restored.
    """
    topology = state.topology
    hidden: set[Address] = set()
    for lease_state in state.leases:
        if topology.find(lease_state.lease.port) is not None:
            hidden |= {function.address for function in topology.subtree(lease_state.lease.port)}
    for quarantine in state.quarantines:
        hidden.add(quarantine.port)
        hidden |= {function.address for function in topology.descendants(quarantine.port)}
    for port in (function for function in scanned if function.is_port):
        view = await read_port_view(port)
        if view is None or view.contained or view.link_disabled or view.in_reset:
            hidden |= {function.address for function in topology.descendants(port.address)}
    bridges = tuple(function for function in scanned if function.secondary_bus)
    secondary_buses = await run_operations(read_op(bridge, SECONDARY_BUS) for bridge in bridges)
    for bridge, bus in zip(bridges, secondary_buses, strict=True):
        if bus == 0:
            hidden |= {function.address for function in topology.descendants(bridge.address)}
    return frozenset(hidden)


def merge_enumeration(
    state: FabricState,
    discovered: tuple[FunctionSnapshot, ...],
    hidden: frozenset[Address],
    scanned: Sequence[Function],
    responding: Iterable[FunctionSnapshot] = (),
) -> tuple[FunctionSnapshot, ...]:
    """Return the snapshots that replace those of the functions `scanned`, after these have been enumerated again.

    Under a lease that masks or resets, and in quarantine, the registers hold temporary values, so the old snapshot is
    kept. Other functions get a new snapshot. `responding`: those that are `discovered`, and those left out of it.
    """
    missing = {function.address for function in scanned} - {snapshot.function.address for snapshot in discovered}
    forgotten = missing - hidden
    # A missing port hides nothing: the functions below it are gone too.
    forgotten |= missing & {below.address for gone in forgotten for below in state.topology.descendants(gone)}
    covered = frozenset(
        address for address in hidden if state.leases_covering(address) or state.find_quarantine(address)
    )
    before = tuple(old for old in _snapshots_of(state, scanned) if not _is_obsolete(state, old.function.address))
    if state.topology.has_kernel:
        found = {
            new.function.address: new.function for new in discovered if not _is_masked(state, new.function.address)
        }
        before = tuple(_with_new_firmware(old, found.get(old.function.address)) for old in before)
        current = {new.function.address: new for new in responding if not _is_masked(state, new.function.address)}
        before = tuple(_follow_kernel_device(old, current.get(old.function.address)) for old in before)
    return merge_snapshots(before, discovered, keep=covered, drop=frozenset(forgotten))


def _follow_kernel_device(old: FunctionSnapshot, new: FunctionSnapshot | None) -> FunctionSnapshot:
    """Return the snapshot of the kernel's current device. Registers never pass to another device or address."""
    if new is None or not new.inode or (new.inode == old.inode and old.ranges in {msgspec.UNSET, new.ranges}):
        return old
    if not old.inode:  # a stand-in, or from a ledger without inodes
        return msgspec.structs.replace(old, inode=new.inode)
    return old if new.is_blank and new.function.identity == old.function.identity else new


async def has_moved_bars(state: FabricState, function: Address) -> bool:
    """Return whether the kernel has moved or resized a BAR of a function since its snapshot was taken."""
    snapshot = state.snapshot_of(function)
    return snapshot is not None and bool(snapshot.inode) and snapshot.has_moved(await QueryResources(function))


def _with_new_firmware(old: FunctionSnapshot, new: Function | None) -> FunctionSnapshot:
    """Keep the saved registers of a card that has only new firmware. A reset may just have cleared the real ones."""
    if new is None or new.capabilities != old.function.capabilities:
        return old
    if not old.function.identity.has_other_firmware(new.identity):
        return old
    return msgspec.structs.replace(old, function=new)


def _is_obsolete(state: FabricState, function: Address) -> bool:
    """Return whether a snapshot is of an earlier boot, and no quarantine or lease of this boot depends on it."""
    if not state.snapshots_predate_boot or state.find_quarantine(function) is not None:
        return False
    path = state.topology.path_to_root(function)
    return all(lease_state.from_earlier_boot for lease_state in state.leases if lease_state.lease.port in path)


def _snapshots_of(state: FabricState, functions: Iterable[Function]) -> tuple[FunctionSnapshot, ...]:
    return tuple(snapshot for function in functions if (snapshot := state.snapshot_of(function.address)) is not None)


async def persist_snapshots(
    state: FabricState, functions: Iterable[Function], snapshots: tuple[FunctionSnapshot, ...]
) -> FabricState:
    """Replace the snapshots of these functions. Only the differences are written to the ledger."""
    change = FunctionsUpdated.from_difference(_snapshots_of(state, functions), snapshots)
    return state if change is None else await PersistEntry(change)


async def rescan_functions(
    state: FabricState,
    changed: Address | None = None,
    unread: set[Address] | None = None,
    *,
    driven: Collection[Address] = (),
) -> FabricState | None:
    """Enumerate again, and update the snapshots. Return the new state, or None if no function responds at all.

    With `changed`, only the subtree of that function is read, unless it is neither known nor below a root port. On a
    real host, `unread` receives the functions that the kernel lists, but whose snapshots could not be taken. The
    functions `driven` get a stand-in even if their link is down.
    """
    root = None if changed is None else _find_subtree_root(state, changed)
    enumeration: EnumerationResult = await EnumerateFunctions(None if root is None else root.address)
    if root is None and not enumeration.snapshots:
        return None
    scanned = state.topology.functions if root is None else _known_functions_below(state, root)
    hidden = enumeration.not_ready_functions | await find_hidden_functions(state, scanned)
    # The record of a slot without pciehp lasts only as long as its port is known, and a recovery above can silence it.
    paths = (state.topology.path_to_root(record.port) for record in state.taken_ports)
    hidden |= enumeration.unresponsive_functions.intersection(chain.from_iterable(paths))
    discovered = enumeration.snapshots
    if state.topology.kernel_recovers:
        # A function that the kernel still lists may be unresponsive only because the kernel is resetting its link.
        unsettled = await _behind_latched_slots(state, scanned)
        discovered = tuple(snapshot for snapshot in enumeration.snapshots if snapshot.function.address not in unsettled)
        responding = {snapshot.function.address for snapshot in enumeration.snapshots}
        listed = responding | enumeration.unresponsive_functions | enumeration.not_ready_functions
        hidden |= enumeration.unresponsive_functions | (unsettled & responding)
        if unread is not None:
            unread |= listed - (responding - unsettled) - state.list_reserved_functions()
        # One that pciehp has removed is gone, also below a contained port or during the kernel's recovery.
        hidden = frozenset(address for address in hidden if address in listed or _is_masked(state, address))
    elif state.topology.has_kernel and unread is not None:
        silent = (
            enumeration.unresponsive_functions | enumeration.not_ready_functions
        ) - state.list_reserved_functions()
        unread |= {address for address in silent if state.topology.find(address) is None}
    snapshots = merge_enumeration(state, discovered, hidden, scanned, enumeration.snapshots)
    snapshots = await _add_stand_ins(state, snapshots, enumeration, driven)
    if root is not None:
        return await persist_snapshots(state, scanned, snapshots)
    is_current = snapshots == state.snapshots and not state.snapshots_predate_boot
    return state if is_current else await PersistEntry(FunctionsEnumerated(snapshots=snapshots))


def _find_subtree_root(state: FabricState, function: Address) -> Function | None:
    """Return a function's root port, or else the topmost function on its path; None if that is unknown."""
    topology = state.topology
    return topology.root_port(function) or topology.find(topology.path_to_root(function)[-1])


async def _add_stand_ins(
    state: FabricState,
    snapshots: tuple[FunctionSnapshot, ...],
    enumeration: EnumerationResult,
    driven: Collection[Address],
) -> tuple[FunctionSnapshot, ...]:
    """Add the functions without a snapshot that the kernel lists, and that read all ones although their link is up."""
    silent = enumeration.silent_endpoints.keys() - {snapshot.function.address for snapshot in snapshots}
    added = []
    for port in (snapshot.function for snapshot in snapshots if snapshot.function.is_port):
        below = [address for address in silent if port.routes_to(address) and address.bus == port.secondary_bus]
        if not below:
            continue
        if state.topology.control(port.address).errors is Owner.HOLDFAST:
            continue  # on a port that Holdfast drives, hotplug removes such a card
        view = await read_port_view(port)
        if view is None or not (view.link_up or any(address in driven for address in below)):
            continue
        for address in below:
            identity = enumeration.silent_endpoints[address]
            added.append(make_stand_in(address, identity, port.address, state.topology.find(address)))
    return tuple(sorted((*snapshots, *added), key=lambda snapshot: snapshot.function.address))


def _known_functions_below(state: FabricState, root: Function) -> tuple[Function, ...]:
    """Return a subtree, with the functions that only a lease keeps there after the removal of a bridge above them."""
    topology = state.topology
    ports = (entry.lease.port for entry in state.leases if root.routes_to(entry.lease.port))
    tops = (root.address, *filter(topology.has_removed_bridge_above, ports))
    return tuple(dict.fromkeys(function for top in tops for function in topology.subtree(top)))


def _is_masked(state: FabricState, function: Address) -> bool:
    """Return whether a quarantine, or a lease that saves and restores the function, covers it."""
    leases = state.leases_covering(function)
    return state.find_quarantine(function) is not None or not all(lease.is_passive for lease in leases)


async def _behind_latched_slots(state: FabricState, functions: Sequence[Function]) -> frozenset[Address]:
    """Return the known functions behind protected slots with a latched change, which hotplug has yet to evaluate."""
    topology = state.topology
    taken = {record.port for record in state.taken_ports}  # also those that are waiting to return to pciehp
    slots = [
        slot
        for slot in functions
        if slot.hotplug_capable and (slot.address in taken or topology.control(slot.address).is_protected)
    ]
    statuses = await run_operations(read_op(slot, SLOT_STATUS) for slot in slots)
    latched = (
        slot for slot, status in zip(slots, statuses, strict=True) if is_answered(status) and status & SLOT_CHANGE_BITS
    )
    return frozenset(function.address for slot in latched for function in topology.descendants(slot.address))


async def list_unknown_functions(state: FabricState, address: Address) -> list[Address]:
    """Return the functions below a port that the kernel lists, and of which the fabric has no snapshot."""
    port = state.topology.find(address)
    if not state.topology.has_kernel or port is None or not port.kind.is_bridge:
        return []
    below = filter(port.routes_to, await ListKernelFunctions(address))
    return [function for function in below if state.topology.find(function) is None]

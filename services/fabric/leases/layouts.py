"""Find out whether a card has a new layout before it is restored, and save it anew after its enumeration.

Each coroutine with a `state` runs as one command, with the lease's lock held. A change is in the ledger before the
roll forward continues, so that no later holder restores the registers of the old layout.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from holdfast.services.fabric.hardware.interface import Resources
from holdfast.services.fabric.ledger.effects import EnumerateFunctions, PersistEntry, QueryResources
from holdfast.services.fabric.ledger.entries import FunctionsUpdated, LeaseGranted
from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules.layout import (
    FIRST_VF_BAR,
    FIXED_FIELDS,
    MULTI_FUNCTION,
    ROM,
    Difference,
    EnumeratedLayout,
    Impact,
    decode_all_bars,
    list_addresses,
    list_bar_registers,
    list_unassigned,
)
from holdfast.shared.config_access import (
    read_op,
    read_op_at,
    read_port_view,
    run_in_lockstep,
    run_operation_groups,
    run_operations,
    write_op,
    write_op_at,
)
from holdfast.shared.pcie import FIRMWARE_FIELDS, Address, Function, IdentityField, Topology, all_ones, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.bars import ROM_ADDRESS_BITS, Bar
from holdfast.shared.protocol.fabric import LayoutChange, Lease, Priority, SavedFunction, Scope
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.recovery import CheckedCard

_DWORD: Final = 4
_DECODING: Final = 0x3  # I/O Space and Memory Space in Command
_CAUSES: Final = frozenset({Cause.HOLD, Cause.USER_RESET})


class _Reading(NamedTuple):
    """The result of the layout check for one function."""

    differences: tuple[Difference, ...] = ()
    bar_sizes: tuple[int, ...] = ()
    was_blank: bool = False
    is_multi_function: bool = False
    is_enumerated: bool = False


_GONE: Final = _Reading((Difference("the function is gone", Impact.STALE),))


def needs_layout_check(lease: Lease, topology: Topology) -> bool:
    """Return whether the lease is a hold or a reset, or has preempted one. Under lockdown nothing is restored."""
    return not topology.locked_down and (lease.cause in _CAUSES or any(item.fixed_fields for item in lease.functions))


def _is_on_card(function: Function) -> bool:
    return not function.kind.is_bridge and function.physical_function is None and function.parent is not None


async def save_layouts(
    functions: Iterable[SavedFunction], topology: Topology, cause: str, predecessors: Iterable[Lease] = ()
) -> tuple[SavedFunction, ...]:
    """Add to the saved functions of a new lease what a later check of their layout needs."""
    earlier = {
        item.address: item
        for lease in predecessors
        for item in lease.functions
        if item.fixed_fields or item.layout_change
    }

    async def save(saved: SavedFunction) -> SavedFunction:
        if (old := earlier.get(saved.address)) is not None:
            return replace(saved, fixed_fields=old.fixed_fields, inode=old.inode, layout_change=old.layout_change)
        if cause not in _CAUSES or not _is_on_card(function := topology.get(saved.address)):
            return saved
        inode = (await QueryResources(saved.address)).inode if topology.has_kernel else 0
        return replace(saved, fixed_fields=tuple((await _read_fixed_fields(function)).items()), inode=inode)

    return await run_in_lockstep(*map(save, functions))


async def _read_fixed_fields(function: Function) -> dict[str, int]:
    rows = {name: row for name, row in FIXED_FIELDS.items() if function.has_register(row[0])}
    *values, command = await run_operations(
        read_op(function, register) for register in (*(register for register, _ in rows.values()), reg.COMMAND)
    )
    return {
        name: (value & bits) // (bits & -bits)
        for (name, (_, bits)), value in zip(rows.items(), values, strict=True)
        if is_answered(value) and is_answered(command)
    }


async def _store(lease: Lease, changed: Iterable[SavedFunction], *, sync: bool = True) -> Lease:
    by_address = {saved.address: saved for saved in (*lease.functions, *changed)}
    renewed = replace(lease, functions=tuple(by_address.values()))
    await PersistEntry(LeaseGranted(lease=renewed), sync=sync)
    return renewed


# --- Before the restore ---


async def check_card(state: FabricState, lease: Lease, addresses: Collection[Address]) -> CheckedCard:
    """Compare the functions of one bus, which have been waited for, with the kernel's view. Record any change."""
    topology = state.topology
    card = [saved for saved in lease.functions if saved.address in addresses]
    if (port := _find_port(card, topology)) is None:
        return CheckedCard(lease, topology)
    enumeration = await EnumerateFunctions(port.address)
    found = {item.function.address: item for item in enumeration.snapshots if _is_on_card(item.function)}
    present = [saved for saved in card if saved.address in found]
    if (has_changed := _has_accepted_new_ids(lease, present, found)) is None:
        return CheckedCard(lease, topology)
    view = await read_port_view(port)
    is_disturbed = has_changed or bool(view and view.latched_changes)
    # A tool or the kernel may have restored these. After our own restore, an earlier holder may be binding the driver.
    pending = state.pending_callbacks
    suspects = {*pending.unbind, *[*addresses] * is_disturbed} - {*pending.error_detected, *pending.reset_prepare}
    readings, blank, is_multi_function = {}, set(), False
    for saved in present:
        reading = await _read_function(
            state, lease, saved, found[saved.address], may_be_restored=saved.address in suspects
        )
        readings[saved.address] = reading
        blank.update([saved.address] * reading.was_blank)
        has_changed |= any(item.impact for item in reading.differences)
        is_multi_function |= reading.is_multi_function
    listed = {*found, *enumeration.not_ready_functions}
    if has_changed:  # otherwise a silent function may only have hung
        lease, topology = await _record_change(
            state, lease, dict.fromkeys({*addresses} - listed, _GONE) | readings, found
        )
    # Only a rescan shows a real host's new functions. It needs a reason: it also adds those that an operator has removed.
    has_reason = has_changed or (lease.priority is Priority.HOLD and any((is_disturbed, blank)))
    may_have_more = all((has_reason, is_multi_function)) if topology.has_kernel else listed > {*addresses}
    needs_scan = may_have_more and lease.scope is Scope.LINK_RESET
    return CheckedCard(lease, topology, frozenset(blank), port.address if needs_scan else None)


def _find_port(card: Collection[SavedFunction], topology: Topology) -> Function | None:
    """Return the port of these functions; None unless they are endpoints of one card, with registers to restore."""
    functions = [topology.find(saved.address) if saved.registers else None for saved in card]
    parent, *others = {item.parent if item and _is_on_card(item) else None for item in functions} or {None}
    port = None if parent is None or others else topology.find(parent)
    return port if port is not None and port.is_port else None


def _has_accepted_new_ids(
    lease: Lease, card: Collection[SavedFunction], found: Mapping[Address, FunctionSnapshot]
) -> bool | None:
    """Return None for a card that must not be written, because it is silent or is another one."""
    changes = [(saved, saved.identity.differences(found[saved.address].function.identity)) for saved in card]
    if not card or any(fields - {*lease.accepted_fields, *saved.accepted_fields} for saved, fields in changes):
        return None
    return any(fields for _, fields in changes)


async def _read_function(
    state: FabricState, lease: Lease, saved: SavedFunction, now: FunctionSnapshot, *, may_be_restored: bool
) -> _Reading:
    resources: Resources = await QueryResources(saved.address)
    function, known = now.function, state.topology.get(saved.address)
    old = EnumeratedLayout(known, saved, resources)
    bars = decode_all_bars(function, {register.offset: register.value for register in now.registers})
    addresses = list_addresses(bars)
    has_moved = not addresses <= list_addresses(old.bars)
    fields = await _read_fixed_fields(function)
    differences = [*old.compare_registers(function, fields, bars)]
    if resources.inode != saved.inode if saved.inode else has_moved:  # the tool has had the kernel enumerate it
        if addresses:
            return _Reading(tuple(item._replace(impact=Impact.USABLE) for item in differences), is_enumerated=True)
        differences += old.compare_assignments()
    differences += old.compare_addresses(bars)
    new_ids = known.identity.differences(function.identity) - FIRMWARE_FIELDS - {IdentityField.SERIAL}
    if new_ids and state.topology.has_kernel:  # by which the kernel chooses the driver
        differences.append(Difference(f"its {' and '.join(sorted(new_ids))} ID", Impact.USABLE))
    is_blank = not (addresses or (now.saved_value_of(reg.COMMAND) or 0) & _DECODING)
    masks: Mapping[int, Bar] = {}
    if resources.ranges and (is_blank or (may_be_restored and resources.is_driverless and not has_moved)):
        masks = await _size_bars(lease, saved, now)
        if any(old.compare_sizes(masks)):  # a function may drop a write just after it has become ready
            masks = await _size_bars(lease, saved, now)
        differences += old.compare_sizes(masks)
    return _Reading(
        tuple(differences), old.list_needed_sizes(masks), is_blank and bool(masks), bool(fields.get(MULTI_FUNCTION))
    )


async def _size_bars(lease: Lease, saved: SavedFunction, now: FunctionSnapshot) -> dict[int, Bar]:
    """Size the BARs with decoding off, and put every register back. Empty if the function has stopped responding."""
    function, before = now.function, {register.offset: register.value for register in now.registers}
    address, offsets, sriov = function.address, list_bar_registers(function), function.capabilities.sriov
    if sriov and (now.saved_value_of(reg.SRIOV_CONTROL, sriov) or 0) & reg.SriovControl.VF_MEMORY_SPACE:
        offsets = offsets[:FIRST_VF_BAR]
    ones = dict.fromkeys(offsets, all_ones(_DWORD)) | {offsets[ROM]: ROM_ADDRESS_BITS}
    await _store(lease, (replace(saved, is_being_sized=True),), sync=False)
    _, _, values, _, (command,) = await run_operation_groups(
        (
            [write_op(function, reg.COMMAND, 0)],
            [write_op_at(address, offset, _DWORD, value) for offset, value in ones.items()],
            [read_op_at(address, offset, _DWORD) for offset in offsets],
            [write_op_at(address, offset, _DWORD, before.get(offset, 0)) for offset in offsets],
            [write_op(function, reg.COMMAND, before[reg.COMMAND.offset])],
        )
    )
    await _store(lease, (), sync=False)
    if not is_answered(command) or not is_answered(values[0]):
        return {}
    dwords = (value if is_answered(value) else all_ones(_DWORD) for value in values)  # as an upper half reads
    masks = decode_all_bars(function, dict(zip(offsets, dwords, strict=True)))
    return {index: bar for index, bar in masks.items() if index < len(offsets)}


async def undo_interrupted_sizing(lease: Lease, topology: Topology) -> None:
    """Clear the BARs in which a crash may have left all ones. The next roll forward then finds a function after a reset."""
    for saved in (saved for saved in lease.functions if saved.is_being_sized):
        if (function := topology.find(saved.address)) is not None:
            (command,) = await run_operations((read_op(function, reg.COMMAND),))
            if command == 0:
                await run_operations(write_op(function, bar, 0) for bar in (*reg.BAR, reg.EXPANSION_ROM))
        lease = await _store(lease, (replace(saved, is_being_sized=msgspec.UNSET),))


async def _record_change(
    state: FabricState, lease: Lease, readings: Mapping[Address, _Reading], found: Mapping[Address, FunctionSnapshot]
) -> tuple[Lease, Topology]:
    """Mark all functions of a card if one differs. They share their port's window, so they are enumerated together."""
    impacts = [item.impact for reading in readings.values() for item in reading.differences]
    if not impacts:
        return lease, state.topology
    is_stale, changed, snapshots = Impact.STALE in impacts, [], []
    for saved in (saved for saved in lease.functions if saved.address in readings):
        reading, known = readings[saved.address], state.topology.get(saved.address)
        text = "; ".join(item.text for item in reading.differences)
        change = LayoutChange(
            text=text,
            is_stale=is_stale,
            bar_sizes=reading.bar_sizes,
            is_enumerated=reading.is_enumerated and not is_stale,
        )
        if saved.layout_change and saved.layout_change.is_added and not saved.layout_change.is_enumerated:
            change = replace(change, text=saved.layout_change.text, is_added=True)  # a successor repeats the check
        registers = found[saved.address].registers if reading.is_enumerated else saved.registers
        changed.append(replace(saved, layout_change=change, registers=() if is_stale else registers))
        function = found[saved.address].function if saved.address in found else known
        snapshots.append(FunctionSnapshot(replace(function, identity=known.identity), changed[-1].registers))
    lease = await _store(lease, changed, sync=False)
    return lease, (await PersistEntry(FunctionsUpdated(updated=tuple(snapshots)))).topology


# --- After an enumeration ---


async def save_scanned_card(
    state: FabricState, lease: Lease, port: Address, enumerated: Collection[Address]
) -> tuple[Lease, Topology]:
    """Add the new functions below a port to the lease, and replace the saved state of those `enumerated` again."""
    found = {item.function.address: item for item in (await EnumerateFunctions(port)).snapshots}
    before = {saved.address: saved for saved in lease.functions}
    old = {
        item.address for item in state.topology.children(port) if (item.physical_function or item.address) in enumerated
    }
    may_add = lease.scope is Scope.LINK_RESET
    new = {
        address: item
        for address, item in found.items()
        if address in old or (may_add and address not in before and _is_on_card(item.function))
    }
    if not new:
        return lease, state.topology
    # A function that had responded to the check stays in the lease, which reports its loss.
    expected = {address for address, item in before.items() if item.layout_change and item.layout_change.bar_sizes}
    gone = old - new.keys() - expected
    state = await PersistEntry(FunctionsUpdated(updated=tuple(new.values()), removed=tuple(sorted(gone))), sync=False)
    changed = [await _save_anew(before.get(address), item, is_enumerated=bool(old)) for address, item in new.items()]
    remaining = replace(lease, functions=tuple(saved for saved in lease.functions if saved.address not in gone))
    return await _store(remaining, await save_layouts(changed, state.topology, lease.cause)), state.topology


async def _save_anew(saved: SavedFunction | None, now: FunctionSnapshot, *, is_enumerated: bool) -> SavedFunction:
    """Keep the saved identity, so that the close still compares the card with the one from before the lease."""
    added = LayoutChange(text="the function is new", is_added=True)
    saved = saved or SavedFunction(address=now.function.address, identity=now.function.identity, layout_change=added)
    change, ranges = saved.layout_change or LayoutChange(), (await QueryResources(saved.address)).ranges
    bars = decode_all_bars(now.function, {register.offset: register.value for register in now.registers})
    unassigned = tuple(list_unassigned(bars, change.bar_sizes, ranges))
    change = replace(change, is_stale=False, is_enumerated=is_enumerated, unassigned=unassigned)
    return replace(saved, registers=now.registers, layout_change=change)

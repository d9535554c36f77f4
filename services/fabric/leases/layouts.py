"""Find out whether a card has a new layout before it is restored, and save it anew after its enumeration.

Each coroutine with a `state` runs as one command, with the lease's lock held. A change is in the ledger before the
roll forward continues, so that no later holder restores the registers of the old layout.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from holdfast.services.fabric.hardware.interface import Resources
from holdfast.services.fabric.ledger.discovery import EnumerationResult
from holdfast.services.fabric.ledger.effects import EnumerateFunctions, PersistEntry, QueryResources
from holdfast.services.fabric.ledger.entries import FunctionsUpdated
from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules.layout import (
    FIXED_FIELDS,
    MULTI_FUNCTION,
    Difference,
    EnumeratedLayout,
    Impact,
    decode_all_bars,
    list_addresses,
    list_needed_sizes,
    list_resizable_bars,
    list_starts,
    list_unassigned,
)
from holdfast.shared.handover.config_loss import ValidAddresses
from holdfast.shared.pcie import (
    FIRMWARE_FIELDS,
    NO_DEVICE,
    Address,
    Function,
    IdentityField,
    Topology,
    check_incarnation,
    is_answered,
)
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.bars import Bar
from holdfast.shared.protocol.config_access import (
    clear_bit,
    read_op,
    read_port_view,
    run_in_lockstep,
    run_operations,
    set_bit,
)
from holdfast.shared.protocol.fabric import LayoutChange, Lease, SavedFunction, Scope
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.recovery import CheckedCard, decode_valid_addresses, list_saved_bars, window_read_ops

from .bar_sizing import find_forgotten_bars, size_bars, store_functions

_DECODING: Final = 0x3  # I/O Space and Memory Space in Command
_CAUSES: Final = frozenset({Cause.HOLD, Cause.USER_RESET})
_GONE_TEXT: Final = "the function is gone"
_ADDED_TEXT: Final = "the function is new, or had been removed from the kernel"


class _FunctionCheck(NamedTuple):
    """The result of the layout check for one function."""

    differences: tuple[Difference, ...] = ()
    bar_sizes: tuple[int, ...] = ()
    was_blank: bool = False
    is_multi_function: bool = False
    is_enumerated: bool = False

    @property
    def has_changed(self) -> bool:
        """Whether it has a difference that an unchanged function cannot show."""
        return any(difference.impact is not Impact.DOUBTFUL for difference in self.differences)


def needs_layout_check(lease: Lease, topology: Topology) -> bool:
    """Return whether the lease is a hold or a reset, or has preempted one. Under lockdown nothing is restored."""
    if topology.locked_down:
        return False
    return lease.cause in _CAUSES or any(saved.fixed_fields for saved in lease.functions)


def _is_on_card(function: Function) -> bool:
    return not function.kind.is_bridge and function.physical_function is None and function.parent is not None


async def save_layouts(
    functions: Iterable[SavedFunction], topology: Topology, cause: str, predecessors: Iterable[Lease] = ()
) -> tuple[SavedFunction, ...]:
    """Add to the saved functions of a new lease what a later check of their layout needs."""
    earlier = {
        saved.address: saved
        for lease in predecessors
        for saved in lease.functions
        if saved.fixed_fields or saved.layout_change or saved.bar_starts
    }

    async def save(saved: SavedFunction) -> SavedFunction:
        if (old := earlier.get(saved.address)) is not None:
            return replace(
                saved,
                fixed_fields=old.fixed_fields,
                bar_starts=old.bar_starts,
                unlisted_bar_sizes=old.unlisted_bar_sizes,
                layout_change=old.layout_change,
            )
        if cause not in _CAUSES or (function := topology.get(saved.address)).physical_function is not None:
            return saved
        if topology.has_kernel:
            saved = replace(saved, bar_starts=list_starts(await QueryResources(saved.address)))
        if not _is_on_card(function):
            return saved
        fields = await _read_fixed_fields(function)
        return replace(saved, fixed_fields=tuple(fields.items()), inode=saved.inode or NO_DEVICE)

    return await run_in_lockstep(*map(save, functions))


async def _read_fixed_fields(function: Function) -> dict[str, int]:
    """Return the values of the fixed fields by name; none if the function does not respond."""
    rows = {
        name: (register, bits) for name, (register, bits) in FIXED_FIELDS.items() if function.has_register(register)
    }
    reads = [read_op(function, register) for register, _ in rows.values()]
    *values, command = await run_operations((*reads, read_op(function, reg.COMMAND)))
    if not is_answered(command):
        return {}
    fields = {}
    for (name, (_, bits)), value in zip(rows.items(), values, strict=True):
        if is_answered(value):
            lowest_bit = bits & -bits
            fields[name] = (value & bits) // lowest_bit
    return fields


# --- Before the restore ---


async def forget_moved_functions(state: FabricState, lease: Lease) -> None:
    """Drop the saved registers of the functions whose driver has moved a BAR under the lease.

    A holder that takes the lease over restores them a second time. Run: bar-moved-before-a-takeover.
    """
    moved = [replace(saved, registers=()) for saved in lease.functions if await has_outdated_bars(state, saved)]
    if moved:
        await store_functions(lease, moved)


async def has_outdated_bars(state: FabricState, saved: SavedFunction) -> bool:
    """Return whether an endpoint's saved registers have other BARs than the kernel has assigned by now."""
    snapshot = state.snapshot_of(saved.address)
    if snapshot is None or not snapshot.inode or not saved.registers or not _is_on_card(snapshot.function):
        return False
    now: Resources = await QueryResources(saved.address)
    if snapshot.ranges is UNSET:  # under a hold that 0.11.0 has opened
        return now.inode == saved.inode and saved.bar_starts not in {UNSET, list_starts(now)}
    return snapshot.has_moved(now)


async def check_card(state: FabricState, lease: Lease, addresses: Collection[Address]) -> CheckedCard:
    """Compare the functions of one bus, which have been waited for, with the kernel's view. Record any change."""
    topology = state.topology
    card = [saved for saved in lease.functions if saved.address in addresses]
    port = _find_port(card, topology)
    if port is None:
        return CheckedCard(lease, topology)
    enumeration: EnumerationResult = await EnumerateFunctions(port.address, lease.id)
    found = {now.function.address: now for now in enumeration.snapshots if _is_on_card(now.function)}
    present = [saved for saved in card if saved.address in found]
    for saved in present if topology.has_kernel else ():  # a change that is recorded here would have the card removed
        check_incarnation(saved.address, saved.incarnation, found[saved.address].inode or NO_DEVICE)
    if not present or _is_other_card(lease, present, found):
        return CheckedCard(lease, topology)  # it must not be written

    has_new_ids = any(saved.identity.differences(found[saved.address].function.identity) for saved in present)
    view = await read_port_view(port)
    is_disturbed = has_new_ids or (view is not None and view.latched_changes != 0)
    await _restore_ari_hierarchy(present, found, topology)
    checks = {}
    for saved in present:
        may_be_restored = _may_be_restored_by_others(state, saved.address, is_disturbed=is_disturbed)
        now = found[saved.address]
        checks[saved.address] = await _check_function(topology, lease, saved, now, may_be_restored=may_be_restored)

    blank = frozenset(address for address, check in checks.items() if check.was_blank)
    has_changed = has_new_ids or any(check.has_changed for check in checks.values())
    listed = {*found, *enumeration.not_ready_functions}
    silent = set(addresses) - listed
    is_link_reset = lease.scope is Scope.LINK_RESET
    if has_changed:
        gone = dict.fromkeys(silent, _FunctionCheck((Difference(_GONE_TEXT, Impact.STALE),)))
        lease, topology = await _record_change(state, lease, gone | checks, found)
    elif silent and is_link_reset and min(addresses) in found:
        lease = await _record_gone_functions(lease, silent)

    if topology.has_kernel:
        # Only a rescan shows further functions. After a reset of the card, pciehp would have found them too.
        was_restored = not set(addresses).isdisjoint(state.pending_callbacks.error_detected)  # before a crash
        shows_reset = has_changed or is_disturbed or bool(blank)
        was_reset = lease.cause == Cause.USER_RESET or shows_reset or was_restored
        may_have_more = was_reset and any(check.is_multi_function for check in checks.values())
    else:
        may_have_more = not listed <= set(addresses)
    unscanned_port = port.address if may_have_more and is_link_reset else None
    return CheckedCard(lease, topology, blank, unscanned_port)


def _find_port(card: Collection[SavedFunction], topology: Topology) -> Function | None:
    """Return the port of these functions; None unless they are endpoints of one card, with registers to restore."""
    parents = set()
    for saved in card:
        function = topology.find(saved.address)
        if function is None or function.parent is None or not _is_on_card(function) or not saved.registers:
            return None
        parents.add(function.parent)
    if len(parents) != 1:
        return None
    port = topology.find(parents.pop())
    return port if port is not None and port.is_port else None


def _is_other_card(lease: Lease, card: Iterable[SavedFunction], found: Mapping[Address, FunctionSnapshot]) -> bool:
    """Return whether a function differs in an ID that the lease does not accept."""
    for saved in card:
        changed = saved.identity.differences(found[saved.address].function.identity)
        if changed - {*lease.accepted_fields, *saved.accepted_fields}:
            return True
    return False


def _may_be_restored_by_others(state: FabricState, function: Address, *, is_disturbed: bool) -> bool:
    """Return whether a function that is configured may have been reset, and restored by a tool or the kernel."""
    pending = state.pending_callbacks
    if function in pending.error_detected or function in pending.reset_prepare:
        return False  # an earlier holder has restored it, and may be binding its driver now
    return is_disturbed or function in pending.unbind


async def _restore_ari_hierarchy(
    card: Iterable[SavedFunction], found: Mapping[Address, FunctionSnapshot], topology: Topology
) -> None:
    """Set ARI Capable Hierarchy again where a reset has cleared it.

    On some cards TotalVFs depends on it, so the kernel sets it first too (sriov_init). The bit of the first physical
    function applies to all.
    """
    ari = reg.SriovControl.ARI_CAPABLE_HIERARCHY
    for saved in card:
        known = topology.get(saved.address)
        now = found[saved.address]
        if not known.capabilities.sriov or not now.function.capabilities.sriov:
            continue
        before = FunctionSnapshot(known, saved.registers).saved_value_of(reg.SRIOV_CONTROL, known.capabilities.sriov)
        control = now.saved_value_of(reg.SRIOV_CONTROL, now.function.capabilities.sriov) or 0
        was_cleared = bool((before or 0) & ari) and not control & ari
        if was_cleared and not control & reg.SriovControl.VF_ENABLE:  # it must not change while VFs are enabled
            await set_bit(now.function, reg.SRIOV_CONTROL, ari)


async def _check_function(
    topology: Topology, lease: Lease, saved: SavedFunction, now: FunctionSnapshot, *, may_be_restored: bool
) -> _FunctionCheck:
    resources: Resources = await QueryResources(saved.address)
    function = now.function
    known = topology.get(saved.address)
    old = EnumeratedLayout(known, saved, resources)
    bars = _decode_saved_bars(now)
    addresses = list_addresses(bars, await _read_valid_addresses(known, topology, list_saved_bars(saved)))
    has_moved = not addresses <= list_addresses(old.bars)
    fields = await _read_fixed_fields(function)
    is_multi_function = bool(fields.get(MULTI_FUNCTION))
    differences = list(old.compare_registers(function, fields, bars))

    if _was_enumerated_again(saved, resources, has_moved=has_moved):
        if addresses:  # the kernel's view is current, so the differences are only reported
            usable = tuple(difference._replace(impact=Impact.USABLE) for difference in differences)
            return _FunctionCheck(usable, is_multi_function=is_multi_function, is_enumerated=True)
        differences += old.compare_assignments()
    differences += old.compare_addresses(bars)
    new_ids = known.identity.differences(function.identity) - FIRMWARE_FIELDS - {IdentityField.SERIAL}
    if new_ids and topology.has_kernel:  # the kernel chooses the driver by them
        differences.append(Difference(f"its {' and '.join(sorted(new_ids))} ID", Impact.USABLE))

    command = now.saved_value_of(reg.COMMAND) or 0
    is_blank = not addresses and not command & _DECODING
    is_idle = may_be_restored and resources.is_driverless and not has_moved
    masks: Mapping[int, Bar] = {}
    if resources.ranges and (is_blank or is_idle):
        masks = await size_bars(lease, saved, function)
        resizable = list_resizable_bars(function, now.registers)
        if any(old.compare_sizes(masks, resizable)):  # a function may drop a write just after it has become ready
            masks = await size_bars(lease, saved, function)
        differences += old.compare_sizes(masks, resizable)
    if resources.is_driverless and any(difference.impact is Impact.STALE for difference in differences):
        # A tool may have restored this bit. After the enumeration it must show that a driver has started the function.
        await clear_bit(function, reg.COMMAND, reg.Command.BUS_MASTER)
    return _FunctionCheck(
        tuple(differences),
        bar_sizes=list_needed_sizes(masks, resources),
        was_blank=is_blank and bool(masks),
        is_multi_function=is_multi_function,
    )


async def _read_valid_addresses(
    function: Function, topology: Topology, saved_bars: Sequence[int] = ()
) -> ValidAddresses:
    return decode_valid_addresses(await run_operations(window_read_ops(function, topology)), saved_bars)


def _decode_saved_bars(snapshot: FunctionSnapshot) -> dict[int, Bar]:
    return decode_all_bars(snapshot.function, {register.offset: register.value for register in snapshot.registers})


def _was_enumerated_again(saved: SavedFunction, resources: Resources, *, has_moved: bool) -> bool:
    """Return whether the tool of a hold has had the kernel remove the function and add it again."""
    if saved.inode:
        return resources.inode != saved.inode
    return has_moved  # there is no kernel, or an earlier release has opened the lease


async def _record_gone_functions(lease: Lease, silent: Collection[Address]) -> Lease:
    """Mark the silent functions of a card that is otherwise unchanged. The close removes them from the kernel."""
    change = LayoutChange(text=_GONE_TEXT, is_gone=True)
    gone = (replace(saved, layout_change=change) for saved in lease.functions if saved.address in silent)
    return await store_functions(lease, gone)


async def _record_change(
    state: FabricState,
    lease: Lease,
    checks: Mapping[Address, _FunctionCheck],
    found: Mapping[Address, FunctionSnapshot],
) -> tuple[Lease, Topology]:
    """Mark all functions of a card if one differs. They share their port's window, so they are enumerated together."""
    impacts = {difference.impact for check in checks.values() for difference in check.differences}
    if not impacts:
        return lease, state.topology
    is_stale = Impact.STALE in impacts
    changed = []
    snapshots = []
    for saved in lease.functions:
        if saved.address not in checks:
            continue
        check = checks[saved.address]
        registers = saved.registers
        if is_stale:
            registers = ()
        elif check.is_enumerated:
            registers = found[saved.address].registers
        change = _describe_change(saved, check, is_stale=is_stale)
        changed.append(replace(saved, layout_change=change, registers=registers))
        known = state.topology.get(saved.address)
        function = found[saved.address].function if saved.address in found else known
        origin = found[saved.address] if check.is_enumerated else state.snapshot_of(saved.address)
        assert origin is not None, "the topology is made of snapshots"
        inode = origin.inode if check.is_enumerated else saved.inode or UNSET
        function = replace(function, identity=known.identity)
        snapshots.append(FunctionSnapshot(function, registers, inode=inode, ranges=origin.ranges))
    lease = await store_functions(lease, changed, sync=False)
    state = await PersistEntry(FunctionsUpdated(updated=tuple(snapshots)))
    return lease, state.topology


def _describe_change(saved: SavedFunction, check: _FunctionCheck, *, is_stale: bool) -> LayoutChange:
    change = LayoutChange(
        text="; ".join(difference.text for difference in check.differences),
        is_stale=is_stale,
        bar_sizes=check.bar_sizes,
        is_enumerated=check.is_enumerated and not is_stale,
    )
    earlier = saved.layout_change
    if earlier and earlier.is_added and not earlier.is_enumerated:  # a successor repeats the check
        return replace(change, text=earlier.text, is_added=True)
    return change


# --- After an enumeration ---


async def save_scanned_card(
    state: FabricState, lease: Lease, port: Address, enumerated: Collection[Address]
) -> tuple[Lease, Topology]:
    """Add the new functions below a port to the lease, and replace the saved state of those `enumerated` again."""
    enumeration: EnumerationResult = await EnumerateFunctions(port, lease.id)
    before = {saved.address: saved for saved in lease.functions}
    removed = {
        function.address
        for function in state.topology.children(port)
        if (function.physical_function or function.address) in enumerated
    }
    scanned = {}
    for now in enumeration.snapshots:
        address = now.function.address
        is_added = lease.scope is Scope.LINK_RESET and address not in before and _is_on_card(now.function)
        if address in removed or is_added:
            scanned[address] = now
    if not scanned:
        return lease, state.topology

    # A function that had responded to the check stays in the lease, which reports its loss.
    expected = {address for address, saved in before.items() if saved.layout_change and saved.layout_change.bar_sizes}
    gone = removed - scanned.keys() - expected
    update = FunctionsUpdated(updated=tuple(scanned.values()), removed=tuple(sorted(gone)))
    state = await PersistEntry(update, sync=False)
    changed = [
        await _save_anew(before.get(address), now, state.topology, is_enumerated=bool(removed))
        for address, now in scanned.items()
    ]
    remaining = replace(lease, functions=tuple(saved for saved in lease.functions if saved.address not in gone))
    lease = await store_functions(remaining, await save_layouts(changed, state.topology, lease.cause))
    return lease, state.topology


async def _save_anew(
    saved: SavedFunction | None, now: FunctionSnapshot, topology: Topology, *, is_enumerated: bool
) -> SavedFunction:
    """Keep the saved identity, so that the close still compares the card with the one from before the lease."""
    function = now.function
    bars = _decode_saved_bars(now)
    resources: Resources = await QueryResources(function.address)
    inode = now.inode if function.physical_function is None else UNSET
    if saved is None:
        sizes = list_needed_sizes(await find_forgotten_bars(function, bars, resources), resources)
        added = LayoutChange(text=_ADDED_TEXT, is_added=True, bar_sizes=sizes if any(sizes) else ())
        if list_starts(resources) and not list_addresses(bars, await _read_valid_addresses(function, topology)):
            # The tool of a hold has had it added, and has then reset it. Only the kernel knows its registers.
            stale = replace(added, is_stale=True)
            return SavedFunction(address=function.address, identity=function.identity, layout_change=stale, inode=inode)
        saved = SavedFunction(address=function.address, identity=function.identity, layout_change=added)
    change = saved.layout_change or LayoutChange()
    unassigned = tuple(list_unassigned(bars, change.bar_sizes, resources.ranges))
    change = replace(change, is_stale=False, is_gone=False, is_enumerated=is_enumerated, unassigned=unassigned)
    # Another reset inside a hold compares with these.
    known_sizes = tuple((index, size) for index, size in enumerate(change.bar_sizes) if size)
    saved = replace(saved, inode=inode, adopted_inode=NO_DEVICE)
    return replace(saved, registers=now.registers, layout_change=change, unlisted_bar_sizes=known_sizes)

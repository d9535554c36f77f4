"""Read the state that a lease restores when it closes. Nothing here writes a register or the ledger.

A lease inherits saved state from the leases that it preempts and the quarantine that it releases. That state takes
precedence over the registers, which show the changes made under those leases and not the original values (P2).
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from holdfast.services.fabric.ledger.snapshot import registers_with_mask_applied
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules import cleanup
from holdfast.services.fabric.rules.coverage import find_link_down_reactions, ports_to_disable_reporting, ports_to_mask
from holdfast.services.fabric.rules.firmware import owns_error_registers
from holdfast.services.fabric.rules.masking import read_slot_states_to_save, save_dpc_triggers
from holdfast.services.fabric.rules.quarantine import (
    functions_outside_quarantine,
    quarantined_ports_in,
    quarantined_slot_state,
)
from holdfast.shared.pcie import FIRMWARE_FIELDS, NO_ANSWER, NO_DEVICE, Address, Function, IdentityField, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.config_access import (
    decode_link_rate,
    link_status_op,
    read_op,
    run_both_in_lockstep,
    run_operation_groups,
    run_operations,
)
from holdfast.shared.protocol.fabric import (
    Lease,
    Open,
    PendingCleanup,
    Priority,
    Quarantine,
    Reaction,
    SavedFunction,
    SavedLink,
    SavedReporting,
    SavedSlot,
    list_reserved_functions,
)
from holdfast.shared.recovery import error_reporting_registers, make_saved_reporting

from .admission_checks import Candidate
from .layouts import has_outdated_bars, save_layouts
from .special_cases import SavingRules, choose_saving_rules

_ERROR_STATUS_REGISTERS: Final = (reg.UNCORRECTABLE_STATUS, reg.CORRECTABLE_STATUS)
_FIELDS_KEPT_WHEN_WIDENED: Final = (
    "token",
    "priority",
    "role",
    "cause",
    "holder",
    "heartbeat_timeout_s",
    "last_sequence",
    "firmware_owned",
    "used_overrides",
    "trace_id",
)


async def build_lease(state: FabricState, candidate: Candidate) -> Lease:
    """Return the new lease, with the state that it saves and inherits. `state` has the refreshed snapshots."""
    topology = state.topology
    request = candidate.request
    existing = candidate.existing
    port = candidate.port
    rules = choose_saving_rules(request, candidate.role, topology)
    released = state.find_quarantine(port) if request.releases_quarantine else None
    quarantines = tuple(quarantine for quarantine in state.quarantines if quarantine != released)
    quarantined = quarantined_ports_in(topology, quarantines, port)
    predecessors = list(candidate.overlap.preempted)
    if existing is not None:
        predecessors.append(existing)
    inherited_state = _collect_inherited_state(port, predecessors, released)
    interrupted = candidate.overlap.preempted if request.priority is Priority.HOLD else ()
    subtree = functions_outside_quarantine(topology, port, quarantined)
    if not rules.saves_behind_bridges:
        subtree = tuple(function for function in subtree if port in {function.address, function.parent})
    firmware_owned = not owns_error_registers(topology, state.open_edr_ports, port)
    reactions = await find_link_down_reactions(state, request, port)
    slots = ports_to_mask(request, subtree, inherited_state.slots.keys(), quarantined, firmware_owned=firmware_owned)
    inherited_slots = {**inherited_state.slots, **_quarantined_slot_states(quarantines, quarantined)}
    saved = await read_slot_states_to_save(
        state, slots, inherited_slots, firmware_owned=firmware_owned, repairs_orphan=request.repairs_orphan
    )
    if rules.saves_dpc_triggers and not firmware_owned:
        saved = await save_dpc_triggers(state, saved, quarantined)
    unreported_ports = await ports_to_disable_reporting(state, request, port, reactions, saved)
    masked = frozenset(slot.port for slot in saved if slot.native_hotplug)
    functions, links = await run_both_in_lockstep(
        _save_function_states(state, subtree, inherited_state, interrupted, masked=masked),
        _save_link_rates(state, subtree, inherited_state.links),
    )
    active = [lease for lease in predecessors if not lease.is_passive]
    functions = await save_layouts(
        _add_incarnations(state, candidate, functions, active), topology, request.cause, active
    )
    functions = tuple([await _drop_unusable_registers(state, saved, rules) for saved in functions])
    functions = _mark_reserved(functions, candidate)
    inherited_targets = (target for lease in predecessors for target in lease.reset_targets)
    lease = Lease(
        id=request.id,
        token=0,  # assigned when the lease is persisted
        port=port,
        priority=request.priority,
        scope=request.scope,
        role=candidate.role,
        cause=request.cause,
        holder=request.holder,
        heartbeat_timeout_s=request.heartbeat_timeout_s,
        slots=saved,
        functions=functions,
        links=links,
        accepted_fields=_merge_accepted_fields(request, port, predecessors, rules),
        saved_reporting=await _save_error_reporting(state, unreported_ports, inherited_state.saved_reporting),
        quarantined=quarantined,
        firmware_owned=firmware_owned,
        quarantine_lease=None if released is None else released.lease,
        client_key_digest=request.client_key_digest,
        unmasked_reactions=_unmaskable_reactions(reactions, predecessors),
        used_overrides=candidate.used_overrides,
        overrides=request.overrides,
        requested_by=request.intent.requested_by,
        reset_targets=tuple(dict.fromkeys(filter(None, (request.intent.reset_target, *inherited_targets)))),
        guarded_bindings=candidate.guarded_bindings,
        trace_id=request.trace_id,
    )
    if existing is not None:
        kept = {name: getattr(existing, name) for name in _FIELDS_KEPT_WHEN_WIDENED}
        lease = msgspec.structs.replace(lease, **kept)
    pending = [inherited_state.pending_cleanup]
    if rules.inherits_link_disable:
        pending.append(PendingCleanup(link_disabled=(port,)))
    pending_cleanup = await cleanup.read_pending_cleanup(lease, cleanup.merge_cleanups(pending), topology)
    return msgspec.structs.replace(lease, pending_cleanup=pending_cleanup)


async def _drop_unusable_registers(state: FabricState, saved: SavedFunction, rules: SavingRules) -> SavedFunction:
    """Return the function without its registers if the lease must not restore them.

    A card that hangs just after its driver has moved a BAR gives no new snapshot. With the old address it would stay
    dead, so it is enumerated again after its reset. Test: test_moved_bars.py.
    """
    if rules.saves_registers and not await has_outdated_bars(state, saved):
        return saved
    return msgspec.structs.replace(saved, registers=())


def _mark_reserved(functions: Iterable[SavedFunction], candidate: Candidate) -> tuple[SavedFunction, ...]:
    """Mark the functions whose errors only this lease can read (test_an_error_under_a_hold_is_counted_once)."""
    reserved = list_reserved_functions(candidate.overlap.preempted, candidate.state.topology)
    earlier = () if candidate.existing is None else candidate.existing.functions
    reserved |= {saved.address for saved in earlier if saved.was_reserved}
    return tuple(
        msgspec.structs.replace(saved, was_reserved=True) if saved.address in reserved else saved for saved in functions
    )


def _add_incarnations(
    state: FabricState, candidate: Candidate, functions: Iterable[SavedFunction], predecessors: Iterable[Lease]
) -> Iterator[SavedFunction]:
    """Yield the functions, each with the kernel device that was admitted.

    A device of which there is no snapshot, because it is silent or not configured yet, gets no registers. The kernel
    service has it enumerated again after a reset.
    """
    earlier = {saved.address: saved for lease in predecessors for saved in lease.functions if saved.inode}
    for saved in functions:
        admitted = candidate.incarnations.get(saved.address)
        snapshot = state.snapshot_of(saved.address)
        if (old := earlier.get(saved.address)) is not None:
            keeps_fence = candidate.existing is not None or admitted == old.inode
            adopted = old.adopted_inode if keeps_fence else admitted or NO_DEVICE
            yield msgspec.structs.replace(saved, inode=old.inode, adopted_inode=adopted)
        elif admitted is None:
            yield saved
        else:
            is_of_other_device = admitted and snapshot and snapshot.inode and snapshot.inode != admitted
            yield msgspec.structs.replace(
                saved, inode=admitted, registers=() if is_of_other_device else saved.registers
            )


class _InheritedSavedState(msgspec.Struct, frozen=True):
    """The saved state that a lease inherits. If several leases saved the same item, the oldest value counts."""

    slots: dict[Address, SavedSlot]
    links: dict[Address, SavedLink]
    saved_reporting: dict[Address, SavedReporting]
    pending_cleanup: PendingCleanup
    accepted_fields: dict[Address, tuple[IdentityField, ...]]  # only for the functions of leases below (P4)


def _collect_inherited_state(
    port: Address, leases: Iterable[Lease], released: Quarantine | None
) -> _InheritedSavedState:
    predecessors = tuple(leases)
    slots = {slot.port: slot for lease in predecessors for slot in lease.slots}
    links = {link.port: link for lease in predecessors for link in lease.links}
    pending = [lease.pending_cleanup for lease in predecessors]
    if released is not None:
        slots |= {slot.port: slot for slot in released.slots}
        links |= {link.port: link for link in released.links}
        # Link Disable may have held the link down; the registers decide.
        pending.append(PendingCleanup(link_disabled=(released.port,)))
    saved_reporting = {reporting.function: reporting for lease in predecessors for reporting in lease.saved_reporting}
    accepted_fields = {}
    for lease in predecessors:
        for saved in lease.functions:
            fields = set(saved.accepted_fields)
            if lease.port != port:  # `_merge_accepted_fields` handles the leases on the same port
                fields.update(lease.accepted_fields)
            accepted_fields[saved.address] = tuple(sorted(fields))
    return _InheritedSavedState(
        slots=slots,
        links=links,
        saved_reporting=saved_reporting,
        pending_cleanup=cleanup.merge_cleanups(pending),
        accepted_fields=accepted_fields,
    )


def _merge_accepted_fields(
    request: Open, port: Address, predecessors: Sequence[Lease], rules: SavingRules
) -> tuple[IdentityField, ...]:
    """Return the identity fields that may change: those of the request, and of earlier leases on the same port."""
    fields = set(request.accepted_fields)
    for lease in predecessors:
        if lease.port == port:
            fields.update(lease.accepted_fields)
    follows_hold = any(lease.priority is Priority.HOLD for lease in predecessors)
    if rules.accepts_new_firmware and not follows_hold:
        fields.update(FIRMWARE_FIELDS)
    return tuple(sorted(fields))


def _unmaskable_reactions(reactions: Iterable[Reaction], preempted: Iterable[Lease]) -> tuple[Reaction, ...]:
    """Return the reactions that stay armed. The client of a preempted hold gets its outcome from the successor."""
    inherited = (reaction for lease in preempted for reaction in lease.unmasked_reactions)
    return tuple(dict.fromkeys(reaction for reaction in (*inherited, *reactions) if reaction.why))


def _quarantined_slot_states(
    quarantines: tuple[Quarantine, ...], quarantined: tuple[Address, ...]
) -> dict[Address, SavedSlot]:
    """Return the saved slot state of the ports that stay in quarantine."""
    slots = (quarantined_slot_state(quarantine) for quarantine in quarantines if quarantine.port in quarantined)
    return {slot.port: slot for slot in slots if slot is not None}


async def _save_function_states(
    state: FabricState,
    subtree: tuple[Function, ...],
    inherited_state: _InheritedSavedState,
    interrupted: Iterable[Lease],
    *,
    masked: frozenset[Address],
) -> tuple[SavedFunction, ...]:
    """Return the identity, the restorable registers and the current error status of each function.

    A function that does not respond because of an `interrupted` reset keeps the status that was saved for that reset.
    Without a status, it would count as failed.
    """
    saved = []
    earlier = {item.address: item for lease in interrupted for item in lease.functions}
    statuses = await run_operation_groups(
        [read_op(member, row) for row in _ERROR_STATUS_REGISTERS if member.capabilities.aer] for member in subtree
    )
    for function, errors in zip(subtree, statuses, strict=True):
        snapshot = state.snapshot_of(function.address)
        assert snapshot is not None, "the topology is made of snapshots"
        uncorrectable, correctable = (
            value if is_answered(value) else None for value in errors or (NO_ANSWER, NO_ANSWER)
        )
        if uncorrectable is None and (before := earlier.get(function.address)) is not None:
            uncorrectable = before.uncorrectable_status
            correctable = before.correctable_status
        registers = snapshot.registers
        if function.address in masked:
            registers = registers_with_mask_applied(snapshot, shared=state.topology.has_kernel)
        saved.append(
            SavedFunction(
                address=function.address,
                identity=function.identity,
                registers=registers,
                uncorrectable_status=uncorrectable,
                correctable_status=correctable,
                accepted_fields=inherited_state.accepted_fields.get(function.address, ()),
            )
        )
    return tuple(saved)


async def _save_link_rates(
    state: FabricState, subtree: tuple[Function, ...], inherited: dict[Address, SavedLink]
) -> tuple[SavedLink, ...]:
    """Return the speed and width of each link: inherited, else current, else as last seen while the link was up."""
    ports = tuple(function for function in subtree if function.is_port)
    statuses = await run_operations(link_status_op(port) for port in ports)
    links = []
    for port, status in zip(ports, statuses, strict=True):
        current = decode_link_rate(port, status) if is_answered(status) else None
        snapshot = state.snapshot_of(port.address)
        link = inherited.get(port.address) or current or (None if snapshot is None else snapshot.link)
        if link is not None:
            links.append(link)
    return tuple(links)


async def _save_error_reporting(
    state: FabricState, ports: Iterable[Address], inherited: dict[Address, SavedReporting]
) -> tuple[SavedReporting, ...]:
    """Return the error reporting bits that the lease clears: those that it inherits, and those of `ports`."""
    added = [await _read_error_reporting(state, port) for port in ports if port not in inherited]
    return (*inherited.values(), *added)


async def _read_error_reporting(state: FabricState, port: Address) -> SavedReporting:
    function = state.topology.get(port)
    snapshot = state.snapshot_of(port)
    assert snapshot is not None, "the topology is made of snapshots"
    registers = error_reporting_registers(function)
    values = await run_operations(read_op(function, register) for register in registers)
    current = []
    for value, register in zip(values, registers, strict=True):
        if is_answered(value):
            current.append(value)
        else:
            capability_offset = function.register_offset(register) - register.offset
            current.append(snapshot.saved_value_of(register, capability_offset) or 0)
    return make_saved_reporting(function, tuple(current))

"""Open a lease: run the `admission_checks`, save the state, persist it, and mask.

A lease inherits saved state from the leases that it preempts and the quarantine that it releases. That state takes
precedence over the registers, which show the changes made under those leases and not the original values (P2).
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from holdfast.services.fabric.ledger.effects import (
    AllocateFencingToken,
    GetMonotonicTime,
    PersistEntry,
    QueryResettingDrivers,
    make_event,
    record_event,
)
from holdfast.services.fabric.ledger.entries import LeaseGranted
from holdfast.services.fabric.ledger.snapshot import registers_with_mask_applied
from holdfast.services.fabric.ledger.state import EventRecorded, FabricState
from holdfast.services.fabric.rules import cleanup
from holdfast.services.fabric.rules.coverage import (
    find_link_down_reactions,
    find_still_armed,
    ports_to_disable_reporting,
    ports_to_mask,
)
from holdfast.services.fabric.rules.driver_resets import (
    find_awaited_unbinds,
    find_colliding_drivers,
    list_postponed_slots,
    list_slots_to_mask,
)
from holdfast.services.fabric.rules.firmware import owns_error_registers
from holdfast.services.fabric.rules.masking import (
    describe_masked_slots,
    has_pciehp,
    is_unmasked,
    mask_slots,
    read_slot_states_to_save,
    save_dpc_triggers,
)
from holdfast.services.fabric.rules.quarantine import (
    functions_outside_quarantine,
    quarantined_ports_in,
    quarantined_slot_state,
)
from holdfast.shared.config_access import (
    RunOperations,
    decode_link_rate,
    link_status_op,
    read_op,
    read_port_view,
    run_both_in_lockstep,
    run_operation_groups,
    run_operations,
)
from holdfast.shared.pcie import NO_ANSWER, Address, Function, IdentityField, Topology, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.events import LeaseMasked, LeaseOpened, LeasePreempted, QuarantineReleased
from holdfast.shared.protocol.fabric import (
    Lease,
    LeasePreview,
    Open,
    Opened,
    OpenReply,
    PendingCleanup,
    PreviewLease,
    PreviewReply,
    Priority,
    Quarantine,
    Reaction,
    Role,
    SavedFunction,
    SavedLink,
    SavedReporting,
    SavedSlot,
    Scope,
)
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.recovery import (
    disable_reporting_ops,
    error_reporting_registers,
    find_unmaskable_reaction_refusal,
    make_saved_reporting,
)

from .admission_checks import Candidate, check_config_accessible, check_request, find_admission_refusal
from .commands import with_pending_callbacks
from .refresh import refresh_subtree_snapshots, resave_after_unbind

_ERROR_STATUS_REGISTERS: Final = (reg.UNCORRECTABLE_STATUS, reg.CORRECTABLE_STATUS)
_RANK_BY_SCOPE: Final = {Scope.NO_MASK: 0, Scope.DRIVER_CALLBACKS: 1, Scope.LINK_RESET: 2}


async def open_lease(state: FabricState, request: Open, role: Role) -> OpenReply:
    """Open a lease, widen the scope of the sender's own lease, or repeat the reply.

    The tool of a hold resets without any further request. So a hold is refused while pciehp is still bound to one of
    its slots, even to one that does not respond at present (P1). The exception is a slot that the reply marks as
    postponed (`driver_resets`).
    """
    reply = await _admit_and_grant(Candidate(state, request, role))
    if isinstance(reply, Refused):
        return reply
    if reply.lease.priority is Priority.HOLD:
        if await _is_port_being_removed(state, reply.lease):
            return make_refusal(Reason.NOT_MASKED, f"{reply.lease.port} does not respond", reply.lease.ref)
        shared = (saved for saved in reply.lease.slots if saved.services or state.topology.kernel_recovers)
        postponed = list_postponed_slots(reply.lease, state.topology)
        for slot in (state.topology.find(saved.port) for saved in shared if saved.port not in postponed):
            if slot is not None and (await is_unmasked(state, slot) or await has_pciehp(state, slot)):
                busy = "pciehp is busy, a process has the card open through VFIO, or /run/udev is read-only"
                why = f"pciehp is still bound to {slot.address}: {busy}"
                return make_refusal(Reason.NOT_MASKED, why, reply.lease.ref)
        if ignored := await find_still_armed(state, reply.lease):
            if (refusal := find_unmaskable_reaction_refusal(ignored, request.overrides)) is not None:
                return make_refusal(Reason.NOT_MASKED, refusal.message, reply.lease.ref)
            lease = msgspec.structs.replace(reply.lease, unmasked_reactions=(*reply.lease.unmasked_reactions, *ignored))
            await PersistEntry(LeaseGranted(lease=lease))
            reply = msgspec.structs.replace(reply, lease=lease)
    return msgspec.structs.replace(reply, lease=with_pending_callbacks(state, reply.lease))


async def _is_port_being_removed(state: FabricState, lease: Lease) -> bool:
    """Return whether a lease's slot may lack pciehp only because the kernel has removed it, with a switch."""
    port = state.topology.find(lease.port)
    return state.topology.has_kernel and port is not None and port.hotplug_capable and not await read_port_view(port)


async def preview_lease(state: FabricState, query: PreviewLease) -> PreviewReply:
    """Run the checks of `open_lease`, and report what it would mask. Nothing is written."""
    if state.topology.find(query.port) is None:
        return make_refusal(Reason.UNKNOWN_PORT, f"no function at {query.port}")
    request = Open(id="", cause="preview", holder="", **msgspec.structs.asdict(query))
    candidate = Candidate(state, request, Role.COORDINATOR)
    refusal = await find_admission_refusal(candidate)
    reactions = await find_link_down_reactions(state, request, candidate.port)
    return LeasePreview(
        port=candidate.port,
        masked=tuple(reaction for reaction in reactions if not reaction.why),
        unmasked=tuple(reaction for reaction in reactions if reaction.why),
        refused=refusal,
        used_overrides=candidate.used_overrides,
        resetting_drivers=await find_colliding_drivers(state, request, candidate.port) or msgspec.UNSET,
    )


async def _admit_and_grant(candidate: Candidate) -> OpenReply:
    state, request, existing = candidate.state, candidate.request, candidate.existing
    if existing is not None and _RANK_BY_SCOPE[request.scope] <= _RANK_BY_SCOPE[existing.scope]:
        return await check_request(candidate) or await _repeat_grant(state, existing)
    refusal = await find_admission_refusal(candidate)
    if refusal is None and existing is None:
        state = await refresh_subtree_snapshots(state, request, candidate.port)
        refusal = await check_config_accessible(candidate)  # these reads may have been the first to block
    if refusal is not None:
        return refusal
    lease = await _build_lease(state, candidate)
    if existing is None:
        awaited = await find_awaited_unbinds(state, request, candidate.port) or msgspec.UNSET
        lease = msgspec.structs.replace(lease, awaited_unbinds=awaited, token=await AllocateFencingToken())
    preempted = tuple(below.id for below in candidate.overlap.preempted)
    granted = LeaseGranted(
        lease=lease,
        preempted=preempted,
        released_port=candidate.port if request.releases_quarantine else None,
        at=await GetMonotonicTime(),
    )
    await PersistEntry(granted, events=_make_open_events(granted))
    await apply_masks(lease, state.topology)
    return Opened(lease=lease, preempted=preempted)


async def _repeat_grant(state: FabricState, lease: Lease) -> Opened:
    ended = (closed.retired for closed in state.ended_leases)
    preempted = tuple(closed.lease.id for closed in ended if closed.preempted_by == lease.id)
    lease = await _complete_postponed_mask(state, await resave_after_unbind(state, lease))
    return Opened(lease=lease, preempted=preempted)


async def _complete_postponed_mask(state: FabricState, lease: Lease) -> Lease:
    """Mask the postponed slots if their drivers are unbound. The lease keeps `awaited_unbinds` until that has succeeded."""
    if not lease.awaited_unbinds or await QueryResettingDrivers(lease.awaited_unbinds):
        return lease
    complete = msgspec.structs.replace(lease, awaited_unbinds=msgspec.UNSET)
    await apply_masks(complete, state.topology)
    for slot in filter(None, map(state.topology.find, sorted(list_postponed_slots(lease, state.topology)))):
        if await is_unmasked(state, slot) or await has_pciehp(state, slot):
            return lease
    await PersistEntry(LeaseGranted(lease=complete))
    return complete


async def apply_masks(lease: Lease, topology: Topology) -> None:
    """Mask every slot of the lease, disable error reporting where it saved that, and record it. Idempotent."""
    for saved in lease.saved_reporting:
        function = topology.find(saved.function)
        if function is not None and (operations := disable_reporting_ops(function, saved)):
            await RunOperations(operations)
    slots = list_slots_to_mask(lease, topology)
    responded = await mask_slots(slots, topology)
    if lease.slots or lease.saved_reporting or lease.unmasked_reactions:
        reporting_disabled = tuple(reporting.function for reporting in lease.saved_reporting)
        event = LeaseMasked(
            slots=describe_masked_slots(slots, responded),
            reporting_disabled=reporting_disabled,
            unmasked=lease.unmasked_reactions or msgspec.UNSET,
        )
        await record_event(event, lease.port, lease.id, lease.cause)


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
    accept = {
        saved.address: tuple(sorted({*saved.accepted_fields, *(() if lease.port == port else lease.accepted_fields)}))
        for lease in predecessors
        for saved in lease.functions
    }
    return _InheritedSavedState(
        slots=slots,
        links=links,
        saved_reporting=saved_reporting,
        pending_cleanup=cleanup.merge_cleanups(pending),
        accepted_fields=accept,
    )


async def _build_lease(state: FabricState, candidate: Candidate) -> Lease:
    """Return the new lease, with the state that it saves and inherits. `state` has the refreshed snapshots."""
    topology, request, existing, port = state.topology, candidate.request, candidate.existing, candidate.port
    released = state.find_quarantine(port) if request.releases_quarantine else None
    quarantines = tuple(quarantine for quarantine in state.quarantines if quarantine != released)
    quarantined = quarantined_ports_in(topology, quarantines, port)
    predecessors = [*candidate.overlap.preempted, *([existing] if existing is not None else [])]
    inherited_state = _collect_inherited_state(port, predecessors, released)
    subtree = _functions_to_save(request, port, functions_outside_quarantine(topology, port, quarantined))
    firmware_owned = not owns_error_registers(topology, state.open_edr_ports, port)
    reactions = await find_link_down_reactions(state, request, port)
    slots = ports_to_mask(request, subtree, inherited_state.slots.keys(), quarantined, firmware_owned=firmware_owned)
    inherited_slots = {**inherited_state.slots, **_quarantined_slot_states(quarantines, quarantined)}
    saved = await read_slot_states_to_save(
        state, slots, inherited_slots, firmware_owned=firmware_owned, repairs_orphan=request.repairs_orphan
    )
    if request.priority is Priority.HOLD and not firmware_owned:
        saved = await save_dpc_triggers(state, saved, quarantined)
    unreported_ports = await ports_to_disable_reporting(state, request, port, reactions, saved)
    masked = frozenset(slot.port for slot in saved if slot.native_hotplug)
    functions, links = await run_both_in_lockstep(
        _save_function_states(state, subtree, inherited_state, masked=masked),
        _save_link_rates(state, subtree, inherited_state.links),
    )
    if request.cause == Cause.SECOND_STAGE or (topology.locked_down and request.priority is Priority.HOLD):
        # The kernel configures these functions. A restore would overwrite its values, or is forbidden.
        functions = tuple(msgspec.structs.replace(saved, registers=()) for saved in functions)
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
        accepted_fields=_merge_accepted_fields(request, port, predecessors),
        saved_reporting=await _save_error_reporting(state, unreported_ports, inherited_state.saved_reporting),
        quarantined=quarantined,
        firmware_owned=firmware_owned,
        quarantine_lease=None if released is None else released.lease,
        client_key_digest=request.client_key_digest,
        unmasked_reactions=_unmaskable_reactions(reactions, predecessors),
        used_overrides=candidate.used_overrides,
    )
    if existing is not None:
        kept = {name: getattr(existing, name) for name in _FIELDS_KEPT_WHEN_WIDENED}
        lease = msgspec.structs.replace(lease, **kept)
    return await _with_pending_cleanup(lease, request, inherited_state.pending_cleanup, topology)


async def _with_pending_cleanup(lease: Lease, request: Open, inherited: PendingCleanup, topology: Topology) -> Lease:
    """Return the lease with the cleanup that it inherits, and any that the registers show to be pending."""
    pending = [inherited]
    if request.repairs_orphan:
        pending.append(PendingCleanup(link_disabled=(lease.port,)))
    pending_cleanup = await cleanup.read_pending_cleanup(lease, cleanup.merge_cleanups(pending), topology)
    return msgspec.structs.replace(lease, pending_cleanup=pending_cleanup)


def _merge_accepted_fields(request: Open, port: Address, predecessors: Iterable[Lease]) -> tuple[IdentityField, ...]:
    """Return the identity fields that may change: those of the request, and of earlier leases on the same port."""
    inherited = (field for lease in predecessors if lease.port == port for field in lease.accepted_fields)
    return tuple(sorted({*request.accepted_fields, *inherited}))


def _unmaskable_reactions(reactions: Iterable[Reaction], preempted: Iterable[Lease]) -> tuple[Reaction, ...]:
    """Return the reactions that stay armed. The client of a preempted hold gets its outcome from the successor."""
    inherited = (reaction for lease in preempted for reaction in lease.unmasked_reactions)
    return tuple(dict.fromkeys(reaction for reaction in (*inherited, *reactions) if reaction.why))


def _functions_to_save(request: Open, port: Address, subtree: tuple[Function, ...]) -> tuple[Function, ...]:
    """Return the functions that a lease saves. A second stage reaches nothing behind a bridge that was reset."""
    if request.cause != Cause.SECOND_STAGE:
        return subtree
    return tuple(function for function in subtree if port in {function.address, function.parent})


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
)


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
    *,
    masked: frozenset[Address],
) -> tuple[SavedFunction, ...]:
    """Return the identity, the restorable registers and the current error status of each function."""
    saved = []
    shared = state.topology.has_kernel
    statuses = await run_operation_groups(
        [read_op(member, row) for row in _ERROR_STATUS_REGISTERS if member.capabilities.aer] for member in subtree
    )
    for function, errors in zip(subtree, statuses, strict=True):
        snapshot = state.snapshot_of(function.address)
        assert snapshot is not None, "the topology is made of snapshots"
        uncorrectable, correctable = (
            value if is_answered(value) else None for value in errors or (NO_ANSWER, NO_ANSWER)
        )
        saved.append(
            SavedFunction(
                address=function.address,
                identity=function.identity,
                registers=registers_with_mask_applied(snapshot, shared=shared)
                if function.address in masked
                else snapshot.registers,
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
    return (*inherited.values(), *[await _read_error_reporting(state, port) for port in ports if port not in inherited])


async def _read_error_reporting(state: FabricState, port: Address) -> SavedReporting:
    function, snapshot = state.topology.get(port), state.snapshot_of(port)
    assert snapshot is not None, "the topology is made of snapshots"
    registers = error_reporting_registers(function)
    values = await run_operations(read_op(function, register) for register in registers)
    current = tuple(
        value
        if is_answered(value)
        else snapshot.saved_value_of(register, function.register_offset(register) - register.offset) or 0
        for value, register in zip(values, registers, strict=True)
    )
    return make_saved_reporting(function, current)


def _make_open_events(granted: LeaseGranted) -> tuple[EventRecorded, ...]:
    """Return the events of a new lease: the quarantine that it releases, its opening, and its preemptions."""
    lease = granted.lease
    opened = LeaseOpened(
        priority=lease.priority.name.lower(),
        scope=lease.scope,
        holder=lease.holder,
        heartbeat_timeout_s=lease.heartbeat_timeout_s,
    )
    released = (
        (make_event(QuarantineReleased(by=lease.holder), lease.port, lease.id, lease.cause),)
        if granted.released_port
        else ()
    )
    preempted = (
        make_event(LeasePreempted(successor=lease.id), lease.port, lease_id, lease.cause)
        for lease_id in granted.preempted
    )
    return (*released, make_event(opened, lease.port, lease.id, lease.cause), *preempted)

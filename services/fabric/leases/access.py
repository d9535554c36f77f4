"""Register access under a lease: check permission, ensure the masks, and update the snapshots after each write.

This is where the mask is enforced: each step of a procedure passes `check_and_mask`. A numbered command of a holder is
checked in `execute`, by the same table. The only access without a lease is in `acknowledge`.
"""

from itertools import groupby
from typing import Any

import msgspec

from holdfast.services.fabric.ledger.discovery import EnumerationResult, build_topology, merge_snapshots
from holdfast.services.fabric.ledger.effects import EnumerateFunctions, PersistEntry, record_event
from holdfast.services.fabric.ledger.entries import FunctionsUpdated, SlotsSaved
from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot, snapshot_after_write
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules.driver_resets import list_slots_to_mask
from holdfast.services.fabric.rules.masking import (
    describe_masked_slots,
    is_unmasked,
    mask_slots,
    read_slot_states_to_save,
)
from holdfast.services.fabric.rules.quarantine import functions_outside_quarantine
from holdfast.services.fabric.rules.register_rules import (
    find_forbidden_operation,
    lease_masks_slot,
    unsaved_slots,
    writes_power_off,
    writes_reset_bit,
)
from holdfast.shared.pcie import NO_ANSWER, Address, Function, RegisterValue, Topology, is_answered, values_to_wire
from holdfast.shared.pcie.registers import COMMAND
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import read_port_view, run_operations
from holdfast.shared.protocol.events import LeaseExecuted, LeaseMasked, QuarantineReleased, RegisterAccess
from holdfast.shared.protocol.fabric import WRITE_VERBS, Lease, Operation, Precondition, Priority, SavedSlot, Verb
from holdfast.shared.recovery import DISABLED_COMMAND

from .incarnations import adopt_kernel_devices
from .pending_masks import record_outdated_identities


async def check_and_mask(
    state: FabricState, lease: Lease, operations: tuple[Operation, ...]
) -> Refused | tuple[Address, ...] | None:
    """Check that the lease allows these operations, and mask its slots if one of them is a reset (P1).

    Return a refusal, the masked slots, or None if there is no reset.
    """
    violation = find_forbidden_operation(operations, lease, state.topology, state.open_edr_ports)
    if violation is not None:
        return violation
    if any(_is_reset_operation(operation, state.topology, lease) for operation in operations):
        return await _mask_before_reset(state, lease)
    return None


async def perform_operations(
    state: FabricState, lease: Lease, operations: tuple[Operation, ...]
) -> tuple[tuple[RegisterValue, ...], tuple[FunctionSnapshot, ...]]:
    """Execute the operations in order. Return a value for each, and the snapshots that they changed."""
    renewed: dict[Address, FunctionSnapshot] = {}
    results: list[RegisterValue] = []
    for enumerates, group in groupby(operations, lambda candidate: candidate.verb is Verb.ENUMERATE):
        batch = tuple(group)
        if enumerates:
            for operation in batch:
                count, state = await _enumerate_below(state, lease, operation)  # only slot operations enumerate
                results.append(count)
            continue
        values = await run_operations(batch)
        results += values
        for operation, value in zip(batch, values, strict=True):
            snapshot = renewed.get(operation.function) or state.snapshot_of(operation.function)
            if operation.verb in WRITE_VERBS and is_answered(value) and snapshot is not None:
                renewed[operation.function] = _update_snapshot(snapshot, operation, value, lease)
    changed = tuple(updated for address, updated in renewed.items() if updated != state.snapshot_of(address))
    return tuple(results), changed


async def record_executed_event(
    lease: Lease,
    sequence: int,
    operations: tuple[Operation, ...],
    values: tuple[RegisterValue, ...],
    masked: tuple[Address, ...] | None,
) -> None:
    """Record the event for one command. For a reset, `masked` lists the masked slots as evidence for P1."""
    accesses = tuple(
        RegisterAccess(**access_event_fields(write, value))
        for write, value in zip(operations, values_to_wire(values), strict=True)
    )
    await record_event(
        LeaseExecuted(sequence=sequence, operations=accesses, masked=masked), lease.port, lease.id, lease.cause
    )


async def record_restored_masks(
    state: FabricState, lease: Lease, operations: tuple[Operation, ...], values: tuple[RegisterValue, ...]
) -> None:
    """Record the slots below a lease's port that these writes have restored, which masks them. Command comes last."""
    writes = (write for write, value in zip(operations, values, strict=True) if is_answered(value))
    restored = {write.function for write in writes if (write.verb, write.offset) == (Verb.WRITE, COMMAND.offset)}
    slots = tuple(slot for slot in list_slots_to_mask(lease, state.topology) if slot.port in restored - {lease.port})
    if slots:
        event = LeaseMasked(slots=describe_masked_slots(slots, tuple(restored)))
        await record_event(event, lease.port, lease.id, lease.cause)


async def find_unmet_precondition(conditions: tuple[Precondition, ...], topology: Topology) -> str:
    """Describe the first precondition that is not met, or return "". A port that does not respond meets none."""
    for condition in conditions:
        port = topology.find(condition.port)
        if port is None or not port.is_port:
            return f"{condition.port} is not a port"
        view = await read_port_view(port)
        if view is None:
            return f"{condition.port} does not respond"
        for name, expected, actual in (
            ("present", condition.present, view.presence_detected),
            ("link active", condition.link_active, view.link_active),
        ):
            if expected is not None and expected is not actual:
                return f"{condition.port}: {name} is {actual}"
    return ""


def _is_reset_operation(operation: Operation, topology: Topology, lease: Lease) -> bool:
    """Return whether an operation sets a reset bit (P1)."""
    if operation.verb not in WRITE_VERBS:
        return False
    return writes_reset_bit(operation, topology.get(operation.function), lease.priority)


async def _mask_before_reset(state: FabricState, lease: Lease) -> Refused | tuple[Address, ...]:
    """Enforce P1 against the registers: save and mask slots that became reachable since the lease was opened.

    Return the slots that responded, all of them masked, or a refusal if one cannot be masked.
    """
    reachable_now = functions_outside_quarantine(state.topology, lease.port, lease.quarantined)
    slots = tuple(function for function in reachable_now if function.hotplug_capable)
    new_slots = unsaved_slots(lease, slots)
    saved: tuple[SavedSlot, ...] = ()
    if new_slots:
        saved = await read_slot_states_to_save(state, new_slots, {}, firmware_owned=lease.firmware_owned)
        await PersistEntry(SlotsSaved(id=lease.id, slots=saved))
    responded = await mask_slots((*lease.slots, *saved), state.topology)
    await record_outdated_identities(state.topology, [port for port in responded if port != lease.port])
    if new_slots:
        await record_event(
            LeaseMasked(slots=describe_masked_slots(saved, responded)), lease.port, lease.id, lease.cause
        )
    for slot in slots:
        if await is_unmasked(state, slot):
            return make_refusal(Reason.NOT_MASKED, f"cannot mask hotplug events on {slot.address}", lease.ref)
    return tuple(slot.port for slot in (*lease.slots, *saved) if slot.native_hotplug and slot.port in responded)


def _update_snapshot(snapshot: FunctionSnapshot, operation: Operation, value: int, lease: Lease) -> FunctionSnapshot:
    address = snapshot.function.address
    if lease.priority is not Priority.SLOT_OPERATION and writes_power_off(operation, snapshot.function):
        return snapshot  # a power cycle: if a recovery above resets the port meanwhile, it must restore the power
    if lease.priority is not Priority.SLOT_OPERATION and (operation.offset, value) == (
        COMMAND.offset,
        DISABLED_COMMAND,
    ):
        return snapshot  # likewise for a function that is stopped for its reset
    is_masked = lease_masks_slot(lease, snapshot.function) or address in lease.quarantined
    saved_reporting = next((saved for saved in lease.saved_reporting if saved.function == address), None)
    return snapshot_after_write(snapshot, operation, value, keep_enables=is_masked, saved_reporting=saved_reporting)


async def _enumerate_below(state: FabricState, lease: Lease, operation: Operation) -> tuple[RegisterValue, FabricState]:
    """Enumerate the functions below a bridge. Return their number, or NO_ANSWER while one of them is not ready.

    Missing functions are dropped from the state, unless a port on the path is holding its link down.
    """
    bridge = operation.function
    if operation.value:  # the kernel is to scan the bus first
        (has_finished,) = values_to_wire(await run_operations((Operation(verb=Verb.RESCAN, function=bridge),)))
        if not has_finished:
            return NO_ANSWER, state  # the kernel is still scanning, or binding drivers
        await adopt_kernel_devices(state, lease)
    root = state.topology.root_port(bridge)
    enumeration: EnumerationResult = await EnumerateFunctions(None if root is None else root.address)
    snapshots = enumeration.snapshots
    topology = build_topology(enumeration.snapshots)
    addresses_below = {function.address for function in topology.descendants(bridge)}
    bridge_function = topology.find(bridge)
    is_not_ready = bridge_function is not None and any(
        bridge_function.routes_to(address) for address in enumeration.not_ready_functions
    )
    known_below = frozenset(function.address for function in state.topology.descendants(bridge))
    trust_absence = await _is_empty_scan_conclusive(state, bridge)
    if trust_absence and state.topology.has_kernel:
        await _remove_card_if_unresponsive(enumeration, bridge_function)
    merged = merge_snapshots(
        _with_current_link(state.snapshots, bridge, snapshots),
        tuple(snapshot for snapshot in snapshots if snapshot.function.address in addresses_below),
        keep=frozenset(),
        drop=known_below if trust_absence else frozenset(),
    )
    if (change := FunctionsUpdated.from_difference(state.snapshots, merged)) is not None:
        quarantined = state.quarantined_ports & known_below
        state = await PersistEntry(change)
        for port in sorted(quarantined - state.quarantined_ports):
            released = QuarantineReleased(by=f"{lease.holder}: the port was removed")
            await record_event(released, port, lease.id, lease.cause)
    if is_not_ready:
        return NO_ANSWER, state
    return len(addresses_below), state


async def _remove_card_if_unresponsive(enumeration: EnumerationResult, bridge: Function | None) -> None:
    """Remove a missing card from the kernel. A rescan before the slot was powered off may have added it again."""
    gone = sorted(
        address for address in enumeration.unresponsive_functions if bridge is not None and bridge.routes_to(address)
    )
    await run_operations(Operation(verb=Verb.REMOVE, function=address) for address in gone)


def _with_current_link(
    snapshots: tuple[FunctionSnapshot, ...], bridge: Address, enumerated: tuple[FunctionSnapshot, ...]
) -> tuple[FunctionSnapshot, ...]:
    """Update the bridge's saved link. A lower speed or width that a new card negotiates is not a degradation."""
    link = next((snapshot.link for snapshot in enumerated if snapshot.function.address == bridge), None)
    if link is None:
        return snapshots
    return tuple(
        msgspec.structs.replace(old, link=link) if old.function.address == bridge else old for old in snapshots
    )


async def _is_empty_scan_conclusive(state: FabricState, bridge: Address) -> bool:
    """Return whether finding nothing below a bridge proves that nothing is there: no port holds the link down."""
    topology = state.topology
    if state.find_quarantine(bridge) is not None:
        return bridge in state.switched_off_ports  # its devices were removed, so the release must not wait for them
    path = [topology.get(bridge), *topology.ancestors(bridge)]
    for port in (above for above in path if above.is_port):
        view = await read_port_view(port)
        if view is None or view.contained or view.in_reset:
            return False
    return True


def access_event_fields(operation: Operation, value: int | None) -> dict[str, Any]:
    """Return the event fields that describe one register access."""
    fields: dict[str, Any] = {"verb": operation.verb, "function": operation.function, "value": value}
    if operation.verb is not Verb.ENUMERATE:
        fields |= {"offset": operation.offset, "width": operation.width}
    if operation.verb is Verb.READ_MODIFY_WRITE:
        fields["mask"] = operation.mask
    return fields

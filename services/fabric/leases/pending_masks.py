"""Clear the masks that have outlasted their lease, once their port responds again (P2). `ledger.masks` records them."""

from collections.abc import Callable, Sequence

import msgspec

from holdfast.services.fabric.ledger.effects import PersistEntry, make_event
from holdfast.services.fabric.ledger.entries import FunctionsUpdated
from holdfast.services.fabric.ledger.masks import RecordedMask
from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot, snapshot_after_write
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules.firmware import owns_error_registers
from holdfast.shared.pcie import Address, Function, IdentityField, Topology, is_answered
from holdfast.shared.protocol.config_access import RunOperations, read_op_at, run_in_lockstep, run_operations
from holdfast.shared.protocol.fabric import Lease, Operation, PendingMask, SavedSlot, Verb
from holdfast.shared.protocol.identity_reads import decode_identity, identity_read_ops
from holdfast.shared.recovery import (
    describe_late_unmask,
    restore_error_handling_ops,
    restore_reporting_ops,
)


async def record_outdated_identities(topology: Topology, masked_ports: Sequence[Address]) -> None:
    """Record how the bridges of ports that have just been masked differ from their snapshots. Linux can miss a swap."""
    paths = map(topology.path_to_root, masked_ports if topology.has_kernel else ())
    fields: set[IdentityField] = set()
    for bridge in filter(None, map(topology.find, sorted({address for path in paths for address in path}))):
        if (identity := decode_identity(bridge, await run_operations(identity_read_ops(bridge)))) is not None:
            fields |= bridge.identity.differences(identity)
    if fields:
        await PersistEntry(FunctionsUpdated(outdated=tuple((port, tuple(sorted(fields))) for port in masked_ports)))


async def find_still_masked(state: FabricState, lease: Lease) -> tuple[Address, ...]:
    """Read back the ports that a close has just unmasked, and return those that do not show their original values."""
    ports = lease.masked_ports
    records = [record for record in state.masks if record.port in ports]

    async def is_restored(record: RecordedMask) -> bool:
        path = record.locate(state.topology)
        if record.from_earlier_boot or len(path) < len(record.path):
            return False
        return await _has_original_values(_list_restoring_writes(record, path[-1]))

    restored = await run_in_lockstep(*map(is_restored, records))
    return tuple(record.port for record, is_done in zip(records, restored, strict=True) if not is_done)


async def clear_pending_masks(state: FabricState, selects_root: Callable[[Address], bool]) -> FabricState:
    """Clear the pending masks below the selected root ports, whose locks the caller holds. Idempotent."""
    for record in state.list_unwanted_masks():
        if selects_root(record.path[0].address):
            state = await _clear_mask(state, record)
    return state


async def _clear_mask(state: FabricState, record: RecordedMask) -> FabricState:
    """Restore one port if it is the same device. Its mask stops being pending then, or if another device is there."""
    forget = FunctionsUpdated(unmasked=(record.port,))
    path = record.locate(state.topology)
    if record.is_replaced_by(function.identity for function in path):
        return await PersistEntry(forget)
    if len(path) < len(record.path):
        return state
    port = path[-1]
    if state.leases_covering(port.address) or state.find_quarantine(port.address):
        return state
    # The topology may still have the earlier device. Often only a switch's upstream port has a serial number.
    identities = [decode_identity(item, await run_operations(identity_read_ops(item))) for item in path]
    if None in identities:
        return state
    if record.is_replaced_by(filter(None, identities)):
        return await PersistEntry(forget)
    writes = _list_restoring_writes(record, port)
    events = []
    if await _has_original_values(writes):
        if record in state.cleared_masks:
            return state
    else:
        if owns_error_registers(state.topology, state.open_edr_ports, port.address):
            await RunOperations(writes)
        if not await _has_original_values(writes):
            return state
        events.append(make_event(describe_late_unmask(_to_saved_slot(record)), port.address))
    snapshots = tuple(_without_mask(snapshot, writes) for snapshot in filter(None, (state.snapshot_of(port.address),)))
    # Linux saves a port's registers when it enumerates or suspends it, and user space cannot correct that copy.
    watched = (record,) if events else tuple(item for item in state.cleared_masks if item.port == record.port)
    entry = msgspec.structs.replace(forget, updated=snapshots, cleared=watched if state.topology.has_kernel else ())
    return await PersistEntry(entry, events=tuple(events))


def _to_saved_slot(record: RecordedMask) -> SavedSlot:
    was_masked = False if record.masks_surprise_down else None
    return SavedSlot(port=record.port, enables=0, surprise_down_masked=was_masked, dpc_triggers=record.dpc_triggers)


def _list_restoring_writes(record: RecordedMask, port: Function) -> tuple[Operation, ...]:
    reporting = () if record.reporting is None else restore_reporting_ops(port, record.reporting)
    return (*restore_error_handling_ops(port, _to_saved_slot(record)), *reporting)


async def _has_original_values(writes: Sequence[Operation]) -> bool:
    """Return whether the port responds, and these writes would change none of its settings."""
    settings = [write for write in writes if write.verb is Verb.READ_MODIFY_WRITE]  # the others clear a status
    values = await run_operations(read_op_at(write.function, write.offset, write.width) for write in settings)
    pairs = zip(settings, values, strict=True)
    return all(is_answered(value) and value & write.mask == write.value for write, value in pairs)


def _without_mask(snapshot: FunctionSnapshot, writes: Sequence[Operation]) -> FunctionSnapshot:
    """Correct a snapshot that was taken while the mask was pending. A restore would set the mask again."""
    for write in (write for write in writes if write.verb is Verb.READ_MODIFY_WRITE):
        saved = next((item.value for item in snapshot.registers if item.offset == write.offset), 0)
        snapshot = snapshot_after_write(snapshot, write, saved & ~write.mask | write.value, keep_enables=False)
    return snapshot


def describe_pending_masks(state: FabricState) -> tuple[PendingMask, ...]:
    """Return the pending masks, for the list of leases."""
    described = []
    for record in state.list_pending_masks():
        parts = {"Surprise Down": record.masks_surprise_down, "DPC": record.dpc_triggers}
        masked = [name for name, is_masked in parts.items() if is_masked]
        if record.reporting is not None:
            masked.append("error reporting")
        described.append(
            PendingMask(port=record.port, masked=tuple(masked), from_earlier_boot=record.from_earlier_boot)
        )
    return tuple(described)

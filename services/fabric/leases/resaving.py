"""Save the state of a lease's functions again after their drivers have been unbound, which changes it."""

from collections.abc import Mapping

import msgspec

from holdfast.services.fabric.ledger.discovery import EnumerationResult
from holdfast.services.fabric.ledger.effects import (
    EnumerateFunctions,
    PersistEntry,
)
from holdfast.services.fabric.ledger.entries import LeaseGranted
from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import Address, Function
from holdfast.shared.pcie.registers import (
    SRIOV_CONTROL,
    SriovControl,
)
from holdfast.shared.protocol.fabric import Lease, SavedFunction, SavedRegister
from holdfast.shared.protocol.requests import Cause

from .before_mask import memory_decode_state


async def resave_after_unbind(state: FabricState, lease: Lease) -> Lease:
    """Save a lease's endpoints again, because their drivers have been unbound since it was opened.

    A driver disables the features that it enabled, including virtual functions, and enables them again when it is
    bound. If a restore enabled them first, the driver's probe would fail on them.
    """
    if not state.topology.has_kernel or lease.cause == Cause.SECOND_STAGE:
        return lease
    enumeration: EnumerationResult = await EnumerateFunctions(lease.port, lease.id)
    current = {snapshot.function.address: snapshot for snapshot in enumeration.snapshots}
    resaved = (_snapshot_after_unbind(state, saved, current) for saved in lease.functions)
    renewed = msgspec.structs.replace(lease, functions=tuple(saved for saved in resaved if saved is not None))
    if renewed != lease:
        await PersistEntry(LeaseGranted(lease=renewed))
    return renewed


def _snapshot_after_unbind(
    state: FabricState, saved: SavedFunction, snapshots: Mapping[Address, FunctionSnapshot]
) -> SavedFunction | None:
    """Return a function's state after its driver was unbound, or None for a virtual function that was disabled."""
    function = state.topology.find(saved.address)
    current = snapshots.get(saved.address)
    if function is None or function.kind.is_bridge:
        return saved
    if saved.layout_change and saved.layout_change.is_stale:
        return saved
    if current is None and function.physical_function is not None:
        return None
    if current is None:
        # A contained card does not respond, so its driver could not disable the virtual functions.
        return _with_vfs_disabled(function, saved)
    if current.function.identity != saved.identity:
        return saved
    if memory_decode_state(current.registers) != memory_decode_state(saved.registers):
        # An unbind neither moves a BAR nor disables decoding. So there was a reset, and the earlier state is right.
        was_unbound = saved.address in state.pending_callbacks.unbind
        return _with_vfs_disabled(function, saved) if was_unbound else saved
    return msgspec.structs.replace(saved, registers=current.registers)


def _with_vfs_disabled(function: Function, saved: SavedFunction) -> SavedFunction:
    """Return the saved state of a physical function with VF Enable cleared."""
    if not function.has_register(SRIOV_CONTROL):
        return saved
    offset = function.register_offset(SRIOV_CONTROL)
    enable = int(SriovControl.VF_ENABLE)
    registers = (
        SavedRegister(register.offset, register.width, register.value & ~enable)
        if register.offset == offset
        else register
        for register in saved.registers
    )
    return msgspec.structs.replace(saved, registers=tuple(registers))

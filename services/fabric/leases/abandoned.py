"""Leave the driver callbacks of a lease that the fabric ends alone to the next coordinator, and report that (P13)."""

from holdfast.services.fabric.ledger.effects import PersistEntry, QueryDrivers
from holdfast.services.fabric.ledger.entries import PendingCallbacksSet
from holdfast.services.fabric.ledger.state import FabricState, OpenLeaseState
from holdfast.shared.protocol.fabric import (
    STATELESS_DRIVERS,
    DriverVerdict,
    HolderReport,
    Lease,
    PendingCallbacks,
    Verdict,
)
from holdfast.shared.protocol.procedures import RollForwardResult
from holdfast.shared.protocol.requests import Cause


async def record_unhandled_error(state: FabricState, lease: Lease) -> None:
    """Record that the drivers of a recovery await their callbacks. Rolling forward erases every sign of the error."""
    lease_state = state.lease_by_id(lease.id)
    is_running = lease_state is not None and not lease_state.closing and not lease.is_passive
    if is_running and lease.is_recovery and lease.cause != Cause.SECOND_STAGE:
        functions = filter(None, (state.topology.find(saved.address) for saved in lease.functions))
        endpoints = tuple(function.address for function in functions if not function.kind.is_bridge)
        await _add_callbacks(state, lease, PendingCallbacks(error_detected=endpoints))


async def record_dropped_links(state: FabricState, lease: Lease, verified: RollForwardResult) -> None:
    """Record that the drivers which have stayed bound while their link was down await reset_done."""
    drivers = await QueryDrivers(verified.link_dropped)
    bound = tuple(item for item, driver in drivers.items() if driver and item not in state.pending_callbacks.functions)
    await _add_callbacks(state, lease, PendingCallbacks(reset_prepare=bound))


async def _add_callbacks(state: FabricState, lease: Lease, added: PendingCallbacks) -> None:
    pending = state.pending_callbacks.filtered(lease.has_function)
    if pending | added != pending and state.lease_by_token(lease.token) is not None:
        await PersistEntry(PendingCallbacksSet(id=lease.id, callbacks=pending | added))


async def report_for_absent_holder(state: FabricState, lease_state: OpenLeaseState) -> HolderReport:
    """Return what is known without the holder. A driver that awaits a callback does not work yet."""
    if lease_state.from_earlier_boot:
        return HolderReport(why_not_reset="the host was restarted before it was confirmed")
    pending = state.pending_callbacks.filtered(lease_state.lease.has_function)
    drivers = await QueryDrivers(tuple(pending.functions))
    stopped = {*pending.unbind, *pending.reset_prepare}
    unaffected = {function for function, driver in drivers.items() if not driver or driver in STATELESS_DRIVERS}
    waiting = sorted(pending.functions - (unaffected - stopped))
    functions = filter(None, (state.topology.find(saved.address) for saved in lease_state.lease.functions))
    why = "the lease has ended without a coordinator, so no driver was restarted; the next coordinator does that"
    return HolderReport(
        drivers=dict.fromkeys(waiting, DriverVerdict(Verdict.FAILED, why)),
        why_not_reset="no coordinator has confirmed that it was made",
        unchecked={item.address: False for item in functions if not item.kind.is_bridge},
    )

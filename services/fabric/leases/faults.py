"""Decide which faults a lease has handled: those that are no longer latched when it ends."""

from collections.abc import Collection
from typing import Final, NamedTuple

from holdfast.services.fabric.hardware.interface import FaultInjected, FaultKind
from holdfast.services.fabric.ledger.effects import EndFaults, ListInjectedFaults
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import SLOT_CHANGE_BITS, Address, Owner, aer_registers, decode_aer
from holdfast.shared.pcie.registers import SLOT_STATUS, SlotStatus
from holdfast.shared.protocol.config_access import read_op, read_port_view, run_operation_groups
from holdfast.shared.protocol.fabric import FunctionOutcome, FunctionResult, Lease

_SLOT_STATUS_BY_KIND: Final = {
    FaultKind.CHANGE: SLOT_CHANGE_BITS | SlotStatus.POWER_FAULT_DETECTED | SlotStatus.MRL_CHANGED,
    FaultKind.BUTTON: SlotStatus.ATTENTION_BUTTON_PRESSED,
}


class EndedFaults(NamedTuple):
    """The trace ids that the end of a lease records: those that it has handled, and the one that has taken over."""

    handled: tuple[str, ...] = ()
    next_fault: str | None = None
    why: str | None = None  # a function has failed, if a new error explains that


async def end_faults_of_lease(
    state: FabricState, lease: Lease, outcomes: Collection[FunctionOutcome] = (), quarantined: Collection[Address] = ()
) -> EndedFaults:
    """End the faults at and below a lease's port that are no longer latched, or that a quarantine keeps latched."""
    topology = state.topology
    held_down = {function.address for port in quarantined for function in topology.subtree(port)}
    faults = await ListInjectedFaults(lease.port)
    latched = [fault for fault in faults if fault.function not in held_down and await _is_latched(state, fault, lease)]
    # A new containment is certain to get another recovery (test_a_new_error_takes_the_result_over). Other error status
    # is not, nor is a containment that the firmware has to hand over (test_a_failure_stands_if_no_recovery_follows).
    is_recovered_again = not (topology.firmware_first or topology.control(lease.port).errors is Owner.KERNEL)
    may_be_disturbed = lease.is_recovery and is_recovered_again and not held_down
    contained = await _find_containment(state, lease.port, outcomes) if may_be_disturbed else None
    ended = tuple(fault for fault in faults if fault not in latched)
    of_next_fault = await EndFaults(lease.port, ended, lease)
    errors = (fault.trace_id for fault in reversed(latched) if fault.kind is FaultKind.ERROR)
    handled = dict.fromkeys(fault.trace_id for fault in ended if fault.trace_id != lease.trace_id)
    if contained is None:
        return EndedFaults(tuple(handled))
    why = f"a new error has contained {contained} before the recovery ended; the next recovery has the result"
    # The recovery of a port below judges only some of the functions, so it cannot take this result over.
    return EndedFaults(tuple(handled), next(errors, of_next_fault) if contained == lease.port else None, why)


async def end_ignored_errors(state: FabricState, port: Address, trace_id: str | None) -> tuple[str, ...]:
    """End the errors at and below a port that aer has cleared without a recovery. `trace_id`: the last that it saw."""
    errors = [fault for fault in await ListInjectedFaults(port) if fault.kind is FaultKind.ERROR]
    if trace_id is not None and all(fault.trace_id != trace_id for fault in errors):
        errors.append(FaultInjected(port, trace_id, FaultKind.ERROR))
    ended = tuple([fault for fault in errors if not await _is_latched(state, fault, None)])
    if ended:
        await EndFaults(port, ended, None)
    return tuple(fault.trace_id for fault in ended if fault.trace_id != trace_id)


async def _is_latched(state: FabricState, fault: FaultInjected, ending: Lease | None) -> bool:
    """Return whether a fault still shows in the registers. One that another lease covers is left to that lease."""
    topology = state.topology
    if (port := topology.find(fault.function)) is None:
        return False
    above = topology.path_to_root(port.address)
    for other in (item.lease for item in state.leases if ending is None or item.lease.id != ending.id):
        if other.port in above or port.address in topology.path_to_root(other.port):
            return True
    if fault.kind is FaultKind.ERROR:
        return await _has_error(state, port.address)
    view = await read_port_view(port)
    return view is None or bool(view.register_value(SLOT_STATUS) & _SLOT_STATUS_BY_KIND[fault.kind])


async def _find_containment(state: FabricState, top: Address, outcomes: Collection[FunctionOutcome]) -> Address | None:
    """Return the topmost contained port between a lease's port and a function that has failed."""
    topology = state.topology
    failed = (outcome.function for outcome in outcomes if outcome.result is FunctionResult.FAILED)
    above = {port for function in failed for port in topology.path_to_root(function)}
    for port in (item for item in topology.subtree(top) if item.address in above and item.capabilities.dpc):
        if (view := await read_port_view(port)) is not None and view.contained:
            return port.address
    return None


async def _has_error(state: FabricState, address: Address) -> bool:
    """Return whether a port is contained, or a function that responds below it has an uncorrectable error."""
    topology = state.topology
    if (port := topology.find(address)) is None:
        return False
    if port.kind.is_bridge and ((view := await read_port_view(port)) is None or view.contained):
        return True
    if topology.firmware_first or topology.control(address).errors is Owner.KERNEL:  # they may leave the status set
        return False
    reporting = [function for function in topology.subtree(address) if function.capabilities.aer]
    values = await run_operation_groups([read_op(item, name) for name in aer_registers(item)] for item in reporting)
    return any(errors and errors.uncorrectable_reports for errors in map(decode_aer, reporting, values, strict=True))

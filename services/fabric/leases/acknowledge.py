"""Clear the error status that aer has read and published. This is the only write that needs no lease."""

from collections.abc import Iterable

from holdfast.services.fabric.hardware.register_bits import written_bits
from holdfast.services.fabric.ledger.effects import RecordEvent, make_event
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules.firmware import is_firmware_register
from holdfast.services.fabric.rules.register_rules import find_format_error
from holdfast.shared.pcie import Address, Function, Owner, Topology, is_answered, values_to_wire
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, make_refusal
from holdfast.shared.protocol.config_access import read_op, run_operations
from holdfast.shared.protocol.events import LeaseAcknowledged
from holdfast.shared.protocol.fabric import AcknowledgeErrors, AcknowledgeReply, Executed, Operation

from .access import access_event_fields
from .faults import end_ignored_errors


async def clear_acknowledged_errors(state: FabricState, request: AcknowledgeErrors) -> AcknowledgeReply:
    """Clear the error bits that aer has read and published, and nothing else."""
    topology = state.topology
    known = [operation.function for operation in request.operations if topology.find(operation.function) is not None]
    stale = request.stale and await is_error_status_stale(known, topology)
    for operation in request.operations:
        function = topology.find(operation.function)
        if function is None:
            return make_refusal(Reason.UNKNOWN_PORT, f"no function at {operation.function}")
        problem = find_format_error(operation)
        if problem:
            return make_refusal(Reason.MALFORMED, problem)
        if topology.control(operation.function).errors is Owner.KERNEL:
            return make_refusal(
                Reason.POLICY, f"cannot clear errors of {operation.function}: the kernel handles errors on its port"
            )
        if is_firmware_register(operation, topology, state.open_edr_ports):
            return make_refusal(
                Reason.POLICY,
                f"cannot clear errors of {operation.function}: the firmware owns its error registers (firmware first)",
            )
        clearable = _clearable_registers(
            function, uncorrectable=stale or bool(state.leases_covering(operation.function))
        )
        if not any(_writes_only_register(operation, function, register) for register in clearable):
            return make_refusal(
                Reason.POLICY,
                f"the aer service may not currently clear offset {operation.offset:#x} of {operation.function}",
            )
    values = values_to_wire(await run_operations(request.operations))
    handled: tuple[str, ...] = ()
    if request.trace_id is not None and known:
        handled = await end_ignored_errors(state, topology.path_to_root(known[0])[-1], request.trace_id)
    for operation, value in zip(request.operations, values, strict=True):
        covering = next(iter(state.leases_covering(operation.function)), None)
        cleared = LeaseAcknowledged(**access_event_fields(operation, value), handled=handled)
        port = topology.lease_address(operation.function)
        lease_id, trace_id = (covering.id, None) if covering else (None, request.trace_id)
        await RecordEvent(make_event(cleared, port, lease_id, trace_id=trace_id))
    return Executed(values=values)


def _clearable_registers(function: Function, *, uncorrectable: bool) -> tuple[reg.Register, ...]:
    """Return the registers of a function that aer may clear bits of now."""
    registers: list[reg.Register] = [reg.DEVICE_STATUS, reg.CORRECTABLE_STATUS]
    if uncorrectable:
        registers.append(reg.UNCORRECTABLE_STATUS)
    if function.kind.receives_errors:
        registers.append(reg.ROOT_ERROR_STATUS)
    return tuple(register for register in registers if function.has_register(register))


def _writes_only_register(operation: Operation, function: Function, register: reg.Register) -> bool:
    start = function.register_offset(register)
    inside = start <= operation.offset and operation.offset + operation.width <= start + register.width
    return inside and bool(written_bits(operation, function, register).mask)


async def is_error_status_stale(functions: Iterable[Address], topology: Topology) -> bool:
    """Return whether no uncorrectable error message or containment is latched that these functions could explain.

    This is checked in the same step that clears the status, so it sees any message that arrived after aer's read. A
    function that does not respond may have latched anything.
    """
    latch_bits: dict[Operation, int] = {}
    for address in functions:
        receiver = topology.error_receiver(address)
        if receiver is None or not receiver.capabilities.aer:
            return False
        latch_bits[read_op(receiver, reg.ROOT_ERROR_STATUS)] = int(reg.ROOT_UNCORRECTABLE)
        for port in (topology.get(address), *topology.ancestors(address)):
            if port.capabilities.dpc:
                latch_bits[read_op(port, reg.DPC_STATUS)] = int(reg.DpcStatus.TRIGGER)
    values = await run_operations(latch_bits)
    return all(
        is_answered(value) and not value & latch for value, latch in zip(values, latch_bits.values(), strict=True)
    )

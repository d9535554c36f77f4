"""Check whether there is anything to recover. The registers decide (P9), in the same step that masks them."""

from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import Address, Topology, aer_registers, decode_aer, is_answered
from holdfast.shared.pcie.registers import ROOT_ERROR_STATUS, RootErrorStatus
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import read_op, read_port_view, run_operation_groups
from holdfast.shared.protocol.fabric import Open
from holdfast.shared.protocol.requests import Cause


async def find_needless_recovery_refusal(state: FabricState, request: Open, port: Address) -> Refused | None:
    """Refuse a recovery that has nothing left to do. Its request may be late, repeated or forged.

    An EDR event needs a recovery until the firmware has its answer, whatever the registers show.
    """
    if not request.if_needed:
        return None
    if request.cause == Cause.EDR:
        needed = port in state.open_edr_ports
    else:
        needed = await needs_recovery(port, request.cause, state.topology)
    return None if needed else make_refusal(Reason.PRECONDITION_FAILED, "no error is pending; nothing to recover")


async def needs_recovery(port: Address, cause: str, topology: Topology) -> bool:
    """Return whether the port is still contained, or a function in its subtree still has an uncorrectable error.

    A function that does not respond needs a recovery too, because nothing shows otherwise. For a function without AER,
    only the root port (or the event collector of an integrated endpoint) shows the error. aer leaves that status set
    until its request has been accepted.
    """
    bridge = topology.find(port)
    if bridge is None:
        return False  # the card with this port was removed (P8)
    if bridge.kind.is_bridge:
        view = await read_port_view(bridge)
        if view is None or view.contained:
            return True
    if cause == Cause.DPC:
        return False
    receiver = topology.error_receiver(port)
    root_status_reads = []
    if receiver is not None and receiver.has_register(ROOT_ERROR_STATUS):
        root_status_reads.append(read_op(receiver, ROOT_ERROR_STATUS))
    reporting = tuple(function for function in topology.subtree(port) if function.capabilities.aer)
    reads = ([read_op(function, register) for register in aer_registers(function)] for function in reporting)
    root_statuses, *aer_values = await run_operation_groups((root_status_reads, *reads))
    if any(not is_answered(status) or status & RootErrorStatus.UNCORRECTABLE_RECEIVED for status in root_statuses):
        return True
    decoded = (decode_aer(function, values) for function, values in zip(reporting, aer_values, strict=True))
    return any(errors is None or errors.uncorrectable_reports for errors in decoded)

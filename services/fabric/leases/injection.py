"""Cause a containment or an AER error on a real host, at an operator's request.

The injection takes no lease: the kernel and the services are to meet it as they would meet a real error. It passes the
checks of a bus reset, because the recovery is one.
"""

from collections.abc import Callable, Collection
from typing import Final

from holdfast.services.fabric.ledger.effects import (
    GetWallTime,
    InjectAerError,
    QueryAerInjector,
    RecordEvent,
    SyncLedger,
    make_event,
)
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules.gate import INJECTION_CAUSE
from holdfast.shared.pcie import Address, AddressError, Function, Topology, is_answered, parse_slot_number
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.errors import Severity, parse_error_names
from holdfast.shared.pcie.reset_bans import find_bus_reset_ban
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import read_op, run_operations, set_bit
from holdfast.shared.protocol.events import LeaseExecuted
from holdfast.shared.protocol.fabric import Open, Operation, PortService, Priority, Role, Scope, Verb
from holdfast.shared.protocol.requests import Inject, Injected, Injection, InjectReply, InjectRequest
from holdfast.shared.recovery.injection import (
    AER_INJECT_MODULE,
    FIRMWARE_FIRST_OVERRIDE,
    INJECTION_REGISTERS,
    AerError,
    RegisterReader,
    ServiceReader,
    find_dpc_obstacle,
    find_error_obstacle,
)

from .admission_checks import (
    Candidate,
    check_config_accessible,
    check_escalations,
    check_gate,
    check_kernel_idle,
    check_quarantine,
    check_request,
)

_FIELDS_BY_INJECTION: Final = {
    Injection.DPC: {"what", "target", "overrides", "dry_run", "reason"},
    Injection.ERROR: {"what", "target", "overrides", "dry_run", "names", "header", "severity"},
}
_TLP_HEADER_DWORDS: Final = 4
_DWORD_MAX: Final = 0xFFFF_FFFF
_NO_INJECTOR_REASON: Final = (
    f"the kernel's {AER_INJECT_MODULE} is not loaded. Run `modprobe {AER_INJECT_MODULE}`, and unload it after the "
    "recovery: until then it hides the real errors of the root port"
)


def find_injection_target(request: InjectRequest, topology: Topology) -> Function | None:
    """Return the function that a request names by its address or its slot number; None if there is not exactly one."""
    if (number := parse_slot_number(request.target)) is not None:
        slots = [port for port in topology if port.slot_capabilities is not None and port.slot_number == number]
        return slots[0] if len(slots) == 1 else None
    try:
        return topology.find(Address.parse(request.target))
    except AddressError:
        return None


async def inject(
    state: FabricState,
    request: InjectRequest,
    allowed: Collection[Address],
    by: str,
    claim_trace: Callable[[Address], str],
) -> InjectReply:
    """Check, record and perform an injection. `allowed`: the ports in HOLDFAST_INJECT. `by` names the operator."""
    if problem := _find_request_problem(request):
        return make_refusal(Reason.MALFORMED, problem)
    if (target := find_injection_target(request, state.topology)) is None:
        return make_refusal(Reason.UNKNOWN_PORT, f"{request.target} names no function or slot of this host")
    if (port := state.topology.lease_port(target.address)) is None:
        return make_refusal(Reason.UNSUPPORTED, f"{target.address} has no port above it")
    if port.address not in allowed:
        return make_refusal(
            Reason.POLICY, f"injection is off for {port.address}; to allow it, add it to HOLDFAST_INJECT"
        )
    error = AerError(target.address, *parse_error_names(request.names), request.header)
    candidate = Candidate(state, _make_reset_request(port), Role.COORDINATOR)
    refusal = await _find_port_refusal(candidate, request, port, error) or await check_gate(candidate)
    if refusal is not None:
        return refusal
    if request.dry_run:
        return Injected(what=request.what, target=target.address, dry_run=True)
    what = (
        "DPC Software Trigger" if request.what is Injection.DPC else f"{', '.join(request.names)} at {target.address}"
    )
    trace_id = claim_trace(port.address)
    at = await GetWallTime()
    executed = LeaseExecuted(sequence=0, operations=(), injected=what, by=by)
    await RecordEvent(make_event(executed, port.address, trace_id=trace_id))
    await SyncLedger()  # the firmware may restart the host
    if request.what is Injection.DPC:
        await set_bit(port, reg.DPC_CONTROL, reg.DpcControl.SOFTWARE_TRIGGER)
    elif why := await InjectAerError(error):
        return make_refusal(Reason.UNSUPPORTED, why)
    is_error = request.what is Injection.DPC or bool(error.uncorrectable)
    return Injected(what=request.what, target=target.address, trace_id=trace_id, at=at, needs_recovery=is_error)


def _find_request_problem(request: InjectRequest) -> str:
    if request.what not in _FIELDS_BY_INJECTION:
        return f"{request.what} can be injected only into the simulator; a real host accepts dpc and error"
    defaults = Inject(what=request.what, target=Address(0, 0, 0, 0))
    for name in request.__struct_fields__:
        if name not in _FIELDS_BY_INJECTION[request.what] and getattr(request, name) != getattr(defaults, name):
            return f"`{name}` does not apply to {request.what} on a real host"
    if request.reason not in {None, reg.DpcReason.SOFTWARE.name.lower()}:
        return "on a real host the only DPC reason is software"
    if unknown := set(request.overrides) - {FIRMWARE_FIRST_OVERRIDE}:
        return f"{min(unknown)} cannot be overridden for an injection; only {FIRMWARE_FIRST_OVERRIDE} can"
    are_dwords = all(0 <= value <= _DWORD_MAX for value in request.header)
    if len(request.header) not in {0, _TLP_HEADER_DWORDS} or not are_dwords:
        return "`header` must be four dwords"
    if request.what is Injection.ERROR and not request.names:
        return "error needs names, for example MalfTLP"
    try:
        parse_error_names(request.names)
    except ValueError as error:
        return str(error)
    return ""


def _make_reset_request(port: Function) -> Open:
    return Open(
        id="", port=port.address, priority=Priority.USER, scope=Scope.LINK_RESET, cause=INJECTION_CAUSE, holder=""
    )


async def _find_port_refusal(
    candidate: Candidate, request: InjectRequest, port: Function, error: AerError
) -> Refused | None:
    state = candidate.state
    topology = state.topology
    for check in (check_request, check_quarantine, check_escalations, check_kernel_idle, check_config_accessible):
        if (refusal := await check(candidate)) is not None:
            return refusal
    related = set(topology.path_to_root(port.address))
    related.update(below.address for below in topology.descendants(port.address))
    if lease := next((item.lease for item in state.leases if item.lease.port in related), None):
        return make_refusal(Reason.LEASE_CONFLICT, f"lease {lease.id} is open on {lease.port}", lease.ref)
    if fragile := find_bus_reset_ban(port.address, topology):
        return make_refusal(Reason.POLICY, f"the kernel marks {fragile} as not surviving a bus reset")
    if (readers := await _read_path(topology, error.function)) is None:
        return make_refusal(Reason.ABSENT, f"{error.function} does not respond")
    why = await _find_obstacle(state, request, port, error, *readers)
    return make_refusal(Reason.UNSUPPORTED, why) if why else None


async def _find_obstacle(
    state: FabricState,
    request: InjectRequest,
    port: Function,
    error: AerError,
    read: RegisterReader,
    read_services: ServiceReader,
) -> str:
    """Return why the hardware or the kernel cannot perform the injection; an empty string if they can."""
    if request.what is Injection.DPC:
        return find_dpc_obstacle(
            port,
            state.topology,
            read,
            read_services,
            despite_firmware=bool(request.overrides),
            kernel_parameter=state.blocking_parameter,
        )
    if why := find_error_obstacle(error, state.topology, read, read_services):
        return why
    if why := _find_severity_mismatch(request, error, state, read):
        return why
    return "" if await QueryAerInjector() else _NO_INJECTOR_REASON


def _find_severity_mismatch(request: InjectRequest, error: AerError, state: FabricState, read: RegisterReader) -> str:
    fatal_errors = read(state.topology.get(error.function), reg.UNCORRECTABLE_SEVERITY)
    if error.uncorrectable & fatal_errors:
        actual = Severity.FATAL
    elif error.uncorrectable:
        actual = Severity.NONFATAL
    else:
        actual = Severity.CORRECTABLE
    if request.severity in {None, actual}:
        return ""
    return f"this error is {actual} at {error.function}, and a real host cannot override that; choose another error"


async def _read_path(topology: Topology, function: Address) -> tuple[RegisterReader, ServiceReader] | None:
    """Read what the rules need of a function and the bridges above it. Return None if one does not respond."""
    path = [topology.get(address) for address in topology.path_to_root(function)]
    rows = [
        (item, row) for item in path for row in (item.probe_register, *INJECTION_REGISTERS) if item.has_register(row)
    ]
    values = await run_operations(read_op(item, row) for item, row in rows)
    bound = await run_operations(Operation(verb=Verb.BOUND_SERVICES, function=item.address) for item in path)
    registers = {
        (item.address, row): value for (item, row), value in zip(rows, values, strict=True) if is_answered(value)
    }
    services = {item.address: value for item, value in zip(path, bound, strict=True) if is_answered(value)}
    if len(registers) < len(rows):
        return None

    def read_register(item: Function, register: reg.Register) -> int:
        return registers.get((item.address, register), 0)

    def read_services(port: Address) -> PortService:
        return PortService(services.get(port, 0))

    return read_register, read_services

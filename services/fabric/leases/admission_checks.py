"""The checks that a request for a lease must pass. `open_lease` and `preview_lease` both run `ADMISSION_CHECKS`.

A check reads the state and the registers, and changes neither. `commands` has the table of refusals.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

import msgspec

from holdfast.services.fabric.ledger.effects import KeepDiskClaims, QueryBlockedFunctions, QueryOtherEscalation
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules.admission import AdmissionDecision, Contender, decide_admission
from holdfast.services.fabric.rules.firmware import find_error_reporting_refusal
from holdfast.services.fabric.rules.gate import (
    GatedOperation,
    Risk,
    RiskKind,
    classify_operation,
    list_refusing_risks,
    list_unmatched_overrides,
)
from holdfast.services.fabric.rules.gate_refusals import describe_system_risk, make_gate_refusal
from holdfast.services.fabric.rules.masking import find_power_transition_refusal, find_switched_off_refusal
from holdfast.services.fabric.rules.modes import find_kernel_busy_refusal, find_mode_refusal, find_second_stage_refusal
from holdfast.services.fabric.rules.orphans import find_needless_repair_refusal
from holdfast.services.fabric.rules.quarantine import find_quarantine_refusal
from holdfast.services.fabric.rules.recovery_needed import find_needless_recovery_refusal
from holdfast.services.fabric.rules.risks import find_risks, keeps_driver, list_affected_functions, would_break_mounts
from holdfast.shared.pcie import NO_DEVICE, Address, Incarnation, StaleDevice, check_incarnation
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.fabric import (
    Lease,
    Mode,
    Open,
    Priority,
    Role,
    Scope,
    Use,
    UseKind,
    make_unmatched_refusal,
)
from holdfast.shared.protocol.requests import Cause

from .incarnations import read_incarnations
from .kernel_recoveries import find_link_recovery_refusal

_RANK_BY_SCOPE: Final = {Scope.NO_MASK: 0, Scope.DRIVER_CALLBACKS: 1, Scope.LINK_RESET: 2}


@dataclass
class Candidate:
    """A request for a lease, with its sender's role and the state in which it is checked."""

    state: FabricState
    request: Open
    role: Role
    is_dry_run: bool = False
    incarnations: dict[Address, Incarnation] = field(default_factory=dict)  # set before the first check reads a device
    has_reached_gate: bool = False  # set by `check_gate`
    risks: tuple[Risk, ...] = ()  # likewise
    guarded_bindings: tuple[tuple[Address, int], ...] = ()  # likewise

    @property
    def contender(self) -> Contender:
        """The request, for a comparison with other leases."""
        first = self.existing or self.request
        requested_by = self.request.intent.requested_by
        return Contender(first.priority, self.role, first.cause, requested_by)

    @property
    def overrides(self) -> tuple[str, ...]:
        """The request's overrides, and those of the hold inside which it runs."""
        hold = self.existing if self.request.intent.enclosing_hold else None
        return self.request.overrides if hold is None else (*self.request.overrides, *hold.overrides)

    @property
    def uses(self) -> tuple[Use, ...]:
        """The uses that the operation would break, whether or not they are overridden."""
        operation = classify_operation(self.request)
        broken = list_refusing_risks(operation, self.risks, ()) if operation else ()
        return tuple(risk.use for risk in broken if risk.use is not None)

    @property
    def used_overrides(self) -> tuple[str, ...]:
        """The overrides that name one of `uses`. The choice of `--drivers` counts as the override `driver`."""
        used = [name for name in self.overrides if any(name in {use.name, use.kind} for use in self.uses)]
        has_driver = any(risk.kind is RiskKind.BOUND_DRIVER for risk in self.risks)
        if has_driver and self.request.priority is Priority.HOLD and UseKind.DRIVER_BOUND not in used:
            used.insert(0, UseKind.DRIVER_BOUND)
        return tuple(used)

    @property
    def unmatched_overrides(self) -> tuple[str, ...]:
        """The overrides that name nothing. An empty slot is no exception, because it is how a wrong bay looks."""
        intent = self.request.intent
        has_device = any(not function.kind.is_bridge for function in self.state.topology.subtree(self.port))
        # A reset may revive a lost card, whose uses have disappeared with it.
        is_for_lost_card = intent.reset_target is not None and not has_device
        if intent.is_continuation or is_for_lost_card:
            return ()
        return list_unmatched_overrides(self.risks, self.request.overrides)

    def describe_overridden_risks(self) -> tuple[str, ...]:
        """Return the warnings about what the user has overridden."""
        return describe_system_risk([use for use in self.uses if {use.name, use.kind} & {*self.overrides}])

    @cached_property
    def existing(self) -> Lease | None:
        """The open lease that the request repeats or widens; None if it is for a new lease."""
        lease_state = self.state.lease_by_id(self.request.id)
        return None if lease_state is None else lease_state.lease

    @cached_property
    def repeated(self) -> Lease | None:
        """The open lease whose scope already covers the request; None if it is for a new or a wider lease."""
        existing = self.existing
        is_covered = existing is not None and _RANK_BY_SCOPE[self.request.scope] <= _RANK_BY_SCOPE[existing.scope]
        return existing if is_covered else None

    @cached_property
    def port(self) -> Address:
        """The port of the lease."""
        return self.state.topology.lease_address(self.request.port) if self.existing is None else self.existing.port

    @cached_property
    def overlap(self) -> AdmissionDecision:
        """The leases that this one preempts or waits for. A kernel lease that it takes over counts as preempted."""
        request = self.request
        others = [lease_state.lease for lease_state in self.state.leases if lease_state.lease.id != request.id]
        taken_over = tuple(lease for lease in others if lease.id == request.kernel_lease and lease.role is Role.KERNEL)
        rest = tuple(lease for lease in others if lease not in taken_over)
        decision = decide_admission(self.port, self.contender, request.scope, rest, self.state.topology)
        return msgspec.structs.replace(decision, preempted=(*taken_over, *decision.preempted))


async def check_request(candidate: Candidate) -> Refused | None:
    """Refuse a request that is invalid, whatever the other leases and the state of the port are."""
    state = candidate.state
    request = candidate.request
    role = candidate.role
    existing = candidate.existing
    is_slot_operation = request.priority is Priority.SLOT_OPERATION
    opening_role = Role.HOTPLUG if is_slot_operation else Role.COORDINATOR
    if role not in {Role.KERNEL, opening_role}:
        return make_refusal(
            Reason.ROLE_NOT_ALLOWED, f"role {role} may not open a lease with priority {request.priority.name.lower()}"
        )
    refusal = find_mode_refusal(state, role, request.port)
    # Whichever driver has a slot, its user should learn what a power-off would break.
    if refusal is not None and not (candidate.is_dry_run and is_slot_operation):
        return refusal
    if state.topology.find(request.port) is None:
        return make_refusal(Reason.UNKNOWN_PORT, f"no function at {request.port}")
    ended = next((closed for closed in state.ended_leases if closed.retired.lease.id == request.id), None)
    if ended is not None:
        return make_refusal(
            Reason.FENCED, f"lease {request.id} is closed; open a new lease with a new id", ended.retired.lease
        )
    if existing is not None and (existing.role, existing.holder) != (role, request.holder):
        return make_refusal(
            Reason.LEASE_CONFLICT,
            f"lease {request.id} is held by {existing.holder}; use the adopt command to take it over",
            existing.ref,
        )
    if request.heartbeat_timeout_s <= 0:
        return make_refusal(Reason.MALFORMED, f"allowed_s is {request.heartbeat_timeout_s}; it must be greater than 0")
    if (is_slot_operation or role is Role.KERNEL) and request.scope is not Scope.NO_MASK:
        return make_refusal(
            Reason.POLICY, "slot operations and kernel leases cannot mask a slot: set `reach` to `nothing`"
        )
    if request.scope is Scope.LINK_RESET and state.topology.lease_port(request.port) is None:
        return make_refusal(Reason.UNSUPPORTED, f"{request.port} has no port above it whose link could be reset")
    return None


async def check_incarnations(candidate: Candidate) -> Refused | None:
    """Record the devices that the lease is for. Refuse if the operation was decided for others."""
    state = candidate.state
    request = candidate.request
    candidate.incarnations = await read_incarnations(state.topology.subtree(candidate.port), state.topology)
    failed_recovery = state.lease_by_id(request.kernel_lease) if request.kernel_lease else None
    saved = {} if failed_recovery is None else failed_recovery.lease.incarnations
    recovered = {function: saved[function] for function in request.incarnations if function in saved}
    try:
        for function, expected in (*request.incarnations.items(), *recovered.items()):
            check_incarnation(function, expected, candidate.incarnations.get(function, NO_DEVICE))
    except StaleDevice as stale:
        return make_refusal(Reason.STALE_DEVICE, str(stale))
    return None


async def check_recovery_needed(candidate: Candidate) -> Refused | None:
    """Refuse a new recovery for which neither the registers nor a failed kernel recovery give a reason."""
    if candidate.existing is not None:
        return None
    state = candidate.state
    request = candidate.request
    port = candidate.port
    return find_second_stage_refusal(state, request, port) or await find_needless_recovery_refusal(state, request, port)


async def check_quarantine(candidate: Candidate) -> Refused | None:
    """Refuse a lease on a quarantined port, unless it releases the quarantine."""
    return find_quarantine_refusal(candidate.state, candidate.request, candidate.role, candidate.port)


async def check_maskable(candidate: Candidate) -> Refused | None:
    """Refuse a hold that needs registers which Holdfast may not write, and a mask whose end would switch a slot on."""
    state, request = candidate.state, candidate.request
    if refusal := find_error_reporting_refusal(state, request):
        return refusal
    is_new = candidate.existing is None and state.topology.kernel_recovers
    if is_new and classify_operation(request) in {GatedOperation.HOLD, GatedOperation.RESET}:
        return await find_switched_off_refusal(state, request, candidate.port)
    return None


_ACTIVITY_BY_PRIORITY: Final = {
    Priority.RECOVERY: "a recovery by {holder}",
    Priority.HOLD: "a hold of {holder}",
    Priority.USER: "a reset by {holder}",
    Priority.SLOT_OPERATION: "a slot operation by {holder}",
}


async def check_other_leases(candidate: Candidate) -> Refused | None:
    """Refuse while an overlapping lease comes first."""
    other = candidate.overlap.waits_for
    if other is None:
        return None
    activity = _ACTIVITY_BY_PRIORITY[other.priority].format(
        holder=other.requested_by or other.holder.removeprefix("hold ")
    )
    message = f"{other.port} is busy with {activity} (lease {other.id})"
    return make_refusal(Reason.LEASE_CONFLICT, message, other.ref)


async def check_escalations(candidate: Candidate) -> Refused | None:
    """Refuse a user's new operation between the steps of another user's escalation."""
    if candidate.existing is not None or not candidate.contender.is_requested:
        return None
    escalation = candidate.request.intent.escalation
    conflict = await QueryOtherEscalation(candidate.port, escalation)
    if conflict is None:
        return None
    # An escalation must not wait for the other one, because its choice of the step would be outdated.
    return make_refusal(Reason.LEASE_CONFLICT if escalation is None else Reason.FENCED, conflict)


async def check_kernel_idle(candidate: Candidate) -> Refused | None:
    """Refuse while the kernel is powering a slot on or off, or recovering the port."""
    state = candidate.state
    request = candidate.request
    port = candidate.port
    if refusal := await find_power_transition_refusal(state, request, port):
        return refusal
    if refusal := await find_kernel_busy_refusal(state, request, candidate.role, port):
        return refusal
    is_new_hold_or_reset = candidate.existing is None and request.priority in {Priority.USER, Priority.HOLD}
    if is_new_hold_or_reset and state.mode is Mode.GUARD:
        return await find_link_recovery_refusal(port, state.topology)
    return None


async def check_config_accessible(candidate: Candidate) -> Refused | None:
    """Make a new hold or user reset wait while config space is blocked, because pciehp cannot be unbound then."""
    request = candidate.request
    topology = candidate.state.topology
    is_new_hold_or_reset = candidate.existing is None and request.priority in {Priority.USER, Priority.HOLD}
    if not is_new_hold_or_reset:
        return None
    if request.scope is Scope.NO_MASK or request.cause == Cause.ORPHAN_REPAIR:
        return None
    blocked = [
        function for function in await QueryBlockedFunctions() if candidate.port in topology.path_to_root(function)
    ]
    if not blocked:
        return None
    message = f"config space of {min(blocked)} is blocked; the kernel is probably resetting the function"
    return make_refusal(Reason.LEASE_CONFLICT, message)


async def check_repair_needed(candidate: Candidate) -> Refused | None:
    """Refuse a new repair for which the registers give no reason. No other lease masks its ports at this point."""
    if candidate.existing is not None:
        return None
    return await find_needless_repair_refusal(candidate.state, candidate.request, candidate.port)


async def check_gate(candidate: Candidate) -> Refused | None:
    """Refuse a new operation with a risk that is not overridden. Keep its unused disks from being mounted."""
    request = candidate.request
    intent = request.intent
    operation = classify_operation(request)
    if operation is None or (candidate.existing is not None and operation is not GatedOperation.RESET_IN_HOLD):
        return None
    port = candidate.port
    claims_disks = (intent.unbinds_drivers or intent.cuts_power) and not candidate.is_dry_run
    candidate.risks = await find_risks(candidate.state, request, port, operation, claims_disks=claims_disks)
    candidate.has_reached_gate = True
    if refusing := list_refusing_risks(operation, candidate.risks, candidate.overrides):
        return make_gate_refusal(operation, port, refusing)
    if unmatched := candidate.unmatched_overrides:
        return make_unmatched_refusal((port,), unmatched)
    if claims_disks:
        affected = list_affected_functions(candidate.state.topology, request, port)
        unbound = affected if would_break_mounts(candidate.risks, intent, affected) else frozenset()
        bindings = await KeepDiskClaims(request.id, unbound)
        # A binding that stays cannot show the next fabric whether the reset has begun.
        candidate.guarded_bindings = () if keeps_driver(candidate.risks, intent) else bindings
    return None


# The first refusal counts. Those that waiting cannot cure come before those that it can. The gate is last,
# because it is slow, and because the tool of another hold has its device open: that is a reason to wait, not to refuse.
ADMISSION_CHECKS: Final[tuple[Callable[[Candidate], Awaitable[Refused | None]], ...]] = (
    check_request,
    check_incarnations,
    check_recovery_needed,
    check_quarantine,
    check_maskable,
    check_other_leases,
    check_escalations,
    check_kernel_idle,
    check_config_accessible,
    check_repair_needed,
    check_gate,
)


async def find_admission_refusal(candidate: Candidate) -> Refused | None:
    """Run the checks in order, and return the first refusal."""
    if candidate.request.intent.enclosing_hold is not None:  # that hold has passed the other checks
        return await check_gate(candidate)
    for check in ADMISSION_CHECKS:
        if (refusal := await check(candidate)) is not None:
            return refusal
    return None

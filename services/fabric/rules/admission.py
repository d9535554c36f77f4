"""Decide whether a lease is granted, which leases it preempts, and which it must wait for. No I/O.

Only an error recovery preempts a user's operation. Otherwise priority decides first, then ancestry
(docs/design/leases.md#priority). Two leases overlap if the port of one is, or is above, the port of the other. Leases
that do not overlap never conflict.
"""

from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from holdfast.shared.decisions.tables import DecisionRow, DecisionTable, when
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol.fabric import Lease, Priority, Role, Scope
from holdfast.shared.protocol.requests import Cause


class RelativePosition(StrEnum):
    """The position of the other lease, relative to the requested port."""

    ABOVE = "above"
    SAME = "same"
    BELOW = "below"


class RelativePriority(StrEnum):
    """The other lease's priority, compared with the requested one."""

    KERNEL_LEASE = "kernel"  # one of the two is a lease for the kernel's own activity
    OTHER_IS_REQUESTED = "requested"  # a user has requested the other, and this one is no error recovery
    OTHER_IS_SLOT_OPERATION = "slot"  # the other is a slot operation, and the requested lease is not
    LOWER = "lower"
    EQUAL = "equal"  # two slot operations included
    HIGHER = "higher"


class AdmissionVerdict(StrEnum):
    """Whether the requested lease preempts the other one, or waits for it."""

    PREEMPT = "absorb"
    WAIT = "wait"


class LeaseOverlap(msgspec.Struct, frozen=True):
    """How an open lease relates to the requested lease that overlaps it."""

    order: RelativePriority
    position: RelativePosition
    request_resets: bool  # the requested lease will reset; a slot operation never does, so it always waits


_BELOW_AND_NOT_HIGHER: Final = when(
    order={RelativePriority.LOWER, RelativePriority.EQUAL}, position=RelativePosition.BELOW
)

ADMISSION_TABLE: Final = DecisionTable(
    LeaseOverlap,
    DecisionRow("L0", when(order=RelativePriority.KERNEL_LEASE),
        AdmissionVerdict.WAIT, "kernel leases neither preempt nor can be preempted"),
    DecisionRow("L1", when(order=RelativePriority.OTHER_IS_SLOT_OPERATION),
        AdmissionVerdict.PREEMPT, "P5: an overlapping slot operation is preempted"),
    DecisionRow("L2", when(order=RelativePriority.LOWER, position=RelativePosition.ABOVE),
        AdmissionVerdict.WAIT, "the other lease covers a larger subtree, so its pending cleanup cannot be inherited"),
    DecisionRow("L3", when(order=RelativePriority.LOWER, position=RelativePosition.SAME),
        AdmissionVerdict.PREEMPT, "the higher priority wins"),
    DecisionRow("L4", _BELOW_AND_NOT_HIGHER | when(request_resets=True),
        AdmissionVerdict.PREEMPT, "a reset preempts leases below it"),
    DecisionRow("L5", _BELOW_AND_NOT_HIGHER | when(request_resets=False),
        AdmissionVerdict.WAIT, "a recovery without a reset waits for leases below it"),
    DecisionRow("L6", when(order=RelativePriority.EQUAL, position={RelativePosition.ABOVE, RelativePosition.SAME}),
        AdmissionVerdict.WAIT, "P6: one owner per subtree"),
    DecisionRow("L7", when(order=RelativePriority.HIGHER),
        AdmissionVerdict.WAIT, "a lease with higher priority is never preempted"),
    DecisionRow("L8", when(order=RelativePriority.OTHER_IS_REQUESTED),
        AdmissionVerdict.WAIT, "one user's operation never ends another's: its tool may be writing flash"),
)  # fmt: skip


class AdmissionDecision(msgspec.Struct, frozen=True):
    """The leases to preempt. If `waits_for` is set, that lease blocks the request, and nothing is preempted."""

    preempted: tuple[Lease, ...] = ()
    waits_for: Lease | None = None


def relative_position(port: Address, other: Address, topology: Topology) -> RelativePosition | None:
    """Return the position of `other` relative to `port`, or None if their subtrees do not overlap."""
    if port == other:
        return RelativePosition.SAME
    if _is_above(other, port, topology):
        return RelativePosition.ABOVE
    return RelativePosition.BELOW if _is_above(port, other, topology) else None


def _is_above(upper: Address, lower: Address, topology: Topology) -> bool:
    """Return whether `upper` is a bridge above `lower`."""
    bridge = topology.find(upper)
    if bridge is not None and topology.has_removed_bridge_above(lower):
        # The kernel has removed a bridge between the two, and only a lease keeps the lower one. Use the bus numbers.
        return bridge.routes_to(lower)
    return any(bridge.address == upper for bridge in topology.ancestors(lower))


class Contender(NamedTuple):
    """The properties of a lease, or of a request for one, that decide which comes first."""

    priority: Priority
    role: Role = Role.COORDINATOR
    cause: str = ""
    requested_by: str | None = None  # of a slot operation

    @property
    def is_requested(self) -> bool:
        """Whether it is a user's operation."""
        if self.priority in {Priority.USER, Priority.HOLD}:
            return True
        return self.cause == Cause.QUARANTINE_RELEASE or self.requested_by is not None

    @property
    def is_error_recovery(self) -> bool:
        """Whether an error has caused it."""
        return self.priority is Priority.RECOVERY and not self.is_requested


def compare_priority(request: Contender, other: Contender) -> RelativePriority:
    """Compare the other lease's priority with the requested one."""
    if Role.KERNEL in {request.role, other.role}:
        return RelativePriority.KERNEL_LEASE
    if other.is_requested and not request.is_error_recovery:
        return RelativePriority.OTHER_IS_REQUESTED
    if other.priority is Priority.SLOT_OPERATION and request.priority is not Priority.SLOT_OPERATION:
        return RelativePriority.OTHER_IS_SLOT_OPERATION
    if other.priority is request.priority:
        return RelativePriority.EQUAL
    return RelativePriority.LOWER if other.priority < request.priority else RelativePriority.HIGHER


def _may_coexist(request: Contender, other: Contender, topology: Topology) -> bool:
    """Return whether one lease is a kernel recovery and the other a slot operation, in mode protect.

    The kernel waits for no lease, and hotplug must remove a pulled card while the kernel still waits for it (P8).
    """
    if not topology.kernel_recovers or request.is_requested:
        return False
    pair = {(request.role, request.priority), (other.role, other.priority)}
    return pair == {(Role.KERNEL, Priority.RECOVERY), (Role.HOTPLUG, Priority.SLOT_OPERATION)}


def decide_admission(
    port: Address, request: Contender, scope: Scope, leases: tuple[Lease, ...], topology: Topology
) -> AdmissionDecision:
    """Evaluate a request for `port` against the open leases. When widening a lease, the caller omits that lease."""
    preempted = []
    for lease in leases:
        other = Contender(lease.priority, lease.role, lease.cause, lease.requested_by)
        position = relative_position(port, lease.port, topology)
        if position is None or _may_coexist(request, other, topology):
            continue
        overlap = LeaseOverlap(compare_priority(request, other), position, request_resets=scope is Scope.LINK_RESET)
        if ADMISSION_TABLE.evaluate(overlap).result is AdmissionVerdict.WAIT:
            return AdmissionDecision(waits_for=lease)
        preempted.append(lease)
    return AdmissionDecision(preempted=tuple(preempted))

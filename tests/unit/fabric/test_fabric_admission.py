"""Admission by priority and ancestry: the whole matrix, compared with a naive reference implementation."""

from itertools import product

from holdfast.services.fabric.rules.admission import (
    ADMISSION_TABLE,
    AdmissionVerdict,
    Contender,
    RelativePosition,
    RelativePriority,
    compare_priority,
    decide_admission,
    relative_position,
)
from holdfast.shared.pcie import Address, Capabilities, Function, Identity, Topology
from holdfast.shared.pcie.registers import DeviceType
from holdfast.shared.protocol.fabric import Lease, Priority, Role, Scope

ABOVE, PORT, BELOW, ASIDE = (Address.parse(text) for text in ("00:01.0", "02:00.0", "04:00.0", "02:01.0"))
_ANY_IDENTITY = Identity(vendor=1, device=1, class_code=0, revision=0, subsystem=0)


def _port(address: Address, parent: Address | None) -> Function:
    return Function(address, DeviceType.DOWNSTREAM_PORT, _ANY_IDENTITY, Capabilities(), parent)


TOPOLOGY = Topology((_port(ABOVE, None), _port(PORT, ABOVE), _port(BELOW, PORT), _port(ASIDE, ABOVE)))


def make_lease(port: Address, priority: Priority, name: str = "other") -> Lease:
    return Lease(
        id=name,
        token=1,
        port=port,
        priority=priority,
        scope=Scope.NO_MASK,
        role=Role.COORDINATOR,
        cause="",
        holder="",
        heartbeat_timeout_s=5,
    )


def _reference_verdict(priority: Priority, scope: Scope, other: Priority, other_port: Address) -> str:
    """Implement docs/design/leases.md#priority sentence by sentence."""
    if other_port == ASIDE:
        return "nothing"
    if priority is Priority.SLOT_OPERATION:
        return "waits"  # refused if any lease overlaps
    if other in {Priority.USER, Priority.HOLD} and priority is not Priority.RECOVERY:
        return "waits"  # only an error recovery preempts a user's operation
    if other is Priority.SLOT_OPERATION:
        return "absorbs"  # any higher priority preempts an overlapping slot operation
    if other_port == ABOVE or (other_port == PORT and other >= priority):
        return "waits"
    if other_port == PORT:
        return "absorbs"  # a lower priority on the same port
    return "absorbs" if scope is Scope.LINK_RESET and other <= priority else "waits"


def test_p6_one_owner_per_subtree() -> None:
    for priority, scope, other, other_port in product(Priority, Scope, Priority, (ABOVE, PORT, BELOW, ASIDE)):
        if priority is Priority.SLOT_OPERATION and scope is not Scope.NO_MASK:
            continue  # refused before admission
        admission = decide_admission(PORT, Contender(priority), scope, (make_lease(other_port, other),), TOPOLOGY)
        verdict = "waits" if admission.waits_for else "absorbs" if admission.preempted else "nothing"
        assert verdict == _reference_verdict(priority, scope, other, other_port), (priority, scope, other, other_port)


def test_lease_with_higher_priority_is_never_preempted() -> None:
    for overlap in ADMISSION_TABLE.all_inputs():
        assert (
            overlap.order is not RelativePriority.HIGHER
            or ADMISSION_TABLE.evaluate(overlap).result is AdmissionVerdict.WAIT
        )


def test_one_blocking_lease_prevents_all_preemption() -> None:
    leases = (make_lease(BELOW, Priority.SLOT_OPERATION, "slot"), make_lease(ABOVE, Priority.RECOVERY, "recovery"))
    admission = decide_admission(PORT, Contender(Priority.RECOVERY), Scope.LINK_RESET, leases, TOPOLOGY)
    assert admission.preempted == ()
    assert admission.waits_for is leases[1]


def test_relative_position_and_priority_order() -> None:
    assert [relative_position(PORT, other, TOPOLOGY) for other in (ABOVE, PORT, BELOW, ASIDE)] == [
        RelativePosition.ABOVE,
        RelativePosition.SAME,
        RelativePosition.BELOW,
        None,
    ]
    slot_operation, recovery = Contender(Priority.SLOT_OPERATION, Role.HOTPLUG), Contender(Priority.RECOVERY)
    assert compare_priority(slot_operation, slot_operation) is RelativePriority.EQUAL
    assert compare_priority(Contender(Priority.USER), recovery) is RelativePriority.HIGHER
    assert compare_priority(Contender(Priority.RECOVERY, Role.KERNEL), recovery) is RelativePriority.KERNEL_LEASE
    power_off = slot_operation._replace(requested_by="ann")
    assert compare_priority(Contender(Priority.HOLD), power_off) is RelativePriority.OTHER_IS_REQUESTED
    assert compare_priority(recovery, power_off) is RelativePriority.OTHER_IS_SLOT_OPERATION

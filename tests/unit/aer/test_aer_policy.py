"""Every input of the AER decision table, and the state that carries over from one scan to the next."""

import msgspec
import pytest

from holdfast.services.aer.policy import (
    UNCORRECTABLE_ERROR_TABLE,
    ErrorAction,
    SurpriseRemoval,
    decide_root_status_clear,
    decide_uncorrectable,
    handle_recovery_reply,
)
from holdfast.services.aer.scan import ErrorScan, RootErrorLatch
from holdfast.services.aer.state import AerState
from holdfast.shared.pcie import Address, ErrorRegisters
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.pcie.registers import RootErrorStatus, Uncorrectable
from holdfast.shared.protocol.events import IgnoreReason
from holdfast.shared.protocol.fabric import Lease, LeaseList, Priority, Role, Scope
from holdfast.shared.protocol.requests import Accepted, Cause
from tests.port_bench import NVME, NVME_1, ROOT, TOPOLOGY
from tests.unit.aer.aer_lab import FATAL, NONFATAL


def make_scan(latch: int, sender: Address, **nonfatal: bool) -> ErrorScan:
    """Return a scan with a message from `sender`, in which the given functions show a non-fatal error."""
    bits = {NVME: nonfatal.get("nvme"), NVME_1: nonfatal.get("nvme_1")}
    errors = {
        address: ErrorRegisters(
            function=address, uncorrectable_status=Uncorrectable.COMPLETER_ABORT if has_error else 0
        )
        for address, has_error in bits.items()
    }
    root_status = RootErrorLatch(RootErrorStatus(latch), sender.requester_id << 16)
    return ErrorScan(TOPOLOGY, TOPOLOGY.get(ROOT), root_status, frozenset({ROOT, NVME, NVME_1}), errors)


def test_errors_are_ignored_or_deferred_only_for_the_stated_reason() -> None:
    for inputs in UNCORRECTABLE_ERROR_TABLE.all_inputs():
        result = UNCORRECTABLE_ERROR_TABLE.evaluate(inputs).result
        assert (result is IgnoreReason.QUARANTINED) == inputs.is_quarantined
        if inputs.contained and not inputs.is_quarantined:
            assert result in {ErrorAction.AWAIT_LEASE, IgnoreReason.CONTAINED}, "P6: containment is DPC's"
        if result is ErrorAction.AWAIT_LEASE:
            assert not inputs.under_lease, "evidence stays until the lease of its recovery is open"
        if result is IgnoreReason.DEVICE_GONE:
            assert inputs.card is SurpriseRemoval.CONFIRMED, "never decided by Surprise Down alone"
        if result is IgnoreReason.CAUSED_BY_RESET:
            assert inputs.caused_by_reset


def test_lost_message_is_still_searched_for_after_one_of_other_severity() -> None:
    """NVME_1's message arrived while the first was cleared. The next scan handles an unrelated fatal message."""
    state = decide_root_status_clear(
        AerState(responding=frozenset({NVME, NVME_1})), make_scan(NONFATAL, NVME), (), resolved=True
    ).state
    fatal = make_scan(FATAL, NVME, nvme_1=True)
    state = decide_root_status_clear(decide_uncorrectable(state, fatal, 0.0, 0.1).state, fatal, (), resolved=True).state
    assert state.acknowledged == {Severity.FATAL, Severity.NONFATAL}
    (group,) = decide_uncorrectable(state, make_scan(0, NVME, nvme_1=True), 0.0, 0.1).groups_to_recover
    assert [source.function for source in group.sources] == [NVME_1]


def test_first_seen_status_is_not_stale_right_after_a_clear() -> None:
    state = decide_root_status_clear(
        AerState(responding=frozenset({NVME})), make_scan(NONFATAL, NVME), (), resolved=True
    ).state
    error_scan = make_scan(0, NVME, nvme_1=True)
    decision = decide_uncorrectable(state, error_scan, 0.0, 0.1)
    assert (len(decision.groups_to_recover), decision.status_clear_writes) == (1, ())
    assert decide_uncorrectable(AerState(responding=frozenset({NVME})), error_scan, 0.0, 0.1).status_clear_writes, (
        "else it is"
    )


@pytest.mark.parametrize(("joins", "is_left"), [("r-1", True), ("r-2", False)], ids=["under way", "waits"])
def test_errors_are_left_to_a_running_recovery_but_not_to_a_queued_one(joins: str, is_left: bool) -> None:
    error_scan = make_scan(NONFATAL, NVME, nvme=True)
    (group,) = decide_uncorrectable(AerState(responding=frozenset({NVME})), error_scan, 0.0, 0.1).groups_to_recover
    lease = Lease(
        id="r-1",
        token=1,
        port=ROOT,
        priority=Priority.RECOVERY,
        scope=Scope.LINK_RESET,
        role=Role.COORDINATOR,
        cause=Cause.AER_FATAL,
        holder="coordinator",
        heartbeat_timeout_s=5.0,
    )
    error_scan = msgspec.structs.replace(error_scan, lease_list=LeaseList(leases=(lease,)))
    assert (
        bool(handle_recovery_reply(AerState(), error_scan, group, Accepted(lease=joins, joined=True)).state.stale_bits)
        is is_left
    )

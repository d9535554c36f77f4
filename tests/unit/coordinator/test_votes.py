from itertools import permutations, product

import pytest

from holdfast.services.coordinator.decisions.votes import (
    has_driver_given_up,
    make_report,
    merge_votes,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import FunctionOutcome, FunctionResult, Priority, Scope, Verdict
from holdfast.shared.protocol.records import RecoveryRecord, RecoveryState, SessionDetails
from holdfast.shared.protocol.requests import Vote
from holdfast.shared.recovery import decide_result

F, SIBLING = Address.parse("03:00.0"), Address.parse("03:00.1")


def test_vote_order_does_not_matter() -> None:
    """The kernel's merge_result depends on the order: of CAN_RECOVER and RECOVERED the last wins (err.c)."""
    for votes in product(Vote, repeat=3):
        assert len({merge_votes(order) for order in permutations(votes)}) == 1, votes
    assert len({merge_votes(order) for order in permutations(Vote)}) == 1


def test_merging_is_associative_and_idempotent() -> None:
    for a, b, c in product(Vote, repeat=3):
        assert (
            merge_votes((merge_votes((a, b)), c)) is merge_votes((a, merge_votes((b, c)))) is merge_votes((a, b, c, a))
        )


@pytest.mark.parametrize("harmless", [Vote.NONE, Vote.NO_HANDLER, Vote.DISCONNECT])
def test_no_handler_and_disconnect_do_not_affect_siblings(harmless: Vote) -> None:
    for vote in (Vote.RECOVERED, Vote.CAN_RECOVER, Vote.NEED_RESET):
        assert merge_votes((harmless, vote)) is vote
    assert merge_votes((harmless,)) is Vote.NONE


def test_most_demanding_vote_wins() -> None:
    assert merge_votes((Vote.RECOVERED, Vote.CAN_RECOVER)) is Vote.CAN_RECOVER
    assert merge_votes((Vote.CAN_RECOVER, Vote.NEED_RESET, Vote.RECOVERED)) is Vote.NEED_RESET
    assert merge_votes(()) is Vote.NONE


def record(votes: dict[str, dict[Address, Vote]], *unanswered: Address) -> RecoveryRecord:
    return RecoveryRecord(
        lease="r",
        port=Address.parse("00:01.0"),
        cause="dpc",
        priority=Priority.RECOVERY,
        scope=Scope.LINK_RESET,
        state=RecoveryState.OPEN,
        step="resume",
        votes_by_step=votes,
        details=SessionDetails(timed_out_drivers=unanswered),
    )


def verdict(
    result: FunctionResult, votes: dict[str, dict[Address, Vote]], *unanswered: Address, of: Address = F
) -> Verdict:
    report = make_report(record(votes, *unanswered))
    return decide_result((FunctionOutcome(function=of, result=result),), report, (), None).verdicts[str(of)]


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (FunctionResult.REMOVED, Verdict.REMOVED),
        (FunctionResult.REPLACED, Verdict.REPLACED),
        (FunctionResult.FAILED, Verdict.FAILED),
        (FunctionResult.RECOVERED, Verdict.KEPT),
    ],
)
def test_hardware_outcome_takes_precedence(result: FunctionResult, expected: Verdict) -> None:
    assert verdict(result, {"slot_reset": {F: Vote.RECOVERED}}) is expected


def test_last_vote_of_a_driver_counts() -> None:
    votes = {"error_detected": {F: Vote.DISCONNECT}, "slot_reset": {F: Vote.RECOVERED}}
    assert not has_driver_given_up(F, record(votes))
    assert has_driver_given_up(
        F, record({"error_detected": {F: Vote.CAN_RECOVER}, "mmio_enabled": {F: Vote.DISCONNECT}})
    )
    assert has_driver_given_up(F, record({"error_detected": {F: Vote.NEED_RESET}, "slot_reset": {F: Vote.NEED_RESET}}))
    assert not has_driver_given_up(F, record({"error_detected": {F: Vote.NEED_RESET}}))


def test_hung_driver_fails_alone() -> None:
    votes = {"error_detected": {F: Vote.DISCONNECT, SIBLING: Vote.NEED_RESET}}
    assert verdict(FunctionResult.RECOVERED, votes, F) is Verdict.FAILED
    assert verdict(FunctionResult.RECOVERED, votes, F, of=SIBLING) is Verdict.KEPT


def test_p3_a_function_without_callbacks_is_rebound() -> None:
    votes = {"error_detected": {F: Vote.NO_HANDLER}, "unbind": {F: Vote.NONE}}
    assert verdict(FunctionResult.RECOVERED, {**votes, "bind": {F: Vote.NONE}}) is Verdict.REBOUND
    assert verdict(FunctionResult.RECOVERED, {**votes, "bind": {F: Vote.DISCONNECT}}) is Verdict.FAILED
    assert verdict(FunctionResult.RECOVERED, votes) is Verdict.FAILED
    assert verdict(FunctionResult.RECOVERED, {**votes, "bind": {F: Vote.NONE}}, F) is Verdict.FAILED, "it hung later"
    assert verdict(FunctionResult.RECOVERED, {"error_detected": {F: Vote.NO_HANDLER}}) is Verdict.KEPT


def test_driver_unbound_instead_of_reset_prepare_is_rebound() -> None:
    """On a real host, user space cannot call a driver's callbacks."""
    votes = {"reset_prepare": {F: Vote.UNBOUND, SIBLING: Vote.NONE}}
    done = {"reset_done": {F: Vote.NONE, SIBLING: Vote.NONE}}
    assert verdict(FunctionResult.RECOVERED, votes | done) is Verdict.REBOUND
    assert verdict(FunctionResult.RECOVERED, votes | done, of=SIBLING) is Verdict.KEPT
    assert verdict(FunctionResult.RECOVERED, votes) is Verdict.FAILED
    assert verdict(FunctionResult.RECOVERED, votes | {"reset_done": {F: Vote.DISCONNECT}}) is Verdict.FAILED


def test_failed_kernel_reset_fails_the_function() -> None:
    assert verdict(FunctionResult.RECOVERED, {"reset": {F: Vote.RECOVERED}}) is Verdict.KEPT
    assert verdict(FunctionResult.RECOVERED, {"reset": {F: Vote.DISCONNECT}}) is Verdict.FAILED


def test_perm_failure_fails_the_function_even_if_it_responds() -> None:
    votes = {"error_detected": {F: Vote.CAN_RECOVER}, "perm_failure": {F: Vote.NONE}}
    assert verdict(FunctionResult.RECOVERED, votes) is Verdict.FAILED

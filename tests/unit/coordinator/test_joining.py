import pytest

from holdfast.services.coordinator.decisions.joining import (
    JOIN_TABLE,
    JoinAction,
    QueuedRecovery,
    RunningRecovery,
    decide_join,
    merge_into_queued_recovery,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import Cause, Recover

PORT, CARD, OTHER = (Address.parse(text) for text in ("00:01.0", "01:00.0", "01:00.1"))
PENDING = QueuedRecovery("r-2", Cause.AER_NONFATAL, (CARD,))


def running(*, reset: bool = True, joinable: bool = True, same_port: bool = True) -> RunningRecovery:
    return RunningRecovery(includes_reset=reset, joinable=joinable, same_port=same_port)


@pytest.mark.parametrize(
    ("now", "pending", "cause", "move"),
    [
        (None, None, Cause.DPC, JoinAction.START),
        (None, PENDING, Cause.DPC, JoinAction.WAIT),
        (running(), None, Cause.DPC, JoinAction.JOIN),
        (running(), None, Cause.AER_NONFATAL, JoinAction.JOIN),
        (running(reset=False), None, Cause.AER_NONFATAL, JoinAction.JOIN),
        (running(reset=False), None, Cause.AER_FATAL, JoinAction.ESCALATE),
        (running(reset=False), None, Cause.DPC, JoinAction.ESCALATE),
        (running(joinable=False), None, Cause.DPC, JoinAction.WAIT),
        (running(reset=False, same_port=False), None, Cause.DPC, JoinAction.WAIT),
        (running(reset=True, same_port=False), None, Cause.DPC, JoinAction.JOIN),
    ],
)
def test_join_decision(
    now: RunningRecovery | None, pending: QueuedRecovery | None, cause: Cause, move: JoinAction
) -> None:
    assert decide_join(now, pending, cause) is move


def test_p6_join_table_never_starts_a_second_recovery() -> None:
    for conditions in JOIN_TABLE.all_inputs():
        assert (JOIN_TABLE.evaluate(conditions).result is JoinAction.START) == (
            not conditions.running and not conditions.queued
        )


def test_queued_causes_merge_under_first_id_and_most_severe_cause() -> None:
    first = merge_into_queued_recovery(
        None, Recover(port=PORT, cause=Cause.AER_NONFATAL, functions=(CARD,), evidence={"a": 1}), "r-2"
    )
    both = merge_into_queued_recovery(
        first, Recover(port=PORT, cause=Cause.DPC, functions=(CARD, OTHER), evidence={"b": 2}), "r-3"
    )
    assert both == QueuedRecovery("r-2", Cause.DPC, (CARD, OTHER), {"a": 1, "b": 2}, (Cause.AER_NONFATAL,))
    assert merge_into_queued_recovery(both, Recover(port=PORT, cause=Cause.AER_NONFATAL), "r-4").cause is Cause.DPC

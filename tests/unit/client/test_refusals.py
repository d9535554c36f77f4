import pytest

from holdfast.services.console.help import EXIT_CODE_DESCRIPTIONS
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import _sync_hold, exit_code_of_verdicts, hold, refusal_to_failure
from holdfast.shared.protocol import LeaseRef, Reason, Refused
from holdfast.shared.protocol.fabric import Verdict

LEASE = LeaseRef(id="r-7", port="0000:00:01.0", priority="recovery", cause="dpc", holder="coordinator-1")


@pytest.mark.parametrize("reason", Reason)
def test_every_refusal_has_a_nonzero_exit_code(reason: Reason) -> None:
    assert refusal_to_failure(Refused(reason=reason, message="no"), "reset").code is not ExitCode.OK


def test_refusal_names_the_conflicting_lease_once() -> None:
    failure = refusal_to_failure(
        Refused(reason=Reason.LEASE_CONFLICT, message="the port is held", lease=LEASE), "reset 0000:01:00.0"
    )
    assert failure.code is ExitCode.HELD
    assert str(failure) == (
        "reset 0000:01:00.0: the port is held; lease r-7 on 0000:00:01.0 (recovery, dpc, held by coordinator-1)"
    )
    already_named = refusal_to_failure(
        Refused(reason=Reason.LEASE_CONFLICT, message="held by r-7", lease=LEASE), "reset"
    )
    assert str(already_named) == "reset: held by r-7"


def test_nested_hold_is_refused_with_advice() -> None:
    """A child process finds only one lease in its environment."""
    with _sync_hold._single_hold_lock, pytest.raises(Failure, match="pass all devices to one"), hold("5e:00.0"):
        pass


@pytest.mark.parametrize(
    ("verdicts", "code"),
    [
        ((), ExitCode.OK),
        ((Verdict.KEPT, Verdict.REBOUND), ExitCode.OK),
        ((Verdict.KEPT, Verdict.REMOVED), ExitCode.ABSENT),
        ((Verdict.REPLACED, Verdict.REMOVED), ExitCode.REPLACED),
        ((Verdict.FAILED, Verdict.REPLACED, Verdict.KEPT), ExitCode.FAILED),
    ],
)
def test_the_worst_verdict_decides(verdicts: tuple[Verdict, ...], code: ExitCode) -> None:
    assert exit_code_of_verdicts(verdicts) is code


def test_the_help_names_every_exit_code() -> None:
    assert set(EXIT_CODE_DESCRIPTIONS) == set(ExitCode)

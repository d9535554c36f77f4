"""Map refusals and verdicts to exit codes and messages."""

from collections.abc import Iterable, Mapping
from typing import Final

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import Verdict

_REASONS_BY_EXIT_CODE: Final = {
    ExitCode.USAGE: (Reason.MALFORMED, Reason.UNSUPPORTED_VERSION),
    ExitCode.ABSENT: (Reason.UNKNOWN_PORT, Reason.ABSENT),
    ExitCode.HELD: (Reason.UNKNOWN_LEASE, Reason.LEASE_CONFLICT, Reason.FENCED, Reason.STALE_COMMAND),
    ExitCode.POLICY: (
        Reason.ROLE_NOT_ALLOWED, Reason.NOT_MASKED, Reason.OUTSIDE_SUBTREE, Reason.PRECONDITION_FAILED,
        Reason.QUARANTINED, Reason.POLICY,
        Reason.UNSUPPORTED, Reason.IN_USE,
    ),
    ExitCode.FAILED: (Reason.IN_RESET, Reason.STALE_DEVICE),
    ExitCode.UNREACHABLE: (Reason.NOT_OWNER, Reason.STOPPING, Reason.USE_CHECK_PENDING),
}  # fmt: skip
_EXIT_CODE_BY_REASON: Final = {reason: code for code, reasons in _REASONS_BY_EXIT_CODE.items() for reason in reasons}
_EXIT_CODE_BY_VERDICT: Final[dict[Verdict, ExitCode]] = {
    Verdict.KEPT: ExitCode.OK,
    Verdict.REBOUND: ExitCode.OK,
    Verdict.REMOVED: ExitCode.ABSENT,
    Verdict.REPLACED: ExitCode.REPLACED,
    Verdict.FAILED: ExitCode.FAILED,
    Verdict.QUARANTINED: ExitCode.FAILED,
}


class RequestRefused(Failure):
    """A service has refused a request."""

    def __init__(self, refused: Refused, message: str) -> None:
        super().__init__(_EXIT_CODE_BY_REASON[refused.reason], message)
        self.refused = refused


def refusal_to_failure(refused: Refused, action: str) -> Failure:
    """Convert a refusal of `action` to a Failure that names the conflicting lease."""
    message = f"{action}: {refused.message}"
    if refused.lease is not None and refused.lease.id not in refused.message:
        message += f"; lease {refused.lease.description}"
    return RequestRefused(refused, message)


def describe_lost_functions(verdicts: Mapping[str, str]) -> str:
    """List the functions that did not come back, with their verdicts."""
    lost = (
        f"{function} {verdict}" for function, verdict in verdicts.items() if _EXIT_CODE_BY_VERDICT[Verdict(verdict)]
    )
    return ", ".join(lost) or "the port did not recover"


def exit_code_of_verdicts(verdicts: Iterable[Verdict]) -> ExitCode:
    """Return the exit code of the worst verdict: failed, replaced, removed, then kept."""
    return max((_EXIT_CODE_BY_VERDICT[verdict] for verdict in verdicts), default=ExitCode.OK)

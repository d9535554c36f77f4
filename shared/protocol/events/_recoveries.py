"""The data of the coordinator's recovery events."""

from typing import Any, Self

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import ErrorReport
from holdfast.shared.protocol.fabric import LeaseResult, Scope, Verdict
from holdfast.shared.protocol.requests import Cause, Conclusion, ResetMethod, ResetStep, Vote

from ._event import EventData


class RecoveryStarted(EventData, frozen=True):
    """A recovery, reset or hold has started. `method` applies to a reset, and `holder` and `command` to a hold.

    The resets of one `reset --escalate` have the same `escalation`, and each has its own `step`.
    """

    functions: tuple[Address, ...]
    scope: Scope | None = msgspec.field(default=None, name="reach")
    evidence: dict[str, Any] = msgspec.field(default_factory=dict)
    method: ResetMethod | None = None
    holder: str | None = None
    enclosing_lease: str | None = msgspec.field(default=None, name="inside")
    command: str | None = None
    escalation: str | None = None
    step: ResetStep | None = None


class RecoveryJoined(EventData, frozen=True):
    """A second error joined a running recovery. `handled` has its trace id, if that is another."""

    second_cause: Cause = msgspec.field(name="second")
    functions: tuple[Address, ...]
    evidence: dict[str, Any]
    handled: tuple[str, ...] = ()


class RecoveryWaiting(EventData, frozen=True):
    """The recovery is waiting for another lease."""

    blocking_lease: str | None = msgspec.field(name="behind")
    why: str | None = None


class RecoveryEscalated(EventData, frozen=True):
    """The cause or driver vote that escalated the recovery to a reset."""

    because: str


class RecoveryStep(EventData, frozen=True):
    """A step was recorded and now begins."""

    step: str


class RecoveryVote(EventData, frozen=True):
    """The result of a driver callback. `driver` is None if none is bound; `answered` is false after a timeout.

    `is_stale`: no driver was called, because the kernel has removed the device or enumerated it again.
    `why`: how an external driver has failed.
    """

    function: Address
    step: str
    vote: Vote
    driver: str | None
    duration_s: float = msgspec.field(name="took_s")
    answered: bool
    is_stale: bool = False
    why: str = ""


class RecoveryProgress(EventData, frozen=True):
    """Progress of a step: the functions that it waits for, the work that it skipped, or the state that it found."""

    step: str
    waiting: tuple[Address, ...] = ()
    waited_s: float | None = None
    skipped: str | None = None
    method: ResetMethod | None = None
    state: str | None = None
    retrain: bool | None = None
    taken_over: bool | None = None
    continues: str | None = None  # with `taken_over`: the lease that the fabric had to end alone
    why: str | None = None
    heartbeat_age_s: float | None = msgspec.field(default=None, name="silent_s")
    exit_code: int | None = None  # of a hold's command, or of a failed --before or --after
    is_state_unknown: bool = False  # step verify could not determine whether the function works
    has_new_layout: bool = False  # `why` says what has changed
    conclusion: Conclusion | None = None  # of an escalation, after the end of its last lease


class ClearedErrors(msgspec.Struct, frozen=True, kw_only=True):
    """Bits of a function's error status that are cleared."""

    uncorrectable: int
    correctable: int


class RecoveryErrors(EventData, frozen=True):
    """Error status of a function after its link returned, and which bits are cleared.

    `was_unreadable`: it could not be read before this lease, as behind DPC or in a hold, so no other event has them.
    """

    uncorrectable: int
    correctable: int
    names: tuple[str, ...]
    reports: tuple[ErrorReport, ...]
    cleared: ClearedErrors
    was_unreadable: bool = False


class RecoveryBroken(EventData, frozen=True):
    """The user who broke the lease, and the step that was running."""

    by: str
    step: str


class RecoveryClosed(EventData, frozen=True):
    """The verdict for each function. `preempted_by`: the lease that continues the recovery.

    `why`: the reason that it did not start, or that a function has failed. `degraded`: the functions that recovered
    with a slower or narrower link. Each operation has exactly one such event.

    `handled`: the trace ids of the other faults that it has cleared. `next_fault`: that of an error which has contained
    the port again, so that the recovery from that one has the final result.
    """

    verdicts: dict[str, Verdict]
    degraded: tuple[str, ...] = ()
    duration_s: float | None = msgspec.field(default=None, name="took_s")
    preempted_by: str | None = msgspec.field(default=None, name="absorbed_by")
    why: str | None = None
    handled: tuple[str, ...] = ()
    next_fault: str | None = None

    @classmethod
    def from_result(cls, result: LeaseResult) -> Self:
        """Return the event that publishes a result."""
        return cls(
            verdicts=result.verdicts,
            degraded=result.degraded,
            duration_s=result.duration_s,
            why=result.why,
            handled=result.handled,
            next_fault=result.next_fault,
        )

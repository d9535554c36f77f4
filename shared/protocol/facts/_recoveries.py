"""What the coordinator's facts about its recoveries carry."""

from typing import Any

import msgspec

from shared.pcie import Address
from shared.pcie.errors import ErrorReport
from shared.protocol.fabric import Reach
from shared.protocol.records import Verdict
from shared.protocol.requests import Cause, ResetMethod, Vote

from ._fact import FactData


class RecoveryStarted(FactData, frozen=True):
    """The functions and scope of a recovery; the method of a reset; the holder of a hold. `inside`: an enclosing lease."""

    functions: tuple[Address, ...]
    reach: Reach | None = None
    evidence: dict[str, Any] = msgspec.field(default_factory=dict)
    method: ResetMethod | None = None
    holder: str | None = None
    inside: str | None = None


class RecoveryJoined(FactData, frozen=True):
    """A second error joined a running recovery."""

    second: Cause
    functions: tuple[Address, ...]
    evidence: dict[str, Any]


class RecoveryWaiting(FactData, frozen=True):
    """The recovery is waiting for another lease."""

    behind: str | None
    why: str | None = None


class RecoveryEscalated(FactData, frozen=True):
    """The cause or driver vote that escalated the recovery to a reset."""

    because: str


class RecoveryStep(FactData, frozen=True):
    """A step was recorded and now begins."""

    step: str


class RecoveryVote(FactData, frozen=True):
    """The result of a driver callback. `driver` is None if none is bound; `answered` is false after a timeout."""

    function: Address
    step: str
    vote: Vote
    driver: str | None
    took_s: float
    answered: bool


class RecoveryProgress(FactData, frozen=True):
    """Progress of a step: the functions that it waits for, what it skipped, and what it found."""

    step: str
    waiting: tuple[Address, ...] = ()
    waited_s: float | None = None
    skipped: str | None = None
    method: ResetMethod | None = None
    state: str | None = None
    retrain: bool | None = None
    taken_over: bool | None = None
    why: str | None = None
    silent_s: float | None = None


class ClearedErrors(msgspec.Struct, frozen=True, kw_only=True):
    """Bits of a function's error status that are cleared."""

    uncorrectable: int
    correctable: int


class RecoveryErrors(FactData, frozen=True):
    """Error status of a function after its link returned, and which bits are cleared."""

    uncorrectable: int
    correctable: int
    names: tuple[str, ...]
    reports: tuple[ErrorReport, ...]
    cleared: ClearedErrors


class RecoveryBroken(FactData, frozen=True):
    """The user who broke the lease, and the step that was running."""

    by: str
    step: str


class RecoveryClosed(FactData, frozen=True):
    """The verdict for each function. `absorbed_by`: the lease that continues the recovery. `why`: why it did not start.

    `degraded`: the functions that recovered with a slower or narrower link.
    """

    verdicts: dict[str, Verdict]
    degraded: tuple[str, ...] = ()
    took_s: float | None = None
    absorbed_by: str | None = None
    why: str | None = None

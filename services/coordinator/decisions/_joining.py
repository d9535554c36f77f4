"""A request for recovery meets what is under way on its port: start, join, escalate, or wait. Pure.

A second cause on the same domain joins until verification has begun, and may escalate the plan; later it queues. Two
that queue are one: what runs afterwards looks at the registers anyway.
"""

from enum import StrEnum
from typing import Any, Final

import msgspec

from shared.decision import Row, Table
from shared.pcie import Address
from shared.protocol.requests import Cause, Recover

from ._plan import PLANS

_SEVERITY: Final = (Cause.AER_NONFATAL, Cause.AER_FATAL, Cause.DPC, Cause.EDR)


class RunningRecovery(msgspec.Struct, frozen=True):
    """The recovery that covers the port: its own, or one on a port above."""

    reset: bool  # it resets, or will
    joinable: bool  # verification has not begun
    same_port: bool = True  # on this very port, so it can be escalated for this port's sake


class PendingCause(msgspec.Struct, frozen=True):
    """A cause that waits for its turn, under the id that its asker was told. `less`: less grave ones, asked for as well."""

    lease: str
    cause: Cause
    functions: tuple[Address, ...] = ()
    evidence: dict[str, Any] = msgspec.field(default_factory=dict)
    less: tuple[Cause, ...] = ()


class Joining(StrEnum):
    """What becomes of a request."""

    START = "start"
    JOIN = "join"
    ESCALATE = "escalate"  # join, and the plan becomes a reset
    WAIT = "wait"


class Encounter(msgspec.Struct, frozen=True):
    """What a request finds on its port."""

    running: bool  # a recovery covers the port
    queued: bool  # a cause already waits for its turn
    joinable: bool  # verification has not begun
    resets: bool  # the recovery resets or will, or the request needs no reset
    same_port: bool


TABLE: Final = Table(
    Encounter,
    #         running queued joinable resets same_port
    Row("J1", "0      0      -        -      -", Joining.START, "no recovery is in progress"),
    Row("J2", "0      1      -        -      -", Joining.WAIT, "merged with a cause that is already queued"),
    Row("J3", "1      -      0        -      -", Joining.WAIT, "verification has begun: a later error is a new fault"),
    Row("J4", "1      -      1        1      -", Joining.JOIN, "one recovery handles both causes (P6)"),
    Row("J5", "1      -      1        0      1", Joining.ESCALATE, "the recovery is escalated to a reset"),
    Row("J6", "1      -      1        0      0", Joining.WAIT, "a recovery on a parent port is not escalated for this port"),
)  # fmt: skip


def meet(running: RunningRecovery | None, queued: PendingCause | None, cause: Cause) -> Joining:
    """Return what becomes of a request of `cause` that meets this recovery, and this cause in the queue."""
    found = Encounter(
        running=running is not None,
        queued=queued is not None,
        joinable=running is not None and running.joinable,
        resets=not PLANS[cause].reset or (running is not None and running.reset),
        same_port=running is not None and running.same_port,
    )
    return TABLE.judge(found).verdict


def combine(pending: PendingCause | None, request: Recover, lease: str) -> PendingCause:
    """Add a request to what waits: the graver cause counts; `lease` is the id for a first one."""
    if pending is None:
        return PendingCause(lease, request.cause, request.functions, request.evidence)
    cause, *less = sorted({pending.cause, *pending.less, request.cause}, key=_SEVERITY.index, reverse=True)
    return PendingCause(
        pending.lease,
        cause,
        tuple(dict.fromkeys((*pending.functions, *request.functions))),
        {**pending.evidence, **request.evidence},
        tuple(less),
    )

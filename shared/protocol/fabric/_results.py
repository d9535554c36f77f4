"""The result of a recovery, a reset or a hold, and the holder's part of its inputs (P13)."""

from enum import StrEnum

import msgspec

from holdfast.shared.pcie import Address


class Verdict(StrEnum):
    """The final state of a device, including its driver, from best to worst."""

    KEPT = "kept"
    REBOUND = "rebound"
    REPLACED = "replaced"
    REMOVED = "removed"
    FAILED = "failed"
    QUARANTINED = "quarantined"


class DriverVerdict(msgspec.Struct, frozen=True, omit_defaults=True):
    """The verdict that a function gets if its hardware has recovered. `why` is a sentence about a failure."""

    verdict: Verdict
    why: str = ""


class HolderReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The holder's part of a lease's result. A function that `drivers` does not list has kept its driver."""

    drivers: dict[Address, DriverVerdict] = {}
    was_reset: bool = False  # the reset that a user has requested was made
    why_not_reset: str = ""
    # The functions whose state no service has reported, each with whether it must have a driver. The fabric reads them.
    unchecked: dict[Address, bool] = {}


class LeaseResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The one result of an operation. `RecoveryClosed` publishes it, and explains its fields.

    `is_abandoned`: the lease has ended without its holder, so the fabric has published the result.
    """

    verdicts: dict[str, Verdict]
    degraded: tuple[str, ...] = ()
    duration_s: float | None = None
    why: str | None = None
    is_abandoned: bool = False
    handled: tuple[str, ...] = ()
    next_fault: str | None = None

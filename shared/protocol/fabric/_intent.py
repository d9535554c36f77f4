"""The inputs of the fabric's gate: what the holder of a lease is going to do, and what its user overrides."""

import shlex
from collections.abc import Collection, Sequence

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol._base import Reason, Refused, make_refusal


class Intent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The properties of an operation that its priority and its scope do not show."""

    unbinds_drivers: bool = False  # the holder also honours `Lease.awaited_unbinds`
    keeps_drivers: bool = False  # a hold whose user has chosen that
    kernel_reset: Address | None = None  # the kernel resets this function, and no other
    reset_target: Address | None = None  # the function that the user wants to have reset
    cuts_power: bool = False
    escalation: str | None = None  # the id of the escalation of which this is a step
    enclosing_hold: str | None = None  # the id of the hold whose tool has requested this reset
    requested_by: str | None = None  # the user who has requested this slot operation
    # An earlier lease of the operation has passed the gate. It may have ended a use that an override names.
    is_continuation: bool = False


def make_unmatched_refusal(ports: Collection[Address], overrides: Sequence[str]) -> Refused:
    """Return the refusal of overrides that name nothing at these ports."""
    options = " ".join(f"--override {shlex.quote(name)}" for name in overrides)
    where = ", ".join(map(str, ports))
    return make_refusal(
        Reason.MALFORMED, f"{options} matches no use or risk below {where}; check the device, or leave that option out"
    )

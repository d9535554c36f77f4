"""The commands on a lease, sent on subjects of the sender's role; and `acknowledge`, which needs no lease.

**Who may act for a lease.** Its holder, a coordinator or hotplug, by the token. The client of a hold, the process that
runs a program under it, gets no token: it could reset or close with one. It makes a secret `key` itself, and asks for
the hold with the key's digest, which the lease keeps. The key then proves that a beat is the client's: no other operator
can keep the lease alive, nor end it in the client's name, and whoever reads ledger or leases learns no key.
"""

import msgspec

from shared.pcie import Address, IdentityField, timing
from shared.protocol._base import LeaseRef, Message, Refused

from ._leases import DriverDebts, FunctionOutcome, Lease, Rank, Reach
from ._operations import Condition, Operation


class Open(Message, frozen=True):
    """Take a lease. With the id of the sender's open lease: widen its reach (escalate), or ask again after a timeout."""

    id: str
    port: Address
    rank: Rank
    cause: str
    holder: str
    reach: Reach = Reach.RESET
    allowed_s: float = timing.LEASE_ALLOWED_S
    accept: tuple[IdentityField, ...] = ()
    quiet_errors: bool = False
    unexplained: bool = False  # no lease put the port's mask, reset or Link Disable there: what is found is not kept
    client: str = ""  # of a hold: the digest of the key by which its client proves itself
    # Refuse where registers show nothing to recover from `cause`; the answer to a repetition stays.
    if_needed: bool = False
    despite: tuple[str, ...] = ()  # names of uses (Use.name) that do not refuse it: the asker knows what it breaks
    lifts: bool = False  # ends the quarantine of exactly this port, and inherits what it owes
    # The lease of a failed kernel recovery. It ends as this one opens, so hotplug cannot act in between.
    takes_over: str | msgspec.UnsetType = msgspec.UNSET


class Opened(Message, frozen=True, tag="opened"):
    """The lease, masked as far as it reaches, and the ids of the leases that it absorbed."""

    lease: Lease
    absorbed: tuple[str, ...] = ()


class Execute(Message, frozen=True):
    """Do these operations in order, as one step. `n` counts up from 1 for each token.

    `switched_off`: whether the lease's slot is off on purpose from now on. The fabric keeps it: the bus may forget.
    """

    token: int
    n: int
    operations: tuple[Operation, ...]
    provided: tuple[Condition, ...] = ()
    switched_off: bool | None = None


class Executed(Message, frozen=True, tag="executed"):
    """One value per operation: what was read, what was written, None where nothing answered."""

    values: tuple[int | None, ...]


class Beat(Message, frozen=True):
    """The holder lives."""

    token: int


class Alive(Message, frozen=True, tag="alive"):
    """The beat was accepted."""


class ClientBeat(Message, frozen=True):
    """The client of hold `lease` lives, and so may its program. Role operator alone; good for nothing else."""

    lease: str
    key: str


class HotplugHeartbeat(Message, frozen=True):
    """The hotplug service is running. In mode protect the fabric returns the slots to pciehp when these stop."""


class Revoke(Message, frozen=True):
    """Refuse the client of a hold from now on: it ends its program. Asked by the holder before the lease can end."""

    token: int


class Owe(Message, frozen=True):
    """Keep what drivers await from now on, in place of what they did: before they hear it. Close pays what is left."""

    token: int
    drivers: DriverDebts


class Adopt(Message, frozen=True):
    """Take over the lease of a holder that fell silent or died: its token dies first, durably."""

    id: str
    holder: str


class Adopted(Message, frozen=True, tag="adopted"):
    """The lease under its new token, with its debts."""

    lease: Lease


class Close(Message, frozen=True):
    """Verify, drain, unmask and retire. `quarantine`: ports of the domain that stay held down, and `why`.

    Their containment (or Link Disable) is written before, under the lease; close is refused for a port without it.
    `rebound`: functions whose driver was bound again, which the fabric of releases before does not ask for.
    """

    token: int
    quarantine: tuple[Address, ...] = ()
    why: str = ""
    rebound: tuple[Address, ...] | msgspec.UnsetType = msgspec.UNSET


class Closed(Message, frozen=True, tag="closed"):
    """The lease is retired; one outcome per function of its domain."""

    lease: LeaseRef
    outcomes: tuple[FunctionOutcome, ...]


class Acknowledge(Message, frozen=True):
    """Clear error status bits that the sender has read and published (RW1C, exactly these bits). Role aer alone.

    Correctable status, device status and root error status at any time; uncorrectable status only while a lease of
    the function's domain is open (no evidence is cleared before its lease), or, if `stale`, while no latched message
    and no containment could be about it. Everything else is refused.
    """

    operations: tuple[Operation, ...]
    stale: bool = False


OpenReply = Opened | Refused
ExecuteReply = Executed | Refused
BeatReply = Alive | Refused
AdoptReply = Adopted | Refused
CloseReply = Closed | Refused
AcknowledgeReply = Executed | Refused

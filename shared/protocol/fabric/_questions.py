"""Questions, open to every role. They change nothing and need no lease."""

import msgspec

from shared.pcie import Address, Topology
from shared.protocol._base import Message, Refused

from ._host import Delay, HostSupport, KernelActivity, Mode
from ._leases import DriverDebts, Lease, Quarantine, RetiredLease
from ._operations import Operation


class Read(Message, frozen=True):
    """Read registers, or ask what the host's kernel drives: only QUESTIONS."""

    operations: tuple[Operation, ...]


class Values(Message, frozen=True, tag="values"):
    """One value per operation, None where nothing answered."""

    values: tuple[int | None, ...]


class Leases(Message, frozen=True):
    """Ask for the open leases, all or those that cover `port` (its own, and those on its ancestors)."""

    port: Address | None = None


class LeaseList(Message, frozen=True, tag="leases"):
    """Open leases (tokens redacted: 0), and those that ended last, newest first."""

    leases: tuple[Lease, ...]
    retired: tuple[RetiredLease, ...] = ()
    quarantines: tuple[Quarantine, ...] = ()
    switched_off: tuple[Address, ...] = ()  # ports whose slot is off on purpose
    edr: tuple[Address, ...] = ()  # firmware first: ports whose EDR event has not been answered yet
    ended_s: dict[str, float] = msgspec.field(default_factory=dict)  # retired lease -> seconds since, if known
    owed: DriverDebts | msgspec.UnsetType = msgspec.UNSET  # to drivers, where the fabric has ended a lease itself
    delays: tuple[Delay, ...] | msgspec.UnsetType = msgspec.UNSET  # of the host's kernel, where there are any
    kernel_activity: KernelActivity | msgspec.UnsetType = msgspec.UNSET  # in the reply to `Look`, in mode protect
    passthrough: tuple[Address, ...] | msgspec.UnsetType = msgspec.UNSET  # likewise: functions with a VFIO driver

    @property
    def unpaid(self) -> DriverDebts:
        """What drivers await, and no lease pays."""
        return self.owed or DriverDebts()


class Look(Message, frozen=True):
    """Ask what registers hold and what concerns `port`, at one instant, so that the answers agree. Only READ operations."""

    port: Address
    operations: tuple[Operation, ...]


class Observed(Message, frozen=True, tag="observed"):
    """One value per operation, None where nothing answered; and what concerns the port, an ancestor or what is below.

    Leases and quarantines come without what they have saved.
    """

    values: tuple[int | None, ...]
    concerning: LeaseList


class Dump(Message, frozen=True):
    """Read one function's whole config space."""

    function: Address


class Dumped(Message, frozen=True, tag="dumped"):
    """4096 bytes, all ones where nothing answered."""

    function: Address
    config: bytes


class AskTopology(Message, frozen=True):
    """Ask for the host's functions. `names`: and for what else people call them, which releases before do not know."""

    names: bool | msgspec.UnsetType = msgspec.UNSET
    support: bool | msgspec.UnsetType = msgspec.UNSET  # also report what each mode can do on this host


class Enumerated(Message, frozen=True, tag="topology"):
    """The host's functions as last enumerated, who drives its ports, and the release of its kernel ("" on a bench)."""

    topology: Topology
    mode: Mode = Mode.OWN
    kernel: str = ""
    locked_down: bool = False  # its kernel lets nobody write config space
    # Network interfaces, disks, and the UUIDs of GPUs, each with its functions: several where a disk has several ways.
    names: dict[str, tuple[Address, ...]] | msgspec.UnsetType = msgspec.UNSET
    support: HostSupport | msgspec.UnsetType = msgspec.UNSET


ReadReply = Values | Refused
LeasesReply = LeaseList | Refused
LookReply = Observed | Refused
DumpReply = Dumped | Refused
AskTopologyReply = Enumerated | Refused

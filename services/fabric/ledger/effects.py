"""The effects that the fabric's commands await, in the order in which they must happen (like raft's Ready).

A command decides and awaits effects, and the executor performs them. No reply is sent before its entries are on disk.
Tests drive the same commands, and simulate a crash between any two effects.
"""

from collections.abc import Mapping
from datetime import datetime

import msgspec

from holdfast.services.fabric.hardware.interface import FaultInjected, Resources
from holdfast.shared.decisions.effects import Effect
from holdfast.shared.health.device_state import DeviceFacts
from holdfast.shared.health_rules.cards import Card, UnreadableCards
from holdfast.shared.pcie import Address, Incarnation
from holdfast.shared.protocol import to_builtins
from holdfast.shared.protocol.events import EventData
from holdfast.shared.protocol.fabric import KernelActivity, Lease, Use
from holdfast.shared.recovery.injection import AerError

from .discovery import EnumerationResult
from .entries import LedgerEntry
from .state import EventRecorded, FabricState


class PersistEntry(msgspec.Struct, Effect[FabricState], frozen=True):
    """Append an entry to the ledger, apply it, and sync. The result is the new state.

    `sync` is False for an entry that must survive a process crash but may be lost in a power failure, because its
    consequences can be read from the registers or repeated.
    """

    entry: LedgerEntry
    sync: bool = True
    events: tuple[EventRecorded, ...] = ()  # written atomically with the entry


class RecordEvent(msgspec.Struct, Effect[FabricState], frozen=True):
    """Append an event to the ledger, and publish it after the next sync. The result is the new state."""

    event: EventRecorded


class GetMonotonicTime(msgspec.Struct, Effect[float], frozen=True):
    """Read the monotonic clock, in seconds. It keeps running across a restart of the fabric."""


class GetWallTime(msgspec.Struct, Effect[datetime], frozen=True):
    """Read the date and time, for a record that outlasts a reboot."""


class ListInjectedFaults(msgspec.Struct, Effect[tuple[FaultInjected, ...]], frozen=True):
    """List the faults that the simulator has latched at and below a port, and that have not ended."""

    port: Address


class EndFaults(msgspec.Struct, Effect[str], frozen=True):
    """Drop the trace ids of faults that `lease`, or else aer, has cleared. The result is the port's next id."""

    port: Address
    faults: tuple[FaultInjected, ...]
    lease: Lease | None


class AllocateFencingToken(msgspec.Struct, Effect[int], frozen=True):
    """Get an unused fencing token. Persist it before any hardware access, or another subtree gets it too."""


class EnumerateFunctions(msgspec.Struct, Effect[EnumerationResult], frozen=True):
    """Enumerate all buses, or only the port `behind` and its subtree. The result lists the functions present now.

    Endpoints that a lease reserves are not read, and count as not ready. `owner_of` is the id of the caller's lease.
    """

    behind: Address | None = None
    owner_of: str | None = None


class ListKernelFunctions(msgspec.Struct, Effect[tuple[Address, ...]], frozen=True):
    """List the functions that the host's kernel knows, or at least the port `behind` and its subtree. Reads none."""

    behind: Address | None = None


class QueryResources(msgspec.Struct, Effect[Resources], frozen=True):
    """Query the resources of a function."""

    function: Address


class QueryDeviceFacts(msgspec.Struct, Effect[DeviceFacts | None], frozen=True):
    """Query the state of a function and its driver; None if it cannot be read now."""

    function: Address


class QueryIncarnations(msgspec.Struct, Effect[dict[Address, Incarnation]], frozen=True):
    """Query the kernel's device of each of these functions."""

    functions: tuple[Address, ...]


class QueryDeviceUses(msgspec.Struct, Effect[tuple[Use, ...]], frozen=True):
    """Query how the host's operating system uses these functions.

    `claim_for`: the id of a lease, for which the unused disks then stay claimed until their drivers are unbound.
    """

    functions: tuple[Address, ...]
    claim_for: str | None = None


class QueryRememberedCards(msgspec.Struct, Effect[tuple[Card, ...] | UnreadableCards], frozen=True):
    """Query the host's list of cards, which also has those that have disappeared."""


class KeepDiskClaims(msgspec.Struct, Effect[tuple[tuple[Address, int], ...]], frozen=True):
    """Keep the claims of a lease on the disks of these functions, and end its others.

    The result is `Lease.guarded_bindings`.
    """

    lease: str
    functions: frozenset[Address]


class QueryOtherEscalation(msgspec.Struct, Effect[str | None], frozen=True):
    """Query for an escalation that has claimed a port; see `EscalationClaims.find_conflict`."""

    port: Address
    escalation: str | None


class QueryPendingChanges(msgspec.Struct, Effect[Mapping[Address, float]], frozen=True):
    """Query the ports with an unfinished kernel operation, whose driver bindings may still change.

    The result maps each port to the operation's age in seconds.
    """


class QueryWatchdogHandOvers(msgspec.Struct, Effect[frozenset[Address]], frozen=True):
    """Query which of these slots the watchdog is handing to pciehp."""

    slots: frozenset[Address]


class QueryBlockedFunctions(msgspec.Struct, Effect[frozenset[Address]], frozen=True):
    """Query the functions with a config access that the host's kernel is still blocking."""


class QueryKernelActivity(msgspec.Struct, Effect[Mapping[Address, KernelActivity]], frozen=True):
    """Query whether the kernel is recovering these ports. Outside mode protect the result is empty by default."""

    ports: tuple[Address, ...]
    in_any_mode: bool = False  # the other modes have no probes, and inspect the threads


class QueryVfioFunctions(msgspec.Struct, Effect[tuple[Address, ...]], frozen=True):
    """Query which of these functions have a VFIO driver."""

    functions: tuple[Address, ...]


class QueryDrivers(msgspec.Struct, Effect[dict[Address, str]], frozen=True):
    """Query the drivers of these functions; see `Kernel.read_drivers`."""

    functions: tuple[Address, ...]


class QueryResettingDrivers(msgspec.Struct, Effect[Mapping[Address, tuple[str, bool]]], frozen=True):
    """Query which drivers of these functions may reset their slot. Each comes with whether it is known to."""

    functions: tuple[Address, ...]


class SyncLedger(msgspec.Struct, Effect[None], frozen=True):
    """Make the events that were recorded so far durable."""


class QueryAerInjector(msgspec.Struct, Effect[bool], frozen=True):
    """Query whether the host's kernel can inject AER errors."""


class InjectAerError(msgspec.Struct, Effect[str], frozen=True):
    """Have the host's kernel inject an error. The result is the reason for a refusal, or an empty string."""

    error: AerError


class AnswerEdr(msgspec.Struct, Effect[bool], frozen=True):
    """Answer a port's EDR notification with an `_OST` status. The result is whether the answer arrived."""

    port: Address
    status: int


def make_event(
    data: EventData, port: Address, lease: str | None = None, cause: str | None = None, trace_id: str | None = None
) -> EventRecorded:
    """Return an event in the form that the ledger stores."""
    return EventRecorded(
        event_type=data.event_type, port=port, lease=lease, cause=cause, data=to_builtins(data), trace_id=trace_id
    )


def record_event(data: EventData, port: Address, lease: str | None = None, cause: str | None = None) -> RecordEvent:
    """Return the effect that records an event in the ledger."""
    return RecordEvent(make_event(data, port, lease, cause))

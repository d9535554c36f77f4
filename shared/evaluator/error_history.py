"""Count the recent errors of each card from the events of the audit log, which outlasts every process.

One outage produces several events in different services, so it is followed from its first event to the return of the
card, and counts only then. Whatever happens during a hold, a reset or an injection is no evidence about the card.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from datetime import datetime
from math import inf
from typing import Final, NamedTuple

from holdfast.shared.pcie import Address, Identity, IdentityField, Topology
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType, IgnoreReason
from holdfast.shared.protocol.records import Verdict
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.protocol.routes import User

from .stability import ADVISORY_ERROR_NAME, MAX_LINK_DROP_S, SAME_OUTAGE_S, ErrorKind

OUTAGE_START_TYPES: Final = (
    EventType.RECOVERY_STARTED, EventType.LINK_DOWN, EventType.SLOT_IGNORED, EventType.SLOT_CHANGED,
)  # fmt: skip
# Eight patterns at most, or the server would send all events of the host.
CONTEXT_PATTERNS: Final = (
    EventType.RECOVERY_STARTED, EventType.RECOVERY_CLOSED, EventType.LINK_DOWN, "slot.*", EventType.DEVICE_ADDED,
    EventType.CONTAINMENT_ENTERED, EventType.LEASE_EXECUTED, EventType.LEASE_CLOSED,
)  # fmt: skip
_KIND_BY_CAUSE: Final[Mapping[str | None, ErrorKind]] = {
    Cause.DPC: ErrorKind.CONTAINMENT,
    Cause.EDR: ErrorKind.CONTAINMENT,
    Cause.AER_FATAL: ErrorKind.FATAL,
}
_REQUESTED_CAUSES: Final = frozenset({Cause.HOLD, Cause.USER_RESET, Cause.ORPHAN_REPAIR, Cause.QUARANTINE_RELEASE})
_RECOVERED: Final = frozenset({Verdict.KEPT, Verdict.REBOUND})
_INJECTION_S: Final = 5.0  # until the recovery of an injected error has started


def classify_outage_start(event: Event) -> ErrorKind | None:
    """Return the kind of outage that an event may begin."""
    match event.read(EVENT_DATA_CLASSES[event.what]):
        case events.RecoveryStarted(enclosing_lease=None):
            return _KIND_BY_CAUSE.get(event.cause)
        # The kernel's link events do not tell a fault from an orderly power-off, but pciehp's message does.
        case events.SlotChanged(why=why) if event.service == User.KERNEL:
            is_drop = "Link Down" in why
        case events.LinkDown(presence=presence) if event.service != User.KERNEL:
            is_drop = presence != "absent" and event.lease is None
        case events.SlotIgnored(reason=IgnoreReason.SAME_DEVICE):
            is_drop = event.service != User.KERNEL
        case _:
            is_drop = False
    return ErrorKind.LINK_DROP if is_drop else None


def count_correctable(event: Event) -> int:
    """Return the number of correctable errors that an event stands for."""
    error = event.read(events.ErrorCorrectable)
    return 0 if error is None or error.names == (ADVISORY_ERROR_NAME,) else 1 + error.suppressed_count


def count_errors(
    history: Iterable[Event], topology: Topology, earlier_identities: Mapping[Address, Identity]
) -> dict[Address, Counter[ErrorKind]]:
    """Return the errors of the card that each port has now. `earlier_identities`: of functions, before `history`."""
    counter = _ErrorCounter(topology, earlier_identities)
    for event in sorted(history, key=lambda event: event.at):
        counter.add(event)
    return dict(counter.counts)


class _Outage(NamedTuple):
    kind: ErrorKind
    card_port: Address  # a switch port's own card may have caused the recovery of a port above it
    at: datetime  # when the card was last expected back


class _Operation(NamedTuple):
    port: Address
    is_requested: bool
    until_s: float = inf  # Unix time


class _ErrorCounter:
    """Follows the outages of all ports, in the order of time."""

    def __init__(self, topology: Topology, identities: Mapping[Address, Identity]) -> None:
        self.counts: defaultdict[Address, Counter[ErrorKind]] = defaultdict(Counter)
        self._topology = topology
        self._identities = dict(identities)
        self._outages: dict[Address, _Outage] = {}  # by port, until the card is back
        self._correctable: defaultdict[Address, Counter[Address]] = defaultdict(Counter)  # by port and reporter
        self._operations: dict[str | None, _Operation] = {}  # by lease
        self._error_sources: dict[Address, Address | None] = {}  # by contained port

    def add(self, event: Event) -> None:
        """Count an event."""
        port, now_s = self._topology.lease_address(event.port), event.at.timestamp()
        self._operations = {lease: item for lease, item in self._operations.items() if item.until_s >= now_s}
        match data := event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseExecuted(injected=injected) if injected:
                self._operations[f"injection at {port}"] = _Operation(port, True, now_s + _INJECTION_S)
            case events.ContainmentEntered(source=source):
                self._error_sources[port] = source
            case events.RecoveryStarted():
                self._on_recovery_started(event, port)
            case events.LeaseClosed():
                self._end_operation(event)
            case events.RecoveryClosed():
                self._end_operation(event)
                self._on_recovery_closed(event, port, data)
            case events.DeviceAdded() if (data.function.device, data.function.function) == (0, 0):
                self._on_card_added(event, port, data)
            case events.ErrorCorrectable(function=function):
                self._on_correctable(event, function)
            case _ if classify_outage_start(event) and not self._is_covered(port):
                self._on_link_drop(event, port)

    def _end_operation(self, event: Event) -> None:
        if operation := self._operations.get(event.lease):
            self._operations[event.lease] = operation._replace(until_s=event.at.timestamp() + SAME_OUTAGE_S)

    def _on_link_drop(self, event: Event, port: Address) -> None:
        above = (self._outages.get(top) for top in self._topology.path_to_root(port)[1:])
        if any(outage and (event.at - outage.at).total_seconds() <= MAX_LINK_DROP_S for outage in above):
            return
        self._outages[port] = _Outage(ErrorKind.LINK_DROP, port, event.at)
        if event.what is EventType.SLOT_IGNORED and self._topology.has_kernel:
            del self._outages[
                port
            ]  # a drop resets a real card, so the kernel or a driver has caused and repaired this one
        elif event.what is EventType.SLOT_IGNORED:
            self._count_outage(port)

    def _on_correctable(self, event: Event, function: Address) -> None:
        if not self._is_requested(port := self._topology.lease_address(function)):
            self._correctable[port][function] += count_correctable(event)
            self.counts[port][ErrorKind.CORRECTABLE] = max(self._correctable[port].values())

    def _on_recovery_started(self, event: Event, port: Address) -> None:
        is_requested = event.cause in _REQUESTED_CAUSES or self._is_requested(port)
        self._operations[event.lease] = _Operation(port, is_requested)
        if event.cause == Cause.SECOND_STAGE:  # it continues the outage
            return
        self._outages = {key: item for key, item in self._outages.items() if not self._is_at_or_below(key, port)}
        source = self._error_sources.pop(port, None)
        if (kind := classify_outage_start(event)) is not None and not is_requested:
            is_known = source is not None and self._topology.find(source) is not None
            card_port = self._topology.lease_address(source) if source is not None and is_known else port
            self._outages[port] = _Outage(kind, card_port, event.at)

    def _on_recovery_closed(self, event: Event, port: Address, closed: events.RecoveryClosed) -> None:
        if (outage := self._outages.get(port)) is None or outage.kind is ErrorKind.LINK_DROP:
            return
        self._outages[port] = outage._replace(at=event.at)
        verdicts = {verdict for function, verdict in closed.verdicts.items() if function != str(port)}
        if verdicts & _RECOVERED and Verdict.FAILED not in verdicts:
            self._count_outage(port)

    def _on_card_added(self, event: Event, port: Address, added: events.DeviceAdded) -> None:
        """Continue the count for the same card, and restart it for one that may be new."""
        # A recovery above a switch may remove only the cards below it.
        owner = next((above for above in self._topology.path_to_root(port) if above in self._outages), port)
        previous, outage = self._identities.get(added.function), self._outages.get(owner)
        self._identities[added.function] = added.identity
        is_prompt = outage is not None and (event.at - outage.at).total_seconds() <= MAX_LINK_DROP_S
        differs = previous is not None and previous.differences(added.identity) - {IdentityField.REVISION}
        has_known_serial = previous is not None and previous.serial is not None
        if differs or not (is_prompt or has_known_serial):
            self.counts.pop(port, None)
            self._correctable.pop(port, None)
        elif is_prompt:
            self._count_outage(owner)
        self._outages.pop(port, None)

    def _count_outage(self, port: Address) -> None:
        outage = self._outages.pop(port)
        self.counts[outage.card_port][outage.kind] += 1

    def _is_covered(self, port: Address) -> bool:
        return any(self._is_at_or_below(port, item.port) for item in self._operations.values())

    def _is_requested(self, port: Address) -> bool:
        """Return whether an operator is working on the port, on one above it or on one below it."""
        return any(
            self._is_at_or_below(port, item.port) or self._is_at_or_below(item.port, port)
            for item in self._operations.values()
            if item.is_requested
        )

    def _is_at_or_below(self, port: Address, top: Address) -> bool:
        return port == top or top in self._topology.path_to_root(port)

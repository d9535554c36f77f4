"""Count the recent errors of each card from the events of the audit log, which outlasts every process.

This only translates the events. `outages` has the rule.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from holdfast.shared.pcie import Address, Identity, IdentityField, Topology
from holdfast.shared.protocol import events
from holdfast.shared.protocol.earlier_releases import follows_logged_link_down
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType, IgnoreReason
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.protocol.routes import User

from .outages import OutageCounter, select_possible_fpgas
from .stability import ADVISORY_ERROR_NAME, ErrorKind

OUTAGE_START_TYPES: Final = (
    EventType.RECOVERY_STARTED, EventType.LINK_DOWN, EventType.SLOT_IGNORED, EventType.SLOT_CHANGED,
    EventType.FINDING_MADE,
)  # fmt: skip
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


def classify_outage_start(event: Event) -> ErrorKind | None:
    """Return the kind of outage that an event may begin."""
    match event.read(EVENT_DATA_CLASSES[event.what]):
        case events.RecoveryStarted(enclosing_lease=None):
            return _KIND_BY_CAUSE.get(event.cause)
        case events.FindingMade(kind=events.DRIVER_RESET_FINDING):
            return ErrorKind.DRIVER_RESET
        # The kernel's link events do not tell a fault from an orderly power-off, but pciehp's message does.
        case events.SlotChanged() as change if event.service == User.KERNEL:
            is_drop = follows_logged_link_down(change)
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
    reader = _EventReader(topology, earlier_identities)
    for event in sorted(history, key=lambda event: event.at):
        reader.add(event)
    return dict(reader.counter.counts)


class _EventReader:
    """Passes the events of all ports to the counter, in the order of time."""

    def __init__(self, topology: Topology, identities: Mapping[Address, Identity]) -> None:
        self.counter = OutageCounter(topology.path_to_root)
        self._topology = topology
        self._identities = dict(identities)
        self._error_sources: dict[Address, Address | None] = {}  # by contained port

    def add(self, event: Event) -> None:
        """Count an event."""
        counter = self.counter
        find_port = self._topology.lease_address
        port = find_port(event.port)
        at_s = event.at.timestamp()
        match data := event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseExecuted(injected=injected) if injected:
                counter.on_injection(port, at_s)
            case events.ContainmentEntered(source=source):
                self._error_sources[port] = source
            case events.RecoveryStarted():
                self._on_recovery_started(event, port, at_s)
            case events.LeaseClosed() | events.RecoveryClosed():
                self._on_closed(event, port, at_s)
            case events.DeviceAdded() if (data.function.device, data.function.function) == (0, 0):
                counter.on_card_added(port, at_s, is_same=self._compare_with_previous(data))
            case events.ErrorCorrectable(function=function):
                counter.on_correctable(find_port(function), function, count_correctable(event), at_s)
            case events.FindingMade():
                self._on_finding(data, port, at_s)
            case _ if classify_outage_start(event):
                self._on_link_drop(event, port, at_s)

    def _on_finding(self, finding: events.FindingMade, port: Address, at_s: float) -> None:
        if finding.kind == events.DRIVER_RESET_FINDING:
            self.counter.on_driver_reset(port, at_s)
        elif finding.kind == events.PLANNED_RESET_FINDING:
            for card in (port,) if finding.devices else select_possible_fpgas(self._topology):
                self.counter.on_planned_reset(self._topology.lease_address(card), at_s)

    def _on_link_drop(self, event: Event, port: Address, at_s: float) -> None:
        if event.what is not EventType.SLOT_IGNORED:
            self.counter.on_link_drop(port, at_s)
        else:  # a drop resets a real card, so there the kernel or a driver has caused and repaired this one
            self.counter.on_link_bounced(port, at_s, is_fault=not self._topology.has_kernel)

    def _on_recovery_started(self, event: Event, port: Address, at_s: float) -> None:
        self.counter.on_operation_started(
            (port, event.lease), port, at_s, is_requested=event.cause in _REQUESTED_CAUSES
        )
        source = self._error_sources.pop(port, None)
        if (kind := classify_outage_start(event)) is not None:
            is_known = source is not None and self._topology.find(source) is not None
            card_port = self._topology.lease_address(source) if source is not None and is_known else port
            self.counter.on_error(port, kind, card_port, at_s)

    def _on_closed(self, event: Event, port: Address, at_s: float) -> None:
        self.counter.on_operation_ended((port, event.lease), at_s)
        if (closed := event.read(events.RecoveryClosed)) is None:
            return
        verdicts = {verdict for function, verdict in closed.verdicts.items() if function != str(port)}
        if verdicts & _RECOVERED and Verdict.FAILED not in verdicts:
            self.counter.on_recovered(port, at_s)
        else:
            self.counter.on_progress(port, at_s)

    def _compare_with_previous(self, added: events.DeviceAdded) -> bool | None:
        """Record a card, and return whether it is the one that was there before; None if no serial number shows it."""
        previous = self._identities.get(added.function)
        self._identities[added.function] = added.identity
        if added.is_other_machine or (previous and previous.differences(added.identity) - {IdentityField.REVISION}):
            return False
        return True if previous is not None and previous.serial is not None else None

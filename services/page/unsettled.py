"""Find the ports whose last reading is no final state, and withhold their verdict and their remedy. No I/O.

A port is unsettled while an operation runs at or above it, and afterwards until a reading has begun and ended.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from holdfast.shared.client import HostReading
from holdfast.shared.health import Assessment, Health
from holdfast.shared.health_rules.leases import ABANDONED_LEASE_CHECK, SLOT_BUSY_CHECK, is_at_or_below, list_covers
from holdfast.shared.history.escalations import find_conclusion, find_escalation_id
from holdfast.shared.pcie import Address, AddressError
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import Priority
from holdfast.shared.protocol.requests import CLAIM_TTL_S

from .port_rows import PortActivity, PortRowView

_REASON_BY_PRIORITY: Final = {
    Priority.RECOVERY: "recovery in progress",
    Priority.HOLD: "hold in progress",
    Priority.USER: "reset in progress",
    Priority.SLOT_OPERATION: "slot operation in progress",
}
_CHANGED_REASON: Final = "its state has changed, and is being read"
# No error is among them: a flood of errors would hide the failure of its card.
_CHANGES: Final = frozenset({
    EventType.LEASE_OPENED, EventType.LEASE_CLOSED, EventType.RECOVERY_CLOSED, EventType.CONTAINMENT_ENTERED,
    EventType.LINK_DOWN, EventType.SLOT_CHANGED, EventType.DEVICE_ADDED, EventType.DEVICE_REMOVED,
    EventType.QUARANTINE_RELEASED,
})  # fmt: skip


class Operation(msgspec.Struct, frozen=True):
    """The banner's line for an unsettled subtree. It is degraded if the last reading had a problem there."""

    port: Address
    component: str
    health: Health
    reason: str


class SettledView(NamedTuple):
    """The rows and the problems of a reading, with an operation in place of each that is not final."""

    rows: dict[str, PortRowView]
    problems: tuple[Assessment, ...]
    operations: tuple[Operation, ...]


class PortChanges:
    """When each port has last changed. All times are on the monotonic clock."""

    def __init__(self) -> None:
        self._changed_at: dict[Address, float] = {}
        self._escalating: set[Address] = set()

    def add_event(self, event: Event, now: float) -> bool:
        """Add a new event, and return whether it outdates the last reading."""
        if find_escalation_id([event]):
            self._escalating.add(event.port)
        elif find_conclusion([event]):
            self._escalating.discard(event.port)
        elif event.what not in _CHANGES:
            return False
        self._changed_at[event.port] = now
        return True

    def add_reading(self, reading: HostReading, begun_at: float, now: float) -> None:
        """Forget the changes that a reading shows. A lease may have ended during it, and its event may be late."""
        # An interrupted escalation has no conclusion.
        self._escalating = {port for port in self._escalating if begun_at - self._changed_at[port] < CLAIM_TTL_S}
        if (window := reading.observation.leases) is not None:
            lasting = list_covers(msgspec.structs.replace(window, before=window.after))
            self._changed_at |= dict.fromkeys(list_covers(window).keys() - lasting.keys(), now)

    def list_since(self, begun_at: float) -> dict[Address, str]:
        """Return the ports that have changed since a reading began, or are between two steps of an escalation."""
        changed = {port: _CHANGED_REASON for port, at in self._changed_at.items() if at >= begun_at}
        return changed | dict.fromkeys(self._escalating, _REASON_BY_PRIORITY[Priority.USER])


def withhold_unsettled(
    reading: HostReading,
    rows: Mapping[str, PortRowView],
    problems: Iterable[Assessment],
    changes: Mapping[Address, str],
) -> SettledView:
    """Return what may be shown of a reading. `changes`: the result of `PortChanges.list_since`."""
    functions = reading.observation.functions
    reasons = {**changes, **{lease.port: _REASON_BY_PRIORITY[lease.priority] for lease in reading.leases.leases}}
    stuck = {
        Address.parse(finding.function)
        for finding in reading.evaluation.findings
        if finding.check in {ABANDONED_LEASE_CHECK, SLOT_BUSY_CHECK}
    }
    untouched = stuck | {quarantine.port for quarantine in reading.leases.quarantines}  # by an operation above them
    tops = sorted(reasons.keys() - stuck)  # a port comes before those below it

    def find_top(component: str) -> Address | None:
        try:
            address = Address.parse(component)
        except AddressError:  # the problem of no single function
            return None
        limits = [port for port in untouched if is_at_or_below(address, port, functions)]
        covering = (top for top in tops if is_at_or_below(address, top, functions))
        return next((top for top in covering if all(is_at_or_below(top, port, functions) for port in limits)), None)

    top_by_problem = [(problem, find_top(problem.component)) for problem in problems]
    troubled = {top for _, top in top_by_problem}
    operations = (
        Operation(
            top,
            rows[str(top)].name if str(top) in rows else str(top),
            Health.DEGRADED if top in troubled else Health.HEALTHY,
            reasons[top],
        )
        for top in tops
        if find_top(str(top)) == top
    )
    return SettledView(
        {port: row if find_top(port) is None else _withhold_status(row) for port, row in rows.items()},
        tuple(problem for problem, top in top_by_problem if top is None),
        tuple(operations),
    )


def _withhold_status(row: PortRowView) -> PortRowView:
    health = Health.HEALTHY if row.health is Health.HEALTHY else Health.DEGRADED
    return msgspec.structs.replace(row, health=health, activity=PortActivity.BUSY, status_text="", quarantined=False)

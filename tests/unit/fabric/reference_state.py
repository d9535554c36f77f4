"""A reference model of the fabric's state.

It has the rules of docs/design/leases.md on plain lists, without caches or indexes.
"""

from dataclasses import dataclass, field

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Priority, Scope

from .fake_hardware import DOWN, OTHER, ROOT

SLOTS = (ROOT, DOWN, OTHER)


def is_at_or_above(port: Address, other: Address) -> bool:
    """Return whether a slot of the fake hardware is, or is above, another."""
    return port == other or (port, other) == (ROOT, DOWN)


def must_wait(priority: Priority, scope: Scope, port: Address, other_priority: Priority, other_port: Address) -> bool:
    """Return whether a new lease waits for an overlapping one. Otherwise it preempts that lease."""
    if priority is Priority.SLOT_OPERATION:
        return True
    if other_priority in {Priority.USER, Priority.HOLD} and priority is not Priority.RECOVERY:
        return True
    if other_priority is Priority.SLOT_OPERATION:
        return False
    if port == other_port:
        return other_priority >= priority
    return is_at_or_above(other_port, port) or scope is not Scope.LINK_RESET or other_priority > priority


@dataclass
class ReferenceLease:
    id: str
    port: Address
    priority: Priority
    scope: Scope
    token: int


@dataclass
class ReferenceState:
    leases: list[ReferenceLease] = field(default_factory=list)
    ended: list[str] = field(default_factory=list)
    quarantined: list[Address] = field(default_factory=list)
    last_token: int = 0

    def open(
        self, name: str, port: Address, priority: Priority, scope: Scope, *, releases_quarantine: bool = False
    ) -> bool:
        """Open a lease. Return False if it has to wait, or the port is quarantined."""
        for slot in self.quarantined:
            if (
                not releases_quarantine
                and is_at_or_above(slot, port)
                and not (slot == port and priority is Priority.SLOT_OPERATION)
            ):
                return False
        overlapping = [
            other for other in self.leases if is_at_or_above(other.port, port) or is_at_or_above(port, other.port)
        ]
        if any(must_wait(priority, scope, port, other.priority, other.port) for other in overlapping):
            return False
        for other in overlapping:
            self.end(other)
        if releases_quarantine:
            self.quarantined.remove(port)
        self.last_token += 1
        self.leases.append(ReferenceLease(name, port, priority, scope, self.last_token))
        return True

    def take_over(self, lease: ReferenceLease) -> None:
        self.last_token += 1
        lease.token = self.last_token

    def end(self, lease: ReferenceLease) -> None:
        self.leases.remove(lease)
        self.ended.append(lease.id)

    def is_masked(self, slot: Address) -> bool:
        """Return whether a lease masks the slot."""
        return any(lease.scope is not Scope.NO_MASK and is_at_or_above(lease.port, slot) for lease in self.leases)

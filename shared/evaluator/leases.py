"""The one rule for leases: what they account for, and when they are a failure themselves.

A lease, a quarantine or an EDR event accounts for the findings in its subtree if it existed before or after the
registers were read, or began and ended in between. Without a running fabric only a quarantine does. A quarantine, and a
lease that has expired or has no fabric, are failures. So that a slot operation of the kernel cannot hide a dead card
forever, it is a finding itself once it has lasted too long.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from holdfast.shared.health import Health
from holdfast.shared.pcie import Address, Function

from .findings import AuditFinding, make_finding
from .observation import LeaseWindow

if TYPE_CHECKING:
    from holdfast.shared.protocol.fabric import Quarantine

QUARANTINE_CHECK: Final = "quarantine"
ABANDONED_LEASE_CHECK: Final = "abandoned_lease"
RECOVERY_CHECK: Final = "recovering"
SLOT_BUSY_CHECK: Final = "slot_busy"
MAX_SLOT_OPERATION_S: Final = 90.0  # the kernel waits up to 60 s for a card
_KERNEL_ROLE: Final = "kernel"  # importing the protocol would slow down a check without the services


def advise_on_quarantine(quarantine: Quarantine) -> str:
    """Return the two ways out of a quarantine."""
    replace = f"`holdfast power off {quarantine.port}`, replace the card, and run `holdfast power on {quarantine.port}`"
    return f"in a hotplug slot, run {replace}; to retry the same card, run `{quarantine.release_command}`"


def evaluate_leases(window: LeaseWindow) -> Iterator[AuditFinding]:
    """Yield a finding for each quarantine, each abandoned lease and each running recovery."""
    for quarantine in window.after.quarantines:
        why = f"quarantined ({quarantine.why})"
        yield make_finding(quarantine.port, QUARANTINE_CHECK, Health.FAILED, why, advise_on_quarantine(quarantine))
    for lease in window.after.leases:
        if not window.is_fabric_alive:
            if lease.is_passive:  # it masks nothing, and only records an operation that has long ended
                continue
            why = f"lease {lease.id} is open, but no fabric is running to end it"
            advice = "start the services, or run `holdfast audit --fix --local`"
            yield make_finding(lease.port, ABANDONED_LEASE_CHECK, Health.FAILED, why, advice)
        elif lease.has_expired:
            why = f"lease {lease.id} has expired: no heartbeat from {lease.holder}"
            advice = "check with `holdfast doctor` that a coordinator is running to take it over"
            yield make_finding(lease.port, ABANDONED_LEASE_CHECK, Health.FAILED, why, advice)
        elif lease.is_recovery:
            yield make_finding(lease.port, RECOVERY_CHECK, Health.DEGRADED, "recovery in progress")
        elif lease.role == _KERNEL_ROLE and lease.age_s > MAX_SLOT_OPERATION_S:
            why = "the kernel has not finished adding or removing its card; pciehp may be retrying one that does not respond"
            advice = "`holdfast status` names any process that it waits for; otherwise check the card"
            yield make_finding(lease.port, SLOT_BUSY_CHECK, Health.DEGRADED, why, advice)


def list_covers(window: LeaseWindow) -> dict[Address, str]:
    """Return the ports that a lease, a quarantine or an EDR event covered, each with a description of that."""
    before, after = window.before, window.after
    covers: dict[Address, str] = {}
    known = {lease.id for lease in before.leases} | {retired.lease.id for retired in before.retired}
    for retired in after.retired:
        if retired.lease.id not in known:
            covers[Address.parse(retired.lease.port)] = f"lease {retired.lease.description}"
    for lease_list in (before, after):
        for port in lease_list.open_edr_ports if window.is_fabric_alive else ():
            covers[port] = f"EDR event on {port}: firmware is waiting for the response"
        for quarantine in lease_list.quarantines:
            covers[quarantine.port] = f"quarantine of {quarantine.port}: {quarantine.why}"
        for lease in lease_list.leases if window.is_fabric_alive else ():
            covers[lease.port] = f"lease {lease.ref.description}"
    return covers


def is_at_or_below(address: Address, top: Address, functions: Mapping[Address, Function]) -> bool:
    """Compare bus numbers, because a function that does not respond has no known parent."""
    return address == top or (top in functions and functions[top].routes_to(address))

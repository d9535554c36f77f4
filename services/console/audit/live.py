"""Audit a live host through the fabric, reading the leases before and after the registers.

A lease, quarantine or EDR event accounts for every finding in its subtree if it existed at either reading, or began and
ended in between. Any other finding must persist in a second pass, because hardware acts before a service can take a
lease.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from holdfast.services.console.offline.image import ConfigImage
from holdfast.services.console.outcome import make_step_printer
from holdfast.shared.client import Outcome, Session, describe_lease, run_recovery_request
from holdfast.shared.health import Health
from holdfast.shared.pcie import Address, Owner, Topology
from holdfast.shared.protocol.fabric import LeaseList, PortService
from holdfast.shared.protocol.requests import Repair
from holdfast.shared.terminal.output import print_status

from .rules import LEASE_FIXABLE_CHECKS, AuditFinding, assess_findings, audit_images, select_persistent

_RESCAN_DELAY_S: Final = 1.0  # far longer than a recovery needs to take its lease


class ExplainedFinding(msgspec.Struct, frozen=True):
    """A finding that a lease, a quarantine or an EDR event accounts for."""

    finding: AuditFinding
    explanation: str = msgspec.field(name="by")


class AuditReport(msgspec.Struct, frozen=True):
    """The result of an audit, as `--json` prints it. `explained` has the findings that a lease or the like covers."""

    source: str
    functions: int
    findings: tuple[AuditFinding, ...]
    explained: tuple[ExplainedFinding, ...] = ()
    fixed: tuple[Outcome, ...] = ()  # the repairs that `--fix` made before this audit
    health: Health = Health.UNKNOWN  # derived from `findings`

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "health", assess_findings(self.findings))

    @property
    def is_clean(self) -> bool:
        """Whether all findings are only notes."""
        return assess_findings(self.findings) is Health.HEALTHY


async def audit_host(session: Session) -> AuditReport:
    """Audit the host, and audit it again to confirm any unexplained error or warning."""
    first = await _audit_once(session)
    if first.is_clean:
        return first
    await asyncio.sleep(_RESCAN_DELAY_S)
    second = await _audit_once(session)
    return AuditReport(
        second.source, second.functions, select_persistent(first.findings, second.findings), second.explained
    )


async def _audit_once(session: Session) -> AuditReport:
    before = await session.leases()
    topology = await session.topology()
    addresses = [function.address for function in topology]
    driven = await session.bound_services(topology.functions) if topology.has_kernel else {}
    undriven = await session.unbound_slots(topology)
    images = [
        ConfigImage(
            address,
            config,
            None if topology.control(address).hotplug is Owner.HOLDFAST else PortService.HOTPLUG in driven[address],
            hotplug_driver_unbound=address in undriven,
        )
        for address, config in zip(addresses, await session.dump(addresses), strict=True)
    ]
    after = await session.leases()
    findings = audit_images(images, live=not topology.has_kernel)
    unexplained, explained = partition_findings(findings, find_explanations(before, after, topology))
    return AuditReport(f"host {session.host}", len(images), unexplained, explained)


def partition_findings(
    findings: Sequence[AuditFinding], explanations: dict[Address, str]
) -> tuple[tuple[AuditFinding, ...], tuple[ExplainedFinding, ...]]:
    """Split findings into the unexplained ones and those whose function has an entry in `explanations`."""
    pairs = [(finding, explanations.get(Address.parse(finding.function))) for finding in findings]
    return (
        tuple(finding for finding, explanation in pairs if explanation is None),
        tuple(ExplainedFinding(finding, explanation) for finding, explanation in pairs if explanation is not None),
    )


def find_explanations(before: LeaseList, after: LeaseList, topology: Topology) -> dict[Address, str]:
    """Return, for each function, the lease, quarantine or EDR event that covered it between two lease lists."""
    by_function: dict[Address, str] = {}
    for port, explanation in _list_covered_ports(before, after):
        if topology.find(port) is not None:
            for function in topology.subtree(port):
                by_function.setdefault(function.address, explanation)
    return by_function


def _list_covered_ports(before: LeaseList, after: LeaseList) -> Iterator[tuple[Address, str]]:
    known = {lease.id for lease in before.leases} | {retired.lease.id for retired in before.retired}
    for lease_list in (before, after):
        yield from ((lease.port, f"lease {describe_lease(lease.ref)}") for lease in lease_list.leases)
        yield from (
            (quarantine.port, f"quarantine of {quarantine.port}: {quarantine.why}")
            for quarantine in lease_list.quarantines
        )
        yield from (
            (port, f"EDR event on {port}: firmware is waiting for the response") for port in lease_list.open_edr_ports
        )
    for retired in after.retired:
        if retired.lease.id not in known:
            yield Address.parse(retired.lease.port), f"lease {describe_lease(retired.lease)}"


# --- Repairs (--fix) ---


async def fix_host(session: Session, report: AuditReport, *, dry_run: bool, quiet: bool) -> AuditReport:
    """Repair the fixable findings of a report and audit again. With `dry_run`, only print the repairs."""
    repairs = plan_repairs(report.findings, await session.topology())
    if dry_run or not repairs:
        for port, checks in repairs.items():
            print_status(f"would take a lease on {port} and clear: {', '.join(checks)}")
        return report
    fixed = []
    for port in repairs:
        request = Repair(port=port, requested_by="audit --fix")
        steps = make_step_printer(session, quiet=quiet)
        fixed.append(await run_recovery_request(session, "repair", request, port, steps, what=f"repair of {port}"))
    return msgspec.structs.replace(await audit_host(session), fixed=tuple(fixed))


def plan_repairs(findings: Iterable[AuditFinding], topology: Topology) -> dict[Address, list[str]]:
    """Return the ports to take a lease on, each with the fixable findings in its subtree.

    A lease covers the whole subtree of its port, so only the topmost port is leased.
    """
    fixable: list[tuple[Address, str]] = []
    for finding in findings:
        if finding.check in LEASE_FIXABLE_CHECKS:
            port = topology.lease_address(Address.parse(finding.function))
            fixable.append((port, f"{finding.check.replace('_', ' ')} at {finding.function}"))
    ports = {port for port, _ in fixable}
    repairs: dict[Address, list[str]] = {}
    for port, description in dict.fromkeys(fixable):
        topmost = [ancestor for ancestor in topology.path_to_root(port) if ancestor in ports][-1]
        repairs.setdefault(topmost, []).append(description)
    return repairs

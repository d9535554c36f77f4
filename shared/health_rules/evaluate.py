"""Turn an observation of a host into findings. A function without a finding was read, and nothing is wrong with it."""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from holdfast.shared.health import Health
from holdfast.shared.pcie import Address

from .advice import advise
from .device_states import UNANSWERED_CHECK
from .devices import (
    DRIVER_BLOCKED_CHECK,
    DRIVER_FAILED_CHECK,
    DRIVER_UNREAD_CHECK,
    FROZEN_CHECK,
    NO_DEVICE_CHECK,
    RESULT_UNKNOWN_CHECK,
    STILL_FAILED_CHECK,
    drop_repeated_failures,
)
from .drivers import evaluate_drivers, list_earlier_failures
from .findings import AuditFinding, make_finding, make_unknown
from .inventory import INVENTORY_CHECK, INVENTORY_CHECKS
from .leases import (
    ABANDONED_LEASE_CHECK,
    QUARANTINE_CHECK,
    RECOVERY_CHECK,
    evaluate_leases,
    is_at_or_below,
    list_covers,
    list_failures_before_leases,
    predates_leases,
)
from .observation import HostObservation
from .occupancy import evaluate_occupancy
from .register_rules import evaluate_registers
from .stability import UNSTABLE_CHECK
from .views import FunctionView

_NO_LINK_CHECK: Final = "no_link"
_UNCONFIGURED_CHECK: Final = "unconfigured"
_PAST_RESULT_CHECKS: Final = frozenset(
    {DRIVER_FAILED_CHECK, DRIVER_BLOCKED_CHECK, RESULT_UNKNOWN_CHECK, UNSTABLE_CHECK, *INVENTORY_CHECKS}
)
# These come from a service, so they cannot be an artefact of the moment at which a register was read.
_RECORDED_CHECKS: Final = frozenset({QUARANTINE_CHECK, ABANDONED_LEASE_CHECK, *_PAST_RESULT_CHECKS})
# These are transient, but the first reading may have had the fault at the port instead.
_SECOND_READING_CHECKS: Final = frozenset({FROZEN_CHECK, DRIVER_UNREAD_CHECK})
_MOVING_CHECKS: Final = frozenset({UNANSWERED_CHECK, NO_DEVICE_CHECK, DRIVER_FAILED_CHECK, STILL_FAILED_CHECK})


class ExplainedFinding(msgspec.Struct, frozen=True):
    """A finding that a lease, a quarantine, an EDR event or a power-off accounts for."""

    finding: AuditFinding
    explanation: str = msgspec.field(name="by")


class Evaluation(msgspec.Struct, frozen=True):
    """The findings of one observation. `recoveries` has one for each running recovery, which needs no operator."""

    findings: tuple[AuditFinding, ...] = ()
    explained: tuple[ExplainedFinding, ...] = ()
    recoveries: tuple[AuditFinding, ...] = ()
    has_earlier_failure: bool = False  # that is left out, because a present one describes it better
    is_outdated: bool = False  # only a lease that has ended during the reading explains a failure, which may persist


def evaluate(observation: HostObservation) -> Evaluation:
    """Return the findings of an observation, the likely causes first."""
    window = observation.leases
    of_leases = () if window is None else tuple(evaluate_leases(window))
    findings = [finding for finding in of_leases if finding.check != RECOVERY_CHECK]
    covers = {} if window is None else list_covers(window)
    # No lease makes a failed or blocked driver work or undoes past errors, but a quarantine already reports them.
    quarantines = {finding.function for finding in findings if finding.check == QUARANTINE_CHECK}
    lasting = {} if window is None else list_covers(msgspec.structs.replace(window, before=window.after))
    explained = []
    is_outdated = False
    for finding in _list_findings(observation):
        if finding.check == INVENTORY_CHECK:  # about no single function
            findings.append(finding)
            continue
        address = Address.parse(finding.function)
        ports = (port for port in covers if is_at_or_below(address, port, observation.functions))
        is_older = _is_older_than_leases(finding, observation)
        port = next((port for port in ports if not is_older or str(port) in quarantines), None)
        if port is None and (excuse := _explain_without_lease(finding, observation)):
            explained.append(ExplainedFinding(finding, excuse))
        elif port is None:
            findings.append(finding)
        elif not _comes_with_any_lease(finding):
            explained.append(ExplainedFinding(finding, covers[port]))
            is_covered = any(is_at_or_below(address, item, observation.functions) for item in lasting)
            is_outdated |= finding.health is Health.FAILED and not is_covered
    recoveries = tuple(finding for finding in of_leases if finding.check == RECOVERY_CHECK)
    distinct = drop_repeated_failures(findings, observation.functions)
    return Evaluation(advise(distinct, observation), tuple(explained), recoveries, distinct != findings, is_outdated)


def _comes_with_any_lease(finding: AuditFinding) -> bool:
    """Return whether a finding says only that a device is frozen, or was not read."""
    return finding.check == FROZEN_CHECK or (finding.check, finding.health) == (UNANSWERED_CHECK, Health.UNKNOWN)


def _is_older_than_leases(finding: AuditFinding, observation: HostObservation) -> bool:
    """Return True also if that cannot be ruled out, because the service that remembers failures does not respond."""
    is_unread = finding.check == DRIVER_UNREAD_CHECK and observation.drivers is None
    return is_unread or finding.check in _PAST_RESULT_CHECKS or predates_leases(finding, observation)


def _explain_without_lease(finding: AuditFinding, observation: HostObservation) -> str:
    if _follows_power_off(finding, observation):
        return f"the power-off of {finding.function}"
    return "the kernel's running recovery" if _awaits_restore(finding, observation) else ""


def _follows_power_off(finding: AuditFinding, observation: HostObservation) -> bool:
    """Return whether a link is down in a slot that is off. Without a power controller, no register shows that it is."""
    switched_off = (str(port.function.address) for port in observation.ports if port.is_switched_off)
    return finding.check == _NO_LINK_CHECK and finding.function in switched_off


def _awaits_restore(finding: AuditFinding, observation: HostObservation) -> bool:
    """Return whether the kernel is recovering an unconfigured function. Another lease may have kept it from its own."""
    recovering = () if observation.drivers is None else observation.drivers.recovering
    return finding.check == _UNCONFIGURED_CHECK and finding.function in map(str, recovering)


def _list_findings(observation: HostObservation) -> Iterator[AuditFinding]:
    yield from (card.to_finding() for card in observation.list_unstable_cards())  # explains their latched errors
    views = observation.views
    contained = [view for view in views.values() if view.is_live and view.is_contained]
    for address in sorted({*views, *observation.unanswered}):
        if address in views:
            yield from evaluate_registers(views[address])
            continue
        yield _evaluate_silent_function(address, contained, observation)
    silent = {str(address) for address in observation.unanswered}
    for finding in (*observation.faults, *evaluate_drivers(observation)):
        if finding.check != UNANSWERED_CHECK or finding.function not in silent:
            yield finding
    yield from evaluate_occupancy(observation)
    yield from list_earlier_failures(observation)
    yield from list_failures_before_leases(observation)
    yield from observation.gaps


def _evaluate_silent_function(
    address: Address, contained: Iterable[FunctionView], observation: HostObservation
) -> AuditFinding:
    """Return the finding for a function that reads all ones.

    Below a contained port, the missing recovery is the fault.
    """
    port = next((view.function for view in contained if view.function.routes_to(address)), None)
    if address in observation.not_ready:
        why = "not read: it is not ready, and returns Request Retry Status"
    elif port is not None:
        why = (
            f"does not respond: DPC has taken the link of {port.address} down, and no recovery has restored it; "
            "first start any service that is not responding"
        )
    else:
        why = "does not respond: removed, powered off, in reset or hung"
    finding = make_finding(address, UNANSWERED_CHECK, Health.FAILED, why)
    if address in observation.withheld and port is None and not predates_leases(finding, observation):
        return make_unknown(address, UNANSWERED_CHECK, "not read: it is being held, reset or recovered")
    return finding


# --- Reading twice ---
# The hardware acts before a service can take a lease, and a link may be training. A problem in the registers therefore
# counts only if the previous reading also had one in that function.


def needs_second_reading(current: Evaluation, previous: Evaluation) -> bool:
    """Return whether an evaluation has a problem that the previous one does not confirm."""
    return confirm(current, previous) != current


def confirm(current: Evaluation, previous: Evaluation) -> Evaluation:
    """Return an evaluation without the problems that the previous one does not confirm."""
    troubled = _select_troubled(previous.findings)
    # The failure of a card moves to its port when the card is removed, and back when it is found again.
    had_failure = current.has_earlier_failure or any(
        finding.health is Health.FAILED and finding.check in _MOVING_CHECKS for finding in previous.findings
    )

    def is_confirmed(finding: AuditFinding) -> bool:
        if finding.health is Health.HEALTHY or finding.check in _RECORDED_CHECKS:
            return True
        if finding.function in troubled:
            return True
        if finding.check in _SECOND_READING_CHECKS and troubled:
            return True
        return finding.health is Health.FAILED and had_failure

    return msgspec.structs.replace(current, findings=tuple(filter(is_confirmed, current.findings)))


def _select_troubled(findings: Iterable[AuditFinding]) -> frozenset[str]:
    problems = (finding for finding in findings if finding.health is not Health.HEALTHY)
    return frozenset(finding.function for finding in problems if finding.check != UNSTABLE_CHECK)

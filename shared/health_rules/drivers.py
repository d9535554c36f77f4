"""Evaluate the state of each function's driver, which the kernel service reports."""

from collections.abc import Iterator

from holdfast.shared.health import Health
from holdfast.shared.pcie import Address

from .devices import (
    CARD_MISSING_CHECK,
    DRIVER_BLOCKED_CHECK,
    DRIVER_FAILED_CHECK,
    DRIVER_STOPPED_CHECK,
    DRIVER_UNREAD_CHECK,
    FROZEN_CHECK,
    evaluate_driver_states,
    fault_to_finding,
    make_driver_failure,
)
from .findings import AuditFinding, make_finding, make_unknown
from .observation import HostObservation


def evaluate_drivers(observation: HostObservation) -> Iterator[AuditFinding]:
    """Yield a finding for each function that its driver is not using. A blocked driver call also blocks a reset."""
    yield from _evaluate_states(observation)
    yield from _list_unread_without_driver(observation)
    for entry in observation.drivers.blocked if observation.drivers else ():
        if entry.program:  # otherwise the driver may just be slow
            yield make_finding(
                entry.function, DRIVER_BLOCKED_CHECK, Health.DEGRADED, "an unbind of its card is blocked"
            )


def list_earlier_failures(observation: HostObservation) -> Iterator[AuditFinding]:
    """Yield the failures that a service remembers, except in a slot that an operator has switched off since."""
    for fault in observation.drivers.earlier_faults if observation.drivers else ():
        address = Address.parse(fault.subject)
        record = observation.devices.get(address)
        is_dismissed = _is_switched_off(address, observation) if record is None else record.is_dismissed
        if not is_dismissed or (record is not None and record.present):
            yield fault_to_finding(fault)


def _evaluate_states(observation: HostObservation) -> Iterator[AuditFinding]:
    states = observation.drivers
    stopped, recovering = ((), ()) if states is None else (states.stopped, states.recovering)
    reported = _select_reported(observation)
    yield from reported
    described = {finding.function for finding in reported if finding.check != CARD_MISSING_CHECK}
    error = observation.drivers_error or ("" if states is None else states.source_error)
    for address in _list_present_functions(observation):
        if str(address) in described:
            continue
        device = observation.devices.get(address)
        # The record is only a substitute: it outlasts a reset that has restarted the driver.
        if observation.drivers_error and device is not None and device.has_failed:
            yield make_driver_failure(address)
            continue
        if address in recovering or (device is not None and device.is_frozen):
            yield make_finding(address, FROZEN_CHECK, Health.DEGRADED, "it is waiting for the end of a recovery")
        elif address in stopped:
            why = "its driver was stopped for a recovery, reset or hold, and has not started again"
            if states is not None and any(entry.function == address for entry in states.blocked):
                why = "a driver of its card has not returned from an unbind or a reset"
            yield make_finding(address, DRIVER_STOPPED_CHECK, Health.FAILED, why)
        if error and device is not None and device.driver:
            yield _make_unread(address, error)


def _list_unread_without_driver(observation: HostObservation) -> Iterator[AuditFinding]:
    """Yield the functions that may have failed before they were unbound or lost, if no service can be asked."""
    for device in observation.devices.values() if observation.drivers_error else ():
        is_relevant = not device.has_failed if device.present else device.outage_boot_id == observation.boot_id
        if is_relevant and not (device.driver or device.identity.is_bridge):
            yield _make_unread(device.function, observation.drivers_error)


def _make_unread(address: Address, error: str) -> AuditFinding:
    return make_unknown(
        address, DRIVER_UNREAD_CHECK, f"its driver's state is unknown: {error}", "run `holdfast doctor`"
    )


def _select_reported(observation: HostObservation) -> list[AuditFinding]:
    """Return the kernel service's findings, except those about a function that has been removed in this boot.

    A driver's failure outlasts the removal, which may have happened after the service replied.
    """
    # The kernel may have these cards again, and hotplug may have yet to take their slots over or to register them.
    refilled = [port.function for port in observation.ports if port.device_responds and not port.is_switched_off]
    removed = {
        str(address)
        for address, device in observation.devices.items()
        if not (device.present or (address in observation.views and any(port.routes_to(address) for port in refilled)))
    }
    findings = () if observation.drivers is None else evaluate_driver_states(observation.drivers)
    dismissed = {str(address) for address, device in observation.devices.items() if device.is_dismissed}
    return [
        finding
        for finding in findings
        if finding.function not in removed
        or finding.check == CARD_MISSING_CHECK
        or (finding.check == DRIVER_FAILED_CHECK and finding.function not in dismissed)
    ]


def _list_present_functions(observation: HostObservation) -> list[Address]:
    """Leave out removed functions: one still responds in a slot that is off, but has no power controller."""
    unregistered = observation.functions.keys() - observation.devices.keys() - {*observation.unanswered}
    unregistered = {address for address in unregistered if not _is_switched_off(address, observation)}
    return sorted(unregistered | {address for address, device in observation.devices.items() if device.present})


def _is_switched_off(address: Address, observation: HostObservation) -> bool:
    return any(port.is_switched_off and port.function.routes_to(address) for port in observation.ports)

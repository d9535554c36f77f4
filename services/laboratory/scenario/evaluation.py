"""Evaluate a run against its scenario's expectations and against the invariants of every run. No I/O."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Final

import msgspec

from holdfast.services.laboratory.simulation.invariants.history import (
    check_events_well_formed,
    check_firmware_registers_untouched,
    check_p1_mask_before_reset,
    check_p2_close_order,
    check_p6_no_overlapping_recoveries,
)
from holdfast.services.laboratory.stack.device_results import DeviceResult, classify_holdfast_result
from holdfast.shared.pcie import Address, RegisterValue, Topology, is_answered
from holdfast.shared.pcie.register_names import get_register_bits
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.fabric import LeaseList
from holdfast.shared.protocol.records import Device

from .model import EventPattern, ExpectedEvent, ExpectedRegister, ForbiddenEvent, RunCliCommand, Scenario

_DEVICE_KEPT_RESULTS: Final = frozenset({DeviceResult.KEPT, DeviceResult.REBOUND})


class HostSnapshot(msgspec.Struct, frozen=True):
    """The state of a host at one moment."""

    devices: dict[Address, Device]
    slot_enables: dict[Address, int]  # the bits that a lease masks, for each responding hotplug slot
    config_by_function: dict[Address, dict[str, RegisterValue]]  # the software-configured registers of each function


class ScenarioObservations(msgspec.Struct, frozen=True):
    """The data collected during one run of a scenario."""

    all_events: tuple[Event, ...]  # since the stack started
    events: tuple[Event, ...]  # since the scenario began
    topology: Topology  # every function that existed before or after
    before: HostSnapshot
    after: HostSnapshot
    leases: LeaseList
    checked_register_values: tuple[RegisterValue | None, ...]  # those that the scenario checks; None: not implemented
    command_exit_times: tuple[tuple[RunCliCommand, datetime], ...]  # with their exit times
    step_failures: tuple[str, ...]  # failures to perform the steps


def evaluate_run(scenario: Scenario, run: ScenarioObservations) -> tuple[str, ...]:
    """Return the failures of a run; empty if the scenario passed."""
    registers = zip(scenario.file.expected_registers, run.checked_register_values, strict=True)
    return (
        *run.step_failures,
        *check_event_expectations(scenario, run.events),
        *_check_command_exit_order(scenario, run),
        *_check_device_results(scenario, run),
        *(problem for expected, value in registers for problem in _check_register(expected, value)),
        *_check_invariants(run),
    )


# --- Events ---


def check_event_expectations(scenario: Scenario, events: Sequence[Event]) -> list[str]:
    """Return the failures for expected events (missing, too frequent, out of order) and forbidden ones."""
    ordered = sorted(events, key=lambda event: event.at)
    first = {expect.name: _find_first_match(expect, ordered) for expect in scenario.file.expected_events if expect.name}
    failures: list[str] = []
    for expect in scenario.file.expected_events:
        failures += _check_expected_event(expect, ordered, first)
    for never in scenario.file.forbidden_events:
        failures += _check_forbidden_event(never, ordered, first)
    return failures


def has_pending_expectations(scenario: Scenario, events: Sequence[Event]) -> bool:
    """Return whether an expected event has not yet been published as often as required."""
    return any(
        sum(map(expect.matches, events)) < (expect.exactly or expect.at_least)
        for expect in scenario.file.expected_events
    )


def _check_expected_event(
    expect: ExpectedEvent, ordered: Sequence[Event], first: Mapping[str, Event | None]
) -> Iterator[str]:
    matches = [event for event in ordered if expect.matches(event)]
    if expect.exactly is not None and len(matches) != expect.exactly:
        yield f"expected exactly {expect.exactly}, got {len(matches)}: {expect}"
    elif len(matches) < expect.at_least:
        yield f"expected at least {expect.at_least}, got {len(matches)}: {expect}"
    earlier = first.get(expect.after) if expect.after else None
    if matches and earlier is not None and matches[0].at <= earlier.at:
        yield f"expected after {expect.after!r}, but published before it: {expect}"


def _check_forbidden_event(
    never: ForbiddenEvent, ordered: Sequence[Event], first: Mapping[str, Event | None]
) -> Iterator[str]:
    begin = first.get(never.after) if never.after else None
    end = first.get(never.before) if never.before else None
    for event in ordered:
        late_enough = never.after is None or (begin is not None and event.at > begin.at)
        early_enough = end is None or event.at < end.at
        if never.matches(event) and late_enough and early_enough:
            before = f" before {never.before!r}" if never.before else ""
            after = f" after {never.after!r}" if never.after else ""
            yield f"forbidden event{before}{after}: {never}: {event.data}"
            return


def _check_command_exit_order(scenario: Scenario, run: ScenarioObservations) -> Iterator[str]:
    bounds = {expect.name: expect for expect in scenario.file.expected_events if expect.name}
    ordered = sorted(run.events, key=lambda event: event.at)
    for command, at in run.command_exit_times:
        if command.ends_after is None:
            continue
        event = _find_first_match(bounds[command.ends_after], ordered)
        if event is None or event.at > at:
            yield f"holdfast {' '.join(command.argv)} exited before {command.ends_after!r} was published"


def _find_first_match(pattern: EventPattern, ordered: Sequence[Event]) -> Event | None:
    return next((event for event in ordered if pattern.matches(event)), None)


# --- Functions and registers ---


def _check_device_results(scenario: Scenario, run: ScenarioObservations) -> Iterator[str]:
    """Check each function's result. Unless the scenario says otherwise, it must be kept or stay unregistered (P3)."""
    before = run.before.devices
    after = run.after.devices
    for function in sorted({*before, *after, *scenario.file.outcome}):
        old_entry = before.get(function)
        expected_result = scenario.file.outcome.get(
            function, DeviceResult.KEPT if old_entry is not None and old_entry.present else None
        )
        result, why = classify_holdfast_result(function, old_entry, after.get(function), run.events)
        if expected_result is None:
            if result is DeviceResult.ADDED:
                yield f"{function}: unexpectedly {result} ({why})"
        elif result is not expected_result:
            yield f"{function}: expected {expected_result}, got {result} ({why})"
        elif result in _DEVICE_KEPT_RESULTS:
            yield from _check_config_restored(function, run)


def _check_config_restored(function: Address, run: ScenarioObservations) -> Iterator[str]:
    before_value = run.before.config_by_function.get(function, {})
    after_value = run.after.config_by_function.get(function, {})
    for name, value in before_value.items():
        if after_value.get(name) != value:
            yield f"P3: {name} of {function} is {after_value.get(name)}, was {value}"


def _check_register(expected: ExpectedRegister, value: RegisterValue | None) -> Iterator[str]:
    where = f"{expected.register} of {expected.function}"
    if value is None or not is_answered(value):
        yield f"{where}: the function does not respond"
        return
    known_bits = get_register_bits(expected.register)
    yield from (f"{where} is {value:#x}: {name} is not set" for name in expected.set if not value & known_bits[name])
    yield from (f"{where} is {value:#x}: {name} is set" for name in expected.clear if value & known_bits[name])
    if expected.value is not None and value != expected.value:
        yield f"{where} is {value:#x}, expected {expected.value:#x}"


# --- Invariants of every run ---


def _check_invariants(run: ScenarioObservations) -> Iterator[str]:
    yield from (violation.text for violation in check_events_well_formed(run.all_events))
    for invariant in (
        check_p1_mask_before_reset,
        check_p2_close_order,
        check_p6_no_overlapping_recoveries,
        check_firmware_registers_untouched,
    ):
        yield from (violation.text for violation in invariant(run.all_events, run.topology))
    yield from (f"P2: lease {lease.id} on {lease.port} is still open" for lease in run.leases.leases)
    quarantined = {
        function.address
        for quarantine in run.leases.quarantines
        if run.topology.find(quarantine.port) is not None
        for function in run.topology.subtree(quarantine.port)
    }
    for port, enables in run.before.slot_enables.items():
        after_value = run.after.slot_enables.get(port, enables)
        if after_value != enables and port not in quarantined:
            yield (
                f"P2: slot {port} has enable bits {after_value:#06x} instead of {enables:#06x}, and no lease covers it"
            )

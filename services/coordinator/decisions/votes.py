"""Merge driver votes into one plan for the subtree, and derive each function's verdict. No I/O.

The kernel folds votes one by one (err.c, merge_result): of CAN_RECOVER and RECOVERED the last one wins, and a single
driver without error handlers overrides all others. Here the votes form a totally ordered lattice, so their order does
not matter. They are ordered by how much more they ask of the recovery:

    NONE, NO_HANDLER, DISCONNECT  <  RECOVERED  <  CAN_RECOVER  <  NEED_RESET

NO_HANDLER does not affect the other functions: only that function's driver is rebound, if there is a reset. DISCONNECT
gives up only its own function. Both are the bottom of the lattice, and are evaluated per function in the verdict.
"""

from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.decisions.tables import DecisionRow, DecisionTable, when
from holdfast.shared.health.device_state import Condition, DeviceState, describe_failures, explain_failure
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol.fabric import (
    DriverVerdict,
    FunctionOutcome,
    FunctionResult,
    HolderReport,
    Lease,
    Scope,
    Verdict,
)
from holdfast.shared.protocol.records import RecoveryRecord
from holdfast.shared.protocol.requests import ChannelState, DriverStep, Vote

_VOTES_LOWEST_TO_HIGHEST: Final = (Vote.NONE, Vote.RECOVERED, Vote.CAN_RECOVER, Vote.NEED_RESET)
_RESET_STEPS: Final = (DriverStep.RESET_PREPARE, DriverStep.RESET, DriverStep.RESET_DONE)
_FAILING_SLOT_RESET_VOTES: Final = frozenset({Vote.DISCONNECT, Vote.NEED_RESET})  # asking for a second reset fails


def merge_votes(votes: Iterable[Vote]) -> Vote:
    """Return the highest vote: NONE, RECOVERED, CAN_RECOVER or NEED_RESET. Order and repeats do not matter."""
    return max(
        (vote for vote in votes if vote in _VOTES_LOWEST_TO_HIGHEST),
        key=_VOTES_LOWEST_TO_HIGHEST.index,
        default=Vote.NONE,
    )


def find_disconnected(record: RecoveryRecord) -> frozenset[Address]:
    """Return the functions whose drivers have disconnected before the reset, and get no slot_reset.

    As in Linux, they do get it if another driver has asked for the reset.
    """
    votes = {**record.get_votes(DriverStep.ERROR_DETECTED), **record.get_votes(DriverStep.MMIO_ENABLED)}
    if merge_votes(votes.values()) is Vote.NEED_RESET:
        return frozenset()
    return frozenset(function for function, vote in votes.items() if vote is Vote.DISCONNECT)


def has_driver_given_up(function: Address, record: RecoveryRecord) -> bool:
    """Return whether the function's driver, or the kernel's reset of it, failed. The last vote counts.

    A driver that never answered is stuck in its callback. That would hang the kernel's recovery; here only its function
    fails.
    """
    resets = (record.get_votes(step).get(function) for step in _RESET_STEPS)
    if function in record.details.timed_out_drivers or Vote.DISCONNECT in resets:
        return True
    after_reset = record.get_votes(DriverStep.SLOT_RESET).get(function)
    if after_reset is not None:
        return after_reset in _FAILING_SLOT_RESET_VOTES
    for step in (DriverStep.MMIO_ENABLED, DriverStep.ERROR_DETECTED):
        vote = record.get_votes(step).get(function)
        if vote is not None:
            return vote is Vote.DISCONNECT
    return False


def list_stranded_drivers(
    lease: Lease, topology: Topology, restored: Collection[Address], votes: Mapping[Address, Vote]
) -> list[Address]:
    """Return the functions whose Linux driver has missed a reset, and whose link may be disabled for its unbind.

    That needs a port which the lease masks, and no running driver below it. `votes`: those of slot_reset.
    """
    if not topology.has_kernel or lease.scope is not Scope.LINK_RESET:
        return []
    idle = {function for function in restored if votes.get(function) is not Vote.RECOVERED}
    idle.update(saved.address for saved in lease.functions if saved.is_gone)
    stranded = []
    for function in restored:
        port = topology.port_above(function)
        if votes.get(function) is not Vote.NO_HANDLER or port is None or not lease.has_function(port.address):
            continue
        if all(below.address in idle for below in topology.descendants(port.address)):
            stranded.append(function)
    return stranded


class DriverBindingOutcome(StrEnum):
    """The effect of a recovery on the binding of a function's driver."""

    KEPT = "kept"
    REBOUND = "again"
    UNBOUND = "none"  # unbound and not rebound


class VerdictConditions(msgspec.Struct, frozen=True):
    """The inputs of the verdict table for one function whose hardware has recovered."""

    got_perm_failure: bool  # its driver was notified of a permanent failure, so the device came back too late
    binding: DriverBindingOutcome
    driver_gave_up: bool
    works: bool = True  # neither the kernel's reset nor its state at the end shows otherwise


_RECOVERED_IN_TIME: Final = when(got_perm_failure=False, works=True)

VERDICT_TABLE: Final = DecisionTable(
    VerdictConditions,
    DecisionRow("V5", when(got_perm_failure=True), Verdict.FAILED, "its driver was notified of a permanent failure"),
    DecisionRow("V6", _RECOVERED_IN_TIME | when(binding=DriverBindingOutcome.REBOUND),
        Verdict.REBOUND, "its driver was rebound, so earlier votes do not apply"),
    DecisionRow("V7", _RECOVERED_IN_TIME | when(binding=DriverBindingOutcome.UNBOUND),
        Verdict.FAILED, "its driver was unbound and not rebound"),
    DecisionRow("V8", _RECOVERED_IN_TIME | when(binding=DriverBindingOutcome.KEPT, driver_gave_up=True),
        Verdict.FAILED, "its driver reported that it cannot recover"),
    DecisionRow("V9", _RECOVERED_IN_TIME | when(binding=DriverBindingOutcome.KEPT, driver_gave_up=False), Verdict.KEPT),
    DecisionRow("V10", when(got_perm_failure=False, works=False),
        Verdict.FAILED, "it does not work, whatever its driver has voted"),
)  # fmt: skip


def make_report(record: RecoveryRecord) -> HolderReport:
    """Return the journal's part of the result: the state of each driver, and whether the reset was made."""
    details = record.details
    drivers = {}
    for function in sorted(set(details.not_working).union(*record.votes_by_step.values())):
        verdict = VERDICT_TABLE.evaluate(_verdict_conditions(function, record)).result
        if verdict is Verdict.REBOUND and function in details.replaced:
            verdict = Verdict.REPLACED
        why = describe_failures({function: details.not_working[function]}) if function in details.not_working else ""
        if verdict is not Verdict.KEPT:
            drivers[function] = DriverVerdict(verdict, why)
    unchecked = {function: function in details.driven_functions for function in details.unchecked}
    return HolderReport(
        drivers=drivers, was_reset=details.was_reset, why_not_reset=details.why_not_reset, unchecked=unchecked
    )


def list_surviving_functions(outcomes: Iterable[FunctionOutcome], record: RecoveryRecord) -> tuple[Address, ...]:
    """Return the functions that are kept or rebound, unless the kernel's state shows that they do not work."""
    recovered = (outcome.function for outcome in outcomes if outcome.result is FunctionResult.RECOVERED)
    return tuple(
        function
        for function in recovered
        if VERDICT_TABLE.evaluate(_verdict_conditions(function, record)).result is not Verdict.FAILED
    )


def with_device_states(record: RecoveryRecord, states: Mapping[Address, DeviceState]) -> RecoveryRecord:
    """Return the journal with the functions that do not work in these states, and those that may not."""
    driven = record.details.driven_functions
    reasons = {function: explain_failure(state, had_driver=function in driven) for function, state in states.items()}
    # Keep the earlier entries, because a successor that only closes the lease reads no function.
    reasons = {**record.details.not_working, **reasons}
    not_working = {function: why for function, why in reasons.items() if why}
    unknown = {function for function, state in states.items() if state.condition is Condition.UNKNOWN}
    unchecked = tuple(sorted(unknown.union(set(record.details.unchecked) - states.keys())))
    details = msgspec.structs.replace(record.details, not_working=not_working, unchecked=unchecked)
    return msgspec.structs.replace(record, details=details)


def rebound_functions(record: RecoveryRecord) -> tuple[Address, ...]:
    """Return the functions whose drivers were unbound and then rebound."""
    steps = (DriverStep.BIND, DriverStep.RESET_DONE, DriverStep.RESET, DriverStep.PROBE)
    bound = {function for step in steps for function in record.get_votes(step)}
    return tuple(
        sorted(function for function in bound if _driver_binding(function, record) is DriverBindingOutcome.REBOUND)
    )


def _verdict_conditions(function: Address, record: RecoveryRecord) -> VerdictConditions:
    if function in record.details.stale_functions:  # the kernel has given the new device its driver
        works = function not in record.details.not_working
        return VerdictConditions(
            got_perm_failure=False, binding=DriverBindingOutcome.KEPT, driver_gave_up=False, works=works
        )
    has_reset_failed = record.get_votes(DriverStep.RESET).get(function) is Vote.DISCONNECT  # even if it was rebound
    return VerdictConditions(
        got_perm_failure=function in record.get_votes(ChannelState.PERM_FAILURE),
        binding=_driver_binding(function, record),
        driver_gave_up=has_driver_given_up(function, record),
        works=function not in record.details.not_working and not has_reset_failed,
    )


def _driver_binding(function: Address, record: RecoveryRecord) -> DriverBindingOutcome:
    if any(record.get_votes(step).get(function) is Vote.UNBOUND for step in (DriverStep.RESET, DriverStep.PROBE)):
        return DriverBindingOutcome.REBOUND  # the same call has bound it again
    prepared = record.get_votes(DriverStep.RESET_PREPARE).get(function) is Vote.UNBOUND
    bound = record.get_votes(DriverStep.RESET_DONE if prepared else DriverStep.BIND).get(function)
    if bound is None:
        was_unbound = prepared or function in record.get_votes(DriverStep.UNBIND)
        return DriverBindingOutcome.UNBOUND if was_unbound else DriverBindingOutcome.KEPT
    failed = bound is Vote.DISCONNECT or function in record.details.timed_out_drivers
    return DriverBindingOutcome.UNBOUND if failed else DriverBindingOutcome.REBOUND

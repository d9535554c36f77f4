"""Fold the kernel log into recoveries. No I/O.

A recovery (linux drivers/pci/pcie/err.c, pcie_do_recovery) has one result for all functions below its port. The thread
that runs it logs the error first and the result last, so the fold is the same however late the log is read.

The kernel never rate-limits a containment, a fatal error or a result. Since Linux 6.16 it rate-limits non-fatal errors,
so a result counts even if its start was not logged.
"""

from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.protocol.events import ContainmentEntered
from holdfast.shared.protocol.records import Verdict
from holdfast.shared.protocol.requests import Cause

from .event_data import make_containment_event
from .events import KernelEvent, KernelEventType

_CAUSES_WITH_RESET: Final = frozenset({Cause.DPC, Cause.AER_FATAL})
_RESULT_BY_EVENT: Final = {KernelEventType.RECOVERED: Verdict.KEPT, KernelEventType.RECOVERY_FAILED: Verdict.FAILED}
# These name the function that had the error. All other events name the port.
ERROR_EVENT_TYPES: Final = frozenset({KernelEventType.UNCORRECTABLE_LOGGED, KernelEventType.FIRMWARE_ERROR_SEVERITY})
# These need the endpoints below their port.
SUBTREE_EVENT_TYPES: Final = frozenset(
    {*ERROR_EVENT_TYPES, *_RESULT_BY_EVENT, KernelEventType.CONTAINED, KernelEventType.SLOT_CHANGED}
)


class KernelRecovery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A recovery that the kernel has started at a port."""

    sequence: int  # of its first log record, which identifies it
    port: Address
    source: Address  # the function or port that its first record names
    cause: Cause | None  # None if its start is not in the log
    text: str
    started_at: datetime
    started_s: float  # on the clock of the log
    functions: tuple[Address, ...]  # below the port
    containment: ContainmentEntered | None = None
    is_port_known: bool = True  # otherwise its bus was gone when the log was read, and `port` is the source
    was_reset: bool = False
    is_concurrent: bool = False  # with another at its port; the log does not show which result is whose
    may_have_ended: bool = False  # records were lost while it ran
    removed: frozenset[Address] = frozenset()  # by pciehp, while it ran
    added: frozenset[Address] = frozenset()  # while it ran
    ended_at: datetime | None = None
    result: Verdict | None = None  # None while it runs, or if its result is not in the log
    duration_s: float | None = None  # None unless both its start and its result are in the log
    verdicts: Mapping[Address, Verdict] = {}
    may_need_repair: bool = False  # it may have left the card unconfigured, and nothing has happened to it since
    is_published: bool = False

    @property
    def is_running(self) -> bool:
        """Whether the log shows no end of it."""
        return self.ended_at is None

    @property
    def is_done(self) -> bool:
        """Whether it has been published, and needs no repair."""
        return self.is_published and not self.may_need_repair


class TrackerState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The recoveries that run or have not been dealt with yet, oldest first, and what later records will need."""

    recoveries: tuple[KernelRecovery, ...] = ()
    unlogged_cause_by_port: Mapping[Address, Cause] = {}  # for a result that has no start of its own
    without_callback: frozenset[Address] = frozenset()  # functions, until the result of their recovery
    firmware_status_by_function: Mapping[Address, int] = {}

    def find(self, sequence: int) -> KernelRecovery | None:
        """Return a recovery, unless it has been forgotten."""
        return next((recovery for recovery in self.recoveries if recovery.sequence == sequence), None)

    def with_recovery(self, new: KernelRecovery) -> "TrackerState":
        """Return the state with a recovery added or replaced."""
        by_sequence = {recovery.sequence: recovery for recovery in (*self.recoveries, new)}
        return replace(self, recoveries=tuple(by_sequence.values()))

    def without(self, sequence: int) -> "TrackerState":
        """Return the state without a recovery."""
        return replace(self, recoveries=tuple(other for other in self.recoveries if other.sequence != sequence))


class Subtree(NamedTuple):
    """The port that an event concerns (None if its bus is gone), and the endpoints that are below it now."""

    port: Address | None
    endpoints: tuple[Address, ...]


def apply_logged_event(state: TrackerState, event: KernelEvent, subtree: Subtree) -> TrackerState:
    """Return the state after one event from the log."""
    address = event.address
    assert address is not None
    match event.kind:
        case KernelEventType.CONTAINED | KernelEventType.UNCORRECTABLE_LOGGED | KernelEventType.FIRMWARE_ERROR_SEVERITY:
            return _start_or_join(state, _make_recovery(event, subtree, _find_cause(state, event)), event)
        case KernelEventType.RECOVERED | KernelEventType.RECOVERY_FAILED:
            return _end_with_result(state, event, subtree)
        case KernelEventType.FIRMWARE_ERROR_STATUS:
            return replace(state, firmware_status_by_function={address: event.status_register})
        case KernelEventType.NO_CALLBACK:
            return replace(state, without_callback=state.without_callback | {address})
    return replace(state, recoveries=tuple(_note_event(recovery, event, subtree) for recovery in state.recoveries))


def apply_gap(state: TrackerState) -> TrackerState:
    """Return the state after records were lost."""
    return TrackerState(
        recoveries=tuple(replace(recovery, may_have_ended=recovery.is_running) for recovery in state.recoveries)
    )


def end_without_result(state: TrackerState, recovery: KernelRecovery, at: datetime) -> TrackerState:
    """End a recovery that the kernel is no longer running, although the log has no result."""
    verdicts = dict.fromkeys(recovery.removed.intersection(recovery.functions), Verdict.REMOVED)
    return _with_end(state, replace(recovery, ended_at=at, verdicts=verdicts))


def _find_cause(state: TrackerState, event: KernelEvent) -> Cause | None:
    if event.kind is KernelEventType.CONTAINED:
        return Cause.DPC
    is_fatal = event.severity is Severity.FATAL
    if event.kind is KernelEventType.FIRMWARE_ERROR_SEVERITY:
        if event.address is None or event.address not in state.firmware_status_by_function:
            return None
        is_fatal = bool(state.firmware_status_by_function[event.address] & event.status_register)
    return Cause.AER_FATAL if is_fatal else Cause.AER_NONFATAL


def _make_recovery(event: KernelEvent, subtree: Subtree, cause: Cause | None) -> KernelRecovery:
    assert event.address is not None
    assert event.at is not None
    return KernelRecovery(
        sequence=event.sequence,
        port=subtree.port or event.address,
        source=event.address,
        cause=cause,
        text=event.text,
        started_at=event.at,
        started_s=event.kernel_time_s,
        functions=subtree.endpoints,
        containment=make_containment_event(event) if event.kind is KernelEventType.CONTAINED else None,
        is_port_known=subtree.port is not None,
        was_reset=cause in _CAUSES_WITH_RESET,
    )


def _list_running(state: TrackerState, port: Address) -> list[KernelRecovery]:
    return [recovery for recovery in state.recoveries if recovery.is_running and recovery.port == port]


def _start_or_join(state: TrackerState, new: KernelRecovery, event: KernelEvent) -> TrackerState:
    """Start a recovery, unless the one that runs at the port may be the only one for this error."""
    for earlier in _list_running(state, new.port):
        is_same_thread = earlier.cause is new.cause is Cause.DPC  # a port has one DPC thread
        if earlier.may_have_ended or (is_same_thread and not earlier.is_concurrent):
            state = end_without_result(state, earlier, new.started_at)
    running, is_error_of_port = _list_running(state, new.port), new.source == new.port and new.cause is not Cause.DPC
    if is_error_of_port and any(recovery.cause is Cause.DPC for recovery in running):
        return state  # the error that has triggered DPC
    # AER logs the errors of all functions first. It then recovers each one whose status is still set, which it does
    # not check for a fatal error of an endpoint.
    is_certain = new.cause is Cause.DPC or (event.severity is Severity.FATAL and not is_error_of_port)
    is_joined = bool(running) and not is_certain
    if new.cause is not None and (is_joined or new.cause is Cause.AER_NONFATAL):
        state = replace(state, unlogged_cause_by_port={**state.unlogged_cause_by_port, new.port: new.cause})
    return state if is_joined else _with_start(state, new, running)


def _with_start(state: TrackerState, new: KernelRecovery, running: Collection[KernelRecovery]) -> TrackerState:
    """Store a new recovery. Its result may be taken for that of one that is `running`, which so shares its reset."""
    for earlier in running:
        state = state.with_recovery(replace(earlier, is_concurrent=True, was_reset=earlier.was_reset or new.was_reset))
    return state.with_recovery(replace(new, is_concurrent=bool(running)))


def _end_with_result(state: TrackerState, event: KernelEvent, subtree: Subtree) -> TrackerState:
    """End the oldest recovery of the port. Linux 4.18 and 4.19 name the source instead of the port."""
    port, result = event.address, _RESULT_BY_EVENT[event.kind]
    assert port is not None
    running = [recovery for recovery in state.recoveries if recovery.is_running]
    candidates = (
        *(recovery for recovery in running if port in {recovery.port, recovery.source}),
        *(recovery for recovery in running if not recovery.is_port_known),
    )
    if candidates:
        recovery = replace(candidates[0], duration_s=round(event.kernel_time_s - candidates[0].started_s, 3))
        recovery = recovery if recovery.is_port_known else replace(recovery, port=port)
    else:
        causes = dict(state.unlogged_cause_by_port)
        recovery = _make_recovery(event, subtree, causes.get(port))
        if recovery.cause is not Cause.AER_NONFATAL:  # only those are rate-limited, and so may repeat
            causes.pop(port, None)
            state = replace(state, unlogged_cause_by_port=causes)
    functions = sorted({*subtree.endpoints, *(recovery.functions if recovery.port == port else ())})
    ended = replace(recovery, functions=tuple(functions), ended_at=event.at, result=result)
    ended = replace(ended, verdicts=_decide_verdicts(ended, port, subtree.endpoints, state.without_callback))
    return _with_end(replace(state, without_callback=state.without_callback.difference(functions)), ended)


def _decide_verdicts(
    ended: KernelRecovery, port: Address, present: Collection[Address], without_callback: Collection[Address]
) -> dict[Address, Verdict]:
    assert ended.result is not None
    # Without a callback a driver was not stopped, so only a reset harms it. It was not resumed either.
    is_harmed = ended.result is Verdict.FAILED and ended.was_reset
    verdicts = {
        function: Verdict.REMOVED if function in ended.removed or function not in present else ended.result
        for function in ended.functions
        if is_harmed or function not in without_callback
        if function in ended.removed or function not in ended.added
    }
    return verdicts or ({port: ended.result} if is_harmed else {})


def _with_end(state: TrackerState, ended: KernelRecovery) -> TrackerState:
    """Store an ended recovery. It takes over the repair that an earlier one of the port may need."""
    # After a non-fatal error the kernel may give up without a reset, and the card is as it was.
    may_be_unconfigured = ended.result is not Verdict.KEPT and (ended.was_reset or ended.cause is None)
    is_pending = any(other.may_need_repair for other in state.recoveries if other.port == ended.port)
    others = (replace(item, may_need_repair=False) if item.port == ended.port else item for item in state.recoveries)
    ended = replace(ended, may_need_repair=may_be_unconfigured or is_pending)
    return replace(state, recoveries=tuple(others)).with_recovery(ended)


def _note_event(recovery: KernelRecovery, event: KernelEvent, subtree: Subtree) -> KernelRecovery:
    if event.kind is KernelEventType.FUNCTION_FOUND and event.address is not None:
        if recovery.is_running:
            return replace(recovery, added=recovery.added | {event.address})
        return replace(recovery, may_need_repair=False) if event.address in recovery.functions else recovery
    if not recovery.is_running:
        return recovery
    if event.removes_card:
        return replace(recovery, removed=recovery.removed.union(subtree.endpoints))
    is_reset = event.kind is KernelEventType.LINK_RESET and event.address == recovery.port
    return replace(recovery, was_reset=True) if is_reset else recovery

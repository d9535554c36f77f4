"""Check that every lease, error and driver callback sequence is completed, whichever process dies. No I/O.

It also checks that no lease is taken from a live holder, and that no driver is resumed on a different card.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.records import RecoveryRecord, RecoveryState, Step
from holdfast.shared.protocol.requests import Cause, DriverStep, Vote

_FABRIC_HOLDER_NAME: Final = "fabric"  # the holder of a lease that has expired
# Callbacks come in sequences, named after their first callback. These map a callback to the sequence that it opens or
# continues, and to the one that it closes.
_SEQUENCE_OPENED_BY: Final[Mapping[str, DriverStep]] = {
    DriverStep.ERROR_DETECTED: DriverStep.ERROR_DETECTED,
    DriverStep.MMIO_ENABLED: DriverStep.ERROR_DETECTED,
    DriverStep.SLOT_RESET: DriverStep.ERROR_DETECTED,
    DriverStep.RESET_PREPARE: DriverStep.RESET_PREPARE,
    DriverStep.UNBIND: DriverStep.UNBIND,
}
_SEQUENCE_CLOSED_BY: Final[Mapping[str, DriverStep]] = {
    DriverStep.RESUME: DriverStep.ERROR_DETECTED,
    DriverStep.RESET_DONE: DriverStep.RESET_PREPARE,
    DriverStep.BIND: DriverStep.UNBIND,
}
# These callbacks end all open sequences.
_SEQUENCE_RESETTING_CALLBACKS: Final = frozenset({DriverStep.BIND, DriverStep.UNBIND, "perm_failure"})
_SURVIVING_VERDICTS: Final = frozenset({Verdict.KEPT, Verdict.REBOUND})
CardSwap = tuple[datetime, Address]


def check_run_completed(
    history: Sequence[Event],
    topology: Topology,
    swapped: Iterable[CardSwap] = (),
    forgotten: Collection[Address] = (),
    journals: Iterable[RecoveryRecord] = (),
) -> Iterator[Violation]:
    """Check the chronological history of a finished run.

    `swapped` gives the time at which each function's card was swapped. `forgotten` are removed functions whose records
    NATS has lost, so their drivers' callbacks are unknown. `journals` are the final journals; they show the callbacks
    of a coordinator that died before its events were stored.
    """
    predecessors = _find_predecessor_leases(history)
    completed = {
        (lease, function, _SEQUENCE_CLOSED_BY.get(step))
        for record in journals
        for step, votes in record.votes_by_step.items()
        if record.state is RecoveryState.CLOSED
        for function in votes
        for lease in (record.lease, predecessors.get(record.lease))
    }
    yield from _check_leases_end(history)
    yield from _check_callbacks_complete(history, forgotten, completed)
    yield from _check_errors_recovered(history, topology)
    for at, function in swapped:
        yield from _check_not_resumed_on_swapped_card(history, at, function)


def _check_leases_end(history: Iterable[Event]) -> Iterator[Violation]:
    priorities: dict[str | None, str] = {}
    open_leases: dict[str | None, Address] = {}
    for event in history:
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseOpened(priority=priority):
                priorities[event.lease] = priority
                open_leases[event.lease] = event.port
            case events.LeaseClosed() | events.LeasePreempted():
                open_leases.pop(event.lease, None)
            case events.LeaseTakenOver(holder=holder, expired=False, heartbeat_age_s=silent_s) if (
                holder == _FABRIC_HOLDER_NAME
            ):
                yield (
                    Violation(
                        Harm.LOST_CARD,
                        f"P7: the fabric service took over {event.lease} only {silent_s} s after its holder's last "
                        "heartbeat",
                    )
                )
            case events.RecoveryWaiting(blocking_lease=behind) if priorities.get(behind) == "slot_operation":
                yield Violation(Harm.NONE, f"P5: {event.lease} waited for the slot operation {behind}")
    yield from (
        Violation(Harm.NONE, f"P10: no event reports the end of {lease} on {port}")
        for lease, port in open_leases.items()
    )


def _check_callbacks_complete(
    history: Iterable[Event],
    forgotten: Collection[Address],
    completed: Collection[tuple[str | None, Address, str | None]],
) -> Iterator[Violation]:
    # For each function: the open sequences, each with the lease under which it began.
    awaited: defaultdict[Address, dict[str, str | None]] = defaultdict(dict)
    released_at: dict[Address, datetime] = {}
    for event in history:
        data = event.read(EVENT_DATA_CLASSES[event.what])
        for function, step, since_s in _delivered_callbacks(data):
            # A coordinator that was frozen may report late on a driver that has since been unbound.
            if function not in released_at or event.at - timedelta(seconds=since_s) >= released_at[function]:
                _track_open_callbacks(awaited[function], step, event.lease)
        match data:
            case events.RecoveryClosed(verdicts=verdicts) if event.service != "fabric":  # which leaves them pending
                for address, verdict in verdicts.items():
                    if verdict not in _SURVIVING_VERDICTS:
                        awaited.pop(Address.parse(address), None)
            case events.RecoveryVote(function=function, step=step, driver=driver, vote=vote, answered=True) if (
                step in _SEQUENCE_OPENED_BY and (driver is None or vote == Vote.NO_HANDLER)
            ):
                # The reply was only late: there is no driver or no handler, so no sequence was opened.
                awaited[function].pop(_SEQUENCE_OPENED_BY[step], None)
            case events.DeviceRebound(function=function):
                # This also covers a coordinator that died before it reported the bind.
                awaited[function].pop(DriverStep.UNBIND, None)
            case events.DeviceRemoved(function=function) | events.DeviceAdded(function=function):
                awaited.pop(function, None)
                released_at[function] = event.at
    yield from (
        Violation(
            Harm.LOST_CARD, f"P3: the driver of {waiting} received {step}, but not the callback that completes it"
        )
        for waiting, open_callbacks in awaited.items()
        for step, lease in open_callbacks.items()
        if waiting not in forgotten and (lease, waiting, step) not in completed
    )


def _delivered_callbacks(data: events.EventData | None) -> Iterator[tuple[Address, str, float]]:
    """Yield each function whose driver received a callback, with the callback and the seconds since.

    This includes callbacks that are still running: if the coordinator is stopped, their reply is never reported.
    """
    match data:
        case events.RecoveryVote(function=function, step=step, driver=str(), vote=vote, duration_s=took_s):
            if vote != Vote.NO_HANDLER:
                yield function, step, took_s
        case events.RecoveryVote(function=function, step=DriverStep.RESET_DONE, answered=True, duration_s=took_s):
            # There is no driver. The reply to `reset_prepare` that said so may have been lost.
            yield function, DriverStep.RESET_DONE, took_s
        case events.RecoveryProgress(step=step, waiting=waiting, waited_s=float(waited_s)) if (
            step in _SEQUENCE_OPENED_BY
        ):
            yield from ((function, step, waited_s) for function in waiting)


def _track_open_callbacks(awaited: dict[str, str | None], step: str, lease: str | None) -> None:
    """Update a driver's open sequences after a callback."""
    if step in _SEQUENCE_RESETTING_CALLBACKS:
        awaited.clear()
    if step in _SEQUENCE_OPENED_BY:
        awaited[_SEQUENCE_OPENED_BY[step]] = lease
    awaited.pop(_SEQUENCE_CLOSED_BY.get(step, ""), None)


def _find_predecessor_leases(history: Iterable[Event]) -> dict[str, str | None]:
    """Map each lease that continues a journal to the previous lease, which the fabric had closed."""
    progress = ((event.lease, event.read(events.RecoveryProgress)) for event in history)
    return {lease: data.continues for lease, data in progress if lease and data and data.continues}


def _check_errors_recovered(history: Iterable[Event], topology: Topology) -> Iterator[Violation]:
    """Yield a violation for each uncorrectable error that no lease covered."""
    pending: dict[Address, str] = {}
    covered: dict[str | None, frozenset[Address]] = {}
    removed: set[Address] = set()  # a root port can still name such a function as the source of an error
    for event in history:
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.ErrorFatal(function=function) | events.ErrorNonfatal(function=function):
                if function not in removed:
                    pending[function] = event.what
            case events.LeaseOpened(priority=priority) if priority != "slot_operation" and topology.find(event.port):
                covered[event.lease] = frozenset(below.address for below in topology.subtree(event.port))
            case events.LeaseClosed() | events.LeasePreempted():
                subtree = covered.pop(event.lease, frozenset())
                pending = {address: event_type for address, event_type in pending.items() if address not in subtree}
            case events.DeviceRemoved(function=function):
                pending.pop(function, None)
                removed.add(function)
            case events.DeviceAdded(function=function):
                pending.pop(function, None)
                removed.discard(function)
            case events.ErrorIgnored(functions=gone, reason=events.IgnoreReason.DEVICE_GONE):
                # The error came from the loss of a card that has since been removed.
                pending = {address: event_type for address, event_type in pending.items() if address not in gone}
    yield from (
        Violation(Harm.LOST_CARD, f"P3: {address} reported {event_type}, but was not recovered")
        for address, event_type in pending.items()
    )


def check_no_repeated_registration(history: Iterable[Event]) -> Iterator[Violation]:
    """Check that no function is registered again without a removal (P3). A lost registry restarts the count.

    This does not apply if `hotplug` or NATS has died: a removal may then have been stored without an event.
    """
    generations: dict[Address, int] = {}
    for event in history:
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.DeviceAdded(function=function, generation=generation):
                if generations.get(function, generation) < generation:
                    yield Violation(
                        Harm.LOST_CARD,
                        f"P3: {function} was registered again without a removal: generation {generation}",
                    )
                generations[function] = generation
            case events.DeviceRemoved(function=function):
                generations.pop(function, None)


def check_no_needless_recovery(history: Iterable[Event]) -> Iterator[Violation]:
    """Check that no port had more DPC recoveries than containments (P9).

    This does not apply if `dpc` has died: it may have requested a recovery without publishing the containment.
    """
    contained: Counter[Address] = Counter()
    for event in history:
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.ContainmentEntered():
                contained[event.port] += 1
            case events.RecoveryStarted() if event.cause == Cause.DPC:
                contained[event.port] -= 1
                if contained[event.port] < 0:
                    yield Violation(Harm.NONE, f"P9: {event.port} had more DPC recoveries than DPC triggers")


def _check_not_resumed_on_swapped_card(
    history: Iterable[Event], swapped_at: datetime, swapped_function: Address
) -> Iterator[Violation]:
    """Check that no driver was resumed on a card that was swapped before the last verification."""
    opened: dict[str | None, datetime] = {}
    verified: dict[str | None, datetime] = {}
    for event in history:
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseOpened():
                opened.setdefault(event.lease, event.at)
            case events.RecoveryStep(step=Step.VERIFY):
                verified[event.lease] = event.at
            case events.RecoveryVote(function=function, step=DriverStep.SLOT_RESET, driver=str()) if (
                function == swapped_function and event.lease in opened and event.lease in verified
            ):
                if opened[event.lease] < swapped_at < verified[event.lease]:
                    yield Violation(Harm.WRONG_DEVICE, f"P4: the driver of {function} was resumed on a different card")

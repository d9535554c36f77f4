"""Check that each operation has exactly one result, and that `device.kept` is true (P10). No I/O.

A history has each id once, as the stream does. So two equal results in it were published under different ids.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Hashable, Iterator, Sequence
from datetime import datetime

from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.history.outage import find_final_verdicts
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType
from holdfast.shared.protocol.fabric import FunctionResult, Verdict


def check_results_published_once(history: Sequence[Event]) -> Iterator[Violation]:
    """Yield each result that a service has published more than once."""
    counts: Counter[tuple[str, str, Address, Hashable]] = Counter()
    for event in history:
        if (subject := _identify_result(event)) is not None:
            counts[event.service, event.what, event.port, subject] += 1
    for (service, what, port, subject), count in counts.items():
        if count > 1:
            yield Violation(Harm.NONE, f"P10: {service} has published {what} of {port} {count} times: {subject}")


def _identify_result(event: Event) -> Hashable | None:
    """Return what distinguishes a result from the others of its type and port; None if the event is no result."""
    occasion = event.lease or event.at.isoformat()
    match event.read(EVENT_DATA_CLASSES[event.what]):
        case events.DeviceKept(function=function, new_identity=None) | events.DeviceRebound(function=function):
            return occasion, str(function)
        case events.RecoveryClosed(verdicts=verdicts, preempted_by=successor):
            # A preempted lease has no result of its own. Its successor has it.
            return None if successor and not verdicts else occasion
        case events.LeaseClosed() | events.LeasePreempted() | events.QuarantineEntered() | events.QuarantineReleased():
            return occasion
    return None


def check_one_result_each(history: Sequence[Event], lost: Container[str | None] = ()) -> Iterator[Violation]:
    """Yield each operation of the coordinator that has started, and has no result or several. For a finished run.

    `lost`: the leases whose start and journal NATS has lost with its storage. These may have no result.
    """
    results = Counter(event.lease for event in history if event.what is EventType.RECOVERY_CLOSED)
    for event in history:
        allowed = {0, 1} if event.lease in lost else {1}
        if (
            event.what is EventType.RECOVERY_STARTED
            and event.service != "kernel"
            and results[event.lease] not in allowed
        ):
            yield Violation(
                Harm.FALSE_RESULT,
                f"P13: {event.lease} ({event.cause}) has started, and has {results[event.lease]} results",
            )


def list_successful_resets(history: Sequence[Event]) -> Iterator[tuple[Address, str | None, datetime, datetime]]:
    """Yield the target, the id, the start and the end of each reset whose user gets a good verdict for that target."""
    closings = {event.lease: (event, closed) for event in history if (closed := event.read(events.RecoveryClosed))}
    for event in history:
        started = event.read(events.RecoveryStarted)
        if started is None or started.method is None or event.service == "kernel":
            continue
        lease = event.lease
        while lease in closings and closings[lease][1].preempted_by:
            lease = closings[lease][1].preempted_by
        if lease in closings:
            end, closed = closings[lease]
            for function in started.functions:
                if closed.verdicts.get(str(function)) in {Verdict.KEPT, Verdict.REBOUND}:
                    yield function, event.lease, event.at, end.at


def check_generations_published_once(history: Sequence[Event]) -> Iterator[Violation]:
    """Yield each device that was added or removed twice. This does not apply if NATS has lost the registry."""
    counts: Counter[tuple[str, Address, int]] = Counter()
    for event in history:
        if change := event.read(events.DeviceAdded) or event.read(events.DeviceRemoved):
            counts[event.what, change.function, change.generation] += 1
    for (what, function, generation), count in counts.items():
        if count > 1:
            yield Violation(
                Harm.NONE, f"P10: {what} of {function}, generation {generation}, was published {count} times"
            )


def check_kept_is_true(history: Sequence[Event]) -> Iterator[Violation]:
    """Yield each `device.kept` that another result of its lease contradicts."""
    outcomes: dict[str | None, dict[str, tuple[str, ...]]] = {}
    closings: defaultdict[str | None, list[Event]] = defaultdict(list)
    for event in history:
        if lease_closed := event.read(events.LeaseClosed):
            outcomes[event.lease] = lease_closed.outcomes
        elif event.read(events.RecoveryClosed):
            closings[event.lease].append(event)
    for event in history:
        kept = event.read(events.DeviceKept)
        if kept is None or event.lease is None:
            continue
        verdicts = find_final_verdicts(closings[event.lease])
        result = _find_contradiction(str(kept.function), outcomes.get(event.lease, {}), verdicts)
        if result is not None:
            yield Violation(
                Harm.FALSE_RESULT,
                f"P10: {kept.function} is reported as kept, although it was {result} after lease {event.lease}",
            )


def _find_contradiction(
    function: str, outcomes: dict[str, tuple[str, ...]], verdicts: dict[str, Verdict]
) -> str | None:
    verdict = verdicts.get(function, Verdict.KEPT)
    if verdict not in {Verdict.KEPT, Verdict.REBOUND}:
        return verdict
    if not outcomes:  # the lease has verified no function
        return None
    if function not in outcomes:
        return "absent"
    result = outcomes[function][0]
    return None if result == FunctionResult.RECOVERED else result

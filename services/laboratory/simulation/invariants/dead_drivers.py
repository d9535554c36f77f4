"""Check the operations on a device whose driver has given up: none calls it kept, and a reset restarts it."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime

from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import Event, RecoveryClosed, RecoveryStarted
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import Cause


@dataclass
class DeadDriver:
    """The ground truth about one driver that has given up. `last_seen`: when it was last known to be bound and dead."""

    function: Address
    since: datetime
    last_seen: datetime


def check_dead_drivers(deaths: Iterable[DeadDriver], history: Iterable[Event], *, is_calm: bool) -> Iterator[Violation]:
    """Yield the violations of the operations during all of which a driver was dead.

    `is_calm`: the run has no faults, no errors and no card moves, so nothing keeps a reset from succeeding.
    """
    events = sorted(history, key=lambda event: event.at)
    starts = {(event.service, event.lease): event for event in events if event.read(RecoveryStarted)}
    for death in deaths:
        for event in events:
            closed = event.read(RecoveryClosed)
            start = starts.get((event.service, event.lease))
            if closed is None or start is None or not death.since < start.at <= event.at <= death.last_seen:
                continue
            verdict = closed.verdicts.get(str(death.function))
            if verdict in {Verdict.KEPT, Verdict.REBOUND}:
                yield Violation(
                    Harm.FALSE_RESULT,
                    f"P10: {event.cause} ended with {death.function} {verdict}, although its driver had given up",
                )
            elif is_calm and event.cause == Cause.USER_RESET and _is_target(start, death.function):
                yield Violation(
                    Harm.LOST_CARD, f"P3: a reset of {death.function} has not restarted the driver that had given up"
                )


def _is_target(start: Event, function: Address) -> bool:
    started = start.read(RecoveryStarted)
    return started is not None and function in started.functions

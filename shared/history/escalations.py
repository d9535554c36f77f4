"""Follow each `reset --escalate` through the leases of its steps, and through their consequences. No I/O.

A step's verdict may not be its result. The lease for a lost card covers only its port, and hotplug enumerates the card,
or removes one that has failed, after that lease has closed.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.earlier_releases import is_power_request
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import Conclusion, ResetStep

from .causes import FUNCTION_TO_FUNCTION, STEP_TO_RESULT, share_cause
from .outage import find_final_verdicts

MAX_WAIT: Final = timedelta(hours=1)  # for the end of an operation; after that its row comes out of order
_CONSEQUENCES: Final = frozenset(
    {EventType.DEVICE_ADDED, EventType.DEVICE_REMOVED, EventType.LINK_DOWN, EventType.SLOT_NOT_READY}
)
_RECOVERED: Final = frozenset({Verdict.KEPT, Verdict.REBOUND})


def starts_search(event: Event) -> bool:
    """Return whether an event starts a step for a card or a function that is not listed. Its target is the port."""
    start = event.read(events.RecoveryStarted)
    if start is None or not start.step or start.step is ResetStep.FUNCTION_RESET:  # a function may have no port
        return False
    return start.functions == (event.port,)


def find_conclusion(lease_events: Iterable[Event]) -> Conclusion | None:
    """Return the conclusion among the events of an escalation's last step. Clients up to 0.6.0 record none."""
    reports = filter(None, (event.read(events.RecoveryProgress) for event in lease_events))
    return next((report.conclusion for report in reports if report.conclusion is not None), None)


def find_escalation_id(lease_events: Iterable[Event]) -> str | None:
    """Return the escalation of which a lease is a step."""
    starts = filter(None, (event.read(events.RecoveryStarted) for event in lease_events))
    return next((start.escalation for start in starts if start.escalation), None)


class EscalationRecord:
    """The steps of one command. The reset of a lost card without `--escalate` has only one."""

    def __init__(self, first: Event, device: Address | None) -> None:
        self.first: Final = first
        self.device = device
        self.steps: dict[str, ResetStep] = {}  # by lease
        self.last_step: list[Event] = []  # its own events
        self.change: Event | None = None  # the last addition or removal of the card that no verdict has superseded
        self._last_at = first.at
        self.is_running = False
        self._is_search = False  # the step is for a card that was not listed
        self._is_concluded = False
        # The end of the step, or the addition of a function, if more changes may follow from it.
        self._awaits_change: tuple[Event, timedelta] | None = None

    def start_step(self, event: Event, step: ResetStep, target: Address) -> None:
        """Begin the next step."""
        assert event.lease is not None
        self.steps[event.lease] = step
        self.last_step = [event]
        self.change = None
        self._is_search = starts_search(event)
        self.is_running = True
        self._awaits_change = None
        self._last_at = event.at
        if len(self.steps) == 1 and not self._is_search:
            self.device = target

    def add_step_event(self, event: Event) -> None:
        """Add an event of the last step's lease."""
        self.last_step.append(event)
        if (conclusion := find_conclusion([event])) is not None:
            self._is_concluded = True
            if not conclusion.has_succeeded:
                self._awaits_change = None  # a card that appears now was reseated or swapped
        if event.what is EventType.RECOVERY_CLOSED:
            self.is_running = False
            self._last_at = event.at
            verdicts = find_final_verdicts([event])
            if verdicts and self.device is not None and str(self.device) not in verdicts:
                self._is_search = True  # the kernel has removed the card between the request and its lease
            has_failed = not _RECOVERED.issuperset(verdicts.values())
            if has_failed or not self._is_search:
                self.change = None
            self._awaits_change = (event, STEP_TO_RESULT) if has_failed or self._is_search else None

    def add_consequence(self, event: Event) -> bool:
        """Add an event of the port if the last step accounts for it, and return whether it does."""
        follows = self.is_running or (self._awaits_change is not None and share_cause(event, *self._awaits_change))
        if event.what not in _CONSEQUENCES or not follows:
            return False
        if (added := event.read(events.DeviceAdded)) is not None:
            self.device = self.device or added.function
            self._awaits_change = self._awaits_change and (event, FUNCTION_TO_FUNCTION)
        if event.what in {EventType.DEVICE_ADDED, EventType.DEVICE_REMOVED}:
            self.change = event
        return True

    def is_complete(self, now: datetime) -> bool:
        """Return whether no event at or after this time can belong to it."""
        return self._is_concluded or now - self._last_at > MAX_WAIT


class EscalationTracker:
    """Finds the escalations among events that arrive in the order of time."""

    def __init__(self) -> None:
        self.leases: set[tuple[str, str]] = set()  # by host: those of the steps, and hotplug's for their consequences
        self._records: dict[tuple[str, str], EscalationRecord] = {}
        self._by_port: dict[tuple[str, Address], EscalationRecord] = {}  # until another operation begins there
        self._lost: dict[tuple[str, Address], Address] = {}  # the first function of the card that a port had last

    def add_event(self, event: Event) -> bool:
        """Add an event, and return whether it is the consequence of a step."""
        place = (event.host, event.port)
        start = event.read(events.RecoveryStarted)
        removed = event.read(events.DeviceRemoved)
        change = event.read(events.SlotChanged)
        if removed is not None and (removed.function.function == 0 or place not in self._lost):
            self._lost[place] = removed.function
        record = self._by_port.get(place)
        if record is not None and event.lease == record.last_step[0].lease:
            record.add_step_event(event)
        elif start is not None and start.step and event.lease is not None:
            key = (event.host, start.escalation or event.lease)
            record = self._records.setdefault(key, EscalationRecord(event, self._lost.get(place)))
            record.start_step(event, start.step, start.functions[0])
            self._by_port[place] = record
            self.leases.add((event.host, event.lease))
        elif start is not None or (change is not None and is_power_request(change)):
            if record is not None and not record.is_running:
                del self._by_port[place]
            return False
        if record is None or not record.add_consequence(event):
            return False
        if event.lease is not None:
            self.leases.add((event.host, event.lease))
        return True

    def has_pending(self, now: datetime) -> bool:
        """Return whether an escalation may continue at this time."""
        return not all(record.is_complete(now) for record in self._records.values())

    def pop_complete(self, now: datetime | None) -> list[EscalationRecord]:
        """Remove and return the escalations that have ended by this time; with None, all."""
        keys = [key for key, record in self._records.items() if now is None or record.is_complete(now)]
        complete = [self._records.pop(key) for key in keys]
        self._by_port = {place: record for place, record in self._by_port.items() if record not in complete}
        return complete

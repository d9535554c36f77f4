"""Remember which device each address has had, so that an event is never attributed to a later one. No I/O."""

from collections import deque
from collections.abc import Sequence
from datetime import datetime
from typing import Final, NamedTuple

import msgspec

from holdfast.shared.pcie import Address, Identity, class_name
from holdfast.shared.protocol.events import (
    ContainmentEntered,
    DeviceAdded,
    DeviceRemoved,
    ErrorCorrectable,
    ErrorFatal,
    ErrorNonfatal,
    Event,
    EventType,
    SlotPowerFault,
)

from .causes import ERROR_TO_FINDING, share_cause

_MAX_CHANGES: Final = 200  # of one function: two for each operation that is listed
_MAX_FINDINGS: Final = 200  # more than are listed


class PastDevice(msgspec.Struct, frozen=True):
    """The device that an event was about. `kind` is empty if the recent events do not show it.

    `is_latest`: no device was added at its address since, so the registry still describes it.
    `arrived_at`: the start of the lease that added it, if the events before that lease concern its predecessor.
    """

    function: Address | None = None
    kind: str = ""
    is_latest: bool = True
    arrived_at: datetime | None = None


class _Change(NamedTuple):
    at: datetime
    identity: Identity | None  # None for a removal


class DeviceHistory:
    """The additions and removals among a host's recent events."""

    def __init__(self) -> None:
        self._changes_by_function: dict[Address, deque[_Change]] = {}
        self._functions_by_port: dict[Address, set[Address]] = {}
        self._last_errors: dict[Address, Event] = {}  # by port, and by function
        self._error_time_by_finding: dict[tuple[Address, datetime], datetime] = {}

    def add_event(self, event: Event) -> Address | None:
        """Follow an event. Return the function at which it adds a device other than the last one."""
        for address in _list_error_addresses(event):
            self._last_errors[address] = event
        if event.what is EventType.FINDING_MADE:
            self._date_finding(event)
        change = event.read(DeviceAdded) or event.read(DeviceRemoved)
        if change is None:
            return None
        identity = change.identity if isinstance(change, DeviceAdded) else None
        changes = self._changes_by_function.setdefault(change.function, deque(maxlen=_MAX_CHANGES))
        previous = next((item.identity for item in reversed(changes) if item.identity), identity)
        changes.append(_Change(event.at, identity))
        self._functions_by_port.setdefault(event.port, set()).add(change.function)
        return change.function if identity is not None and identity != previous else None

    def _date_finding(self, finding: Event) -> None:
        """Remember when the error behind a finding occurred. The card may have been swapped during the diagnosis."""
        error = self._last_errors.get(finding.port)
        if error is None or not share_cause(error, finding, ERROR_TO_FINDING):
            return
        self._error_time_by_finding[finding.port, finding.at] = error.at
        if len(self._error_time_by_finding) > _MAX_FINDINGS:
            del self._error_time_by_finding[next(iter(self._error_time_by_finding))]

    def find_device(self, address: Address, at: datetime, lease_events: Sequence[Event] = ()) -> PastDevice:
        """Return the device of an event: that of its address, or the first below a port. A lease may have added it.

        The device of a finding is the one that was present at the time of its error.
        """
        present = self._find_present(address, self._error_time_by_finding.get((address, at), at))
        additions = (self._find_present(address, event.at) for event in lease_events if event.read(DeviceAdded))
        added = next(filter(None, additions), None)
        if present and added and self._find_present(address, lease_events[0].at) is None:
            return msgspec.structs.replace(added, arrived_at=lease_events[0].at)
        return present or added or PastDevice(is_latest=False)

    def _find_present(self, address: Address, at: datetime) -> PastDevice | None:
        functions = sorted(self._functions_by_port.get(address, set()) - {address}) or [address]
        return next(filter(None, (self._describe(function, at) for function in functions)), None)

    def _describe(self, function: Address, at: datetime) -> PastDevice | None:
        """Return None if the address is known to have had no device."""
        changes = self._changes_by_function.get(function, deque())
        before = [change.identity for change in changes if change.at <= at]
        after = [change.identity for change in changes if change.at > at]
        if not before and not after:
            return PastDevice()
        was_absent = before[-1] is None if before else after[0] is not None
        if was_absent:
            return None
        kind = class_name(before[-1].class_code) if before and before[-1] else ""
        return PastDevice(function, kind, is_latest=not any(after))


def _list_error_addresses(event: Event) -> tuple[Address, ...]:
    """Return the port and the function of an error; nothing for any other event."""
    if error := event.read(ErrorCorrectable) or event.read(ErrorNonfatal) or event.read(ErrorFatal):
        return event.port, error.function
    if containment := event.read(ContainmentEntered):
        return event.port, containment.source or event.port
    return (event.port,) if event.read(SlotPowerFault) else ()

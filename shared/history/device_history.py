"""Remember which device each address has had, so that an event is never attributed to a later one. No I/O."""

from collections import deque
from collections.abc import Iterable
from datetime import datetime
from typing import Final, NamedTuple

import msgspec

from holdfast.shared.pcie import Address, Identity, class_name
from holdfast.shared.protocol.events import DeviceAdded, DeviceRemoved, Event

_MAX_CHANGES: Final = 200  # of one function: two for each operation that is listed


class PastDevice(msgspec.Struct, frozen=True):
    """The device that an event was about. `kind` is empty if the recent events do not show it.

    `is_latest`: no device was added at its address since, so the registry still describes it.
    """

    function: Address | None = None
    kind: str = ""
    is_latest: bool = True


class _Change(NamedTuple):
    at: datetime
    identity: Identity | None  # None for a removal


class DeviceHistory:
    """The additions and removals among a host's recent events."""

    def __init__(self) -> None:
        self._changes_by_function: dict[Address, deque[_Change]] = {}
        self._functions_by_port: dict[Address, set[Address]] = {}

    def add_event(self, event: Event) -> Address | None:
        """Follow an event. Return the function at which it adds a device other than the last one."""
        change = event.read(DeviceAdded) or event.read(DeviceRemoved)
        if change is None:
            return None
        identity = change.identity if isinstance(change, DeviceAdded) else None
        changes = self._changes_by_function.setdefault(change.function, deque(maxlen=_MAX_CHANGES))
        previous = next((item.identity for item in reversed(changes) if item.identity), identity)
        changes.append(_Change(event.at, identity))
        self._functions_by_port.setdefault(event.port, set()).add(change.function)
        return change.function if identity is not None and identity != previous else None

    def find_device(self, address: Address, at: datetime, lease_events: Iterable[Event] = ()) -> PastDevice:
        """Return the device at a time: that of an address, or the first below a port. A lease may have added it."""
        functions = sorted(self._functions_by_port.get(address, set()) - {address}) or [address]
        for moment in (at, *(event.at for event in lease_events if event.read(DeviceAdded))):
            for function in functions:
                if (device := self._describe(function, moment)) is not None:
                    return device
        return PastDevice(is_latest=False)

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

"""Present events in the order in which they happened. No I/O.

An event is stamped when a service notices a change, and two services may notice the same one. Sorting by timestamp is
therefore not enough: hotplug may see a link go down before dpc reads the trigger that took it down, and a masked slot
raises no interrupt, so hotplug sees the link again only after the lease. The earliest evidence dates each change.
"""

from collections.abc import Iterable
from datetime import timedelta
from typing import Final

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType
from holdfast.shared.protocol.records import Step
from holdfast.shared.protocol.requests import ChannelState

from .text import describe_event, format_event

_MAX_DETECTION_SKEW: Final = timedelta(seconds=1)  # between two services that were woken by the same change
_SURPRISE_DOWN_NAME: Final = "SDES"
_FAILED_DEVICE_TEXTS: Final = {
    EventType.DEVICE_KEPT: "the same device responds",
    EventType.DEVICE_CHANNEL: "its I/O channel is no longer frozen",
}


def order_events(unordered: Iterable[Event]) -> list[Event]:
    """Sort events by time. A containment is dated no later than the link down that it caused."""
    link_down_by_port: dict[Address, Event] = {}
    dated: list[tuple[Event, bool]] = []
    for event in sorted(unordered, key=lambda event: event.at):
        down = link_down_by_port.get(event.port)
        if down is not None and event.at - down.at <= _MAX_DETECTION_SKEW and _takes_link_down(event):
            dated.append((msgspec.structs.replace(event, at=down.at), False))
            continue
        dated.append((event, True))
        if event.what is EventType.LINK_DOWN:
            link_down_by_port[event.port] = event
        elif event.what in {EventType.LINK_UP, EventType.CONTAINMENT_RELEASED, EventType.RECOVERY_CLOSED}:
            link_down_by_port.pop(event.port, None)
    return [event for event, _ in sorted(dated, key=lambda pair: (pair[0].at, pair[1]))]


def _takes_link_down(event: Event) -> bool:
    """Return whether an event is a containment or the port's error that triggered it, unless that is Surprise Down."""
    if (containment := event.read(events.ContainmentEntered)) is not None:
        return not any(_SURPRISE_DOWN_NAME in error.names for error in containment.errors)
    error = event.read(events.ErrorFatal) or event.read(events.ErrorNonfatal)
    return error is not None and event.service == "dpc" and _SURPRISE_DOWN_NAME not in error.names


class SentenceBuilder:
    """Formats consecutive events, and reports the return of a link where the first service saw it."""

    def __init__(self) -> None:
        self._down_ports: set[Address] = set()  # according to hotplug
        self._failed: set[str] = set()  # the functions whose drivers were notified of a permanent failure
        self._lease_by_restored_port: dict[Address, str | None] = {}  # the fabric has seen these links up since
        self._known_ports: set[Address] = set()  # addresses that these events have shown to be ports

    def format(self, event: Event) -> str:
        """Return the sentence for the next event."""
        text = format_event(event)
        port = event.port
        self._track_failures(event)
        if _is_about_a_port(event):
            self._known_ports.add(port)
        if (kept := event.read(events.DeviceKept)) is not None and kept.function in self._known_ports:
            return f"{kept.function}: the port itself responds"  # its card may be gone
        if _reads_as_success(event) and (function := str(event.data.get("function"))) in self._failed:
            return f"{function}: {_FAILED_DEVICE_TEXTS[event.what]}, but its driver has failed"
        if event.what is EventType.LINK_UP:
            self._down_ports.discard(port)
            if self._lease_by_restored_port.pop(port, "") == event.lease:
                return f"{port}: hotplug confirms the restored link"
        elif event.what is EventType.LINK_DOWN:
            self._down_ports.add(port)
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.RecoveryStep(step=Step.READY):
                self._lease_by_restored_port[port] = event.lease
                return f"{port}: link up; {describe_event(event)}" if port in self._down_ports else text
            case events.LeaseUnmasked(verdict="restore", latched=0):  # steps are published only for the lease's port
                self._lease_by_restored_port[port] = event.lease
            case events.LinkDown() | events.RecoveryStep(step=Step.LINK) | events.RecoveryProgress(state=str()):
                self._lease_by_restored_port.pop(port, None)
        return text

    def _track_failures(self, event: Event) -> None:
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.RecoveryVote(function=function, step=ChannelState.PERM_FAILURE):
                self._failed.add(str(function))
            case events.RecoveryVote(function=function) | events.DeviceAdded(function=function):
                self._failed.discard(str(function))


def _is_about_a_port(event: Event) -> bool:
    """Return whether the event's address must be a port. A lease may also be on a function that has no port."""
    if (closed := event.read(events.RecoveryClosed)) is not None:
        return any(name.partition(".")[0] != str(event.port).partition(".")[0] for name in closed.verdicts)
    return event.what in {EventType.LINK_DOWN, EventType.CONTAINMENT_ENTERED}


def _reads_as_success(event: Event) -> bool:
    channel = event.read(events.DeviceChannel)
    return event.what is EventType.DEVICE_KEPT or (channel is not None and channel.to is ChannelState.NORMAL)

"""Which port a function hangs below, as far as a log tells.

A log names addresses and seldom parents. In this order: the buses behind a bridge, if enumeration was logged; a port
that names the sender of an error; the port that was in trouble when the function was spoken of; for a bridge, the nearest
bus before its own.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from shared.kernel_log import UNBOUND, Decision, KernelLog, LogEvent, logged, select
from shared.pcie import Address
from shared.pcie.errors import Severity

_PORT_DRIVERS: Final = frozenset(UNBOUND) - {"pci"}
_TROUBLE_S: Final = 90.0  # a reset waits 60 s for a device


class LoggedTree:
    """The functions that a log names, each below its port."""

    def __init__(self, log: KernelLog) -> None:
        self.drivers: dict[Address, str] = {}
        for function, driver in log.mentions:
            if self.drivers.get(function, "pci") in UNBOUND:
                self.drivers[function] = driver
        self.ports = {function for function, driver in log.mentions if driver in _PORT_DRIVERS}
        found = reversed(tuple(select(log.events, logged.FunctionFound)))
        self.found = {event.function: event.line for event in found}  # first by the kernel
        self._above: dict[Address, Address] = {}
        self._instances = {event.instance: event.function for event in select(log.events, logged.DriverInstance)}
        self._named_by_driver(log.events)
        self._only_ones(log.events)
        self._by_buses(tuple(select(log.events, logged.BusRange)))
        self._by_events(log.events)
        self._of_bridges()

    def port_above(self, function: Address) -> Address | None:
        """Return the port or bridge right above a function."""
        return self._above.get(function)

    def line_up(self, function: Address) -> Iterator[Address]:
        """Yield a function, and all that it hangs below."""
        seen: set[Address] = set()
        at: Address | None = function
        while at is not None and at not in seen:
            seen.add(at)
            yield at
            at = self._above.get(at)

    def related(self, one: Address, other: Address) -> bool:
        """Tell whether one hangs below the other, or both are functions of one card."""
        return one in self.line_up(other) or other in self.line_up(one) or one.shares_device(other)

    def function_of(self, instance: str) -> Address | None:
        """Return the function that a driver calls `nvme0`: as the log says; or the only one of that driver, which names no other."""
        return self._instances.get(instance)

    def place_of(self, event: LogEvent) -> Address | str | None:
        """Return the function that an event is about, or the name that a driver gives it."""
        function: Address | None = getattr(event, "function", None)
        instance: str | None = getattr(event, "instance", None)
        if isinstance(event, logged.ErrorMessage) and event.source:
            return event.function.with_requester_id(event.source)  # the port only tells of it
        if function is None and instance is not None:
            return self.function_of(instance) or instance
        return function

    def _named_by_driver(self, events: Iterable[LogEvent]) -> None:
        """Learn which function a driver means, where its lines name only one."""
        named: dict[str, set[Address]] = {}
        for remark in select(events, logged.Remark):
            if remark.function is not None and remark.instance is not None:
                named.setdefault(remark.instance, set()).add(remark.function)
                self.drivers.setdefault(remark.function, "")
        self._instances.update(
            {name: next(iter(functions)) for name, functions in named.items() if len(functions) == 1}
        )

    def _only_ones(self, events: Iterable[LogEvent]) -> None:
        """Take the only function of a driver for the only instance that it speaks of."""
        spoken_of = {name for event in events if (name := getattr(event, "instance", None))}
        for name in spoken_of - self._instances.keys():
            kind = name.rstrip("0123456789")
            functions = [function for function, driver in self.drivers.items() if driver == kind]
            if len(functions) == 1 and not any(
                other != name and other.rstrip("0123456789") == kind for other in spoken_of
            ):
                self._instances[name] = functions[0]

    def _by_buses(self, ranges: tuple[logged.BusRange, ...]) -> None:
        for function in self.drivers:
            behind = [
                each
                for each in ranges
                if each.function.domain == function.domain and each.first <= function.bus <= each.last
            ]
            if behind:
                self._above[function] = min(behind, key=lambda each: each.last - each.first).function

    def _by_events(self, events: Iterable[LogEvent]) -> None:
        trouble: logged.OfFunction | None = None  # at a port, and not over yet
        # Since the last recovery ended, by whoever is in trouble.
        named: list[logged.NoCallback | logged.Unreachable | logged.Remark] = []
        for event in events:
            function: Address | None = getattr(event, "function", None)
            match event:
                case logged.ErrorMessage(source=source) | logged.ContainmentEvent(source=source) if source:
                    assert function is not None
                    self._reported(function.with_requester_id(source), function)
                case logged.NoCallback() | logged.Unreachable() | logged.Remark():
                    named.append(event)
            if isinstance(event, Decision) and event.what in logged.ENDS:
                for earlier in named if trouble is None else ():  # the log begins in the middle of it
                    if _soon(earlier, event):
                        self._hang(earlier.function, event.function)
                trouble = None
                named.clear()
            elif function in self.ports and isinstance(event, logged.OfFunction) and _is_trouble(event):
                trouble = event
            elif trouble is not None and _soon(trouble, event):
                self._hang(function, trouble.function)

    def _reported(self, sender: Address, port: Address) -> None:
        """Hang who sent a message below the port that it reached; what is inside the processor is on the port's own bus."""
        if sender in self.drivers and sender != port:
            self._above.setdefault(sender, port)

    def _of_bridges(self) -> None:
        """Hang a bridge below the one on the nearest bus before its own. Below a port with a card there is no other one."""
        occupied = {above for function, above in self._above.items() if function not in self.ports}
        for port in self.ports - set(self._above):
            before = [other for other in self.ports - occupied if may_hang(port, other)]
            nearest = [other for other in before if other.bus == max(each.bus for each in before)]
            if len(nearest) == 1:
                self._above[port] = nearest[0]

    def _hang(self, function: Address | None, port: Address) -> None:
        if function in self.drivers and may_hang(function, port):
            self._above.setdefault(function, port)


def _is_trouble(event: logged.OfFunction) -> bool:
    if isinstance(event, Decision):
        return event.what in logged.GIVES_UP
    return (
        isinstance(event, logged.Strike | logged.ErrorMessage)
        and getattr(event, "severity", None) is not Severity.CORRECTABLE
    )


def _soon(trouble: LogEvent, event: LogEvent) -> bool:
    return trouble.at is None or event.at is None or logged.within(trouble, event, _TROUBLE_S)


def may_hang(function: Address, port: Address) -> bool:
    """Tell by the numbers of the buses: those below a port are higher."""
    return function.domain == port.domain and function.bus > port.bus

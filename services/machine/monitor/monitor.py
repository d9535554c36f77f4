"""Judge each config access of a Holdfast process, before the simulator executes it.

A process cannot check a function and access it in one step. So an access is excused if the process has just seen that
the function could take it: in Link Status of the port above, or in its Vendor ID. "Just" is measured on a clock that
stops while the process makes no access, because a process can be descheduled between two accesses.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from math import inf
from operator import itemgetter
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import structlog

from holdfast.services.machine.functions.function import SimulatedFunction
from holdfast.services.machine.functions.link import LinkState
from holdfast.shared.pcie import Address, timing
from holdfast.shared.pcie import registers as reg

from .rules import Rule, changes_bus_reset, check_write, list_quiet_periods, map_defined_space

VIOLATION_EVENT: Final = "hardware rule broken"  # in the log; it fails a test, a scenario or a simulation run

_RACE_WINDOW_S: Final = 0.05
_MAX_CLOCK_STEP_S: Final = 0.01
_MAX_LINK_GAP_S: Final = 0.27
_MIN_BUS_RESET_S: Final = 0.001  # §7.5.1.3.13
_CLOCK_TOLERANCE: Final = 0.94  # the clock of a simulated process may be 5 % fast
_MIN_LINK_AGE_S: Final = timing.LINK_TO_FIRST_CONFIG_S * _CLOCK_TOLERANCE
_DWORD_BYTES: Final = 4
_LINK_ACTIVE: Final = int(reg.LinkStatus.LINK_ACTIVE)
_LINK_STATE_CHANGED: Final = int(reg.SlotStatus.LINK_STATE_CHANGED)
_SECONDARY_BUS_RESET: Final = int(reg.BridgeControl.SECONDARY_BUS_RESET)
_LINK_HOLDS: Final = (
    (reg.BRIDGE_CONTROL, _SECONDARY_BUS_RESET),
    (reg.LINK_CONTROL, int(reg.LinkControl.LINK_DISABLE)),
    (reg.DPC_STATUS, int(reg.DpcStatus.TRIGGER)),
)

_log = structlog.get_logger()


class _LinkSighting(NamedTuple):
    """A process's view of a link after it has read the port's Link Status."""

    at: float = -inf
    is_change_latched: bool = False
    up_since: float = -inf  # since the last outage that it could see
    watched_since: float = -inf  # since the last gap in which an outage could hide


@dataclass(eq=False, slots=True)
class Accessor:
    """One process that accesses config space, and what it has seen."""

    name: str
    clock: float = 0.0
    last_access_at: float = 0.0
    links: dict[Address, _LinkSighting] = field(default_factory=dict)
    # When it has last seen each of these, on its own clock:
    link_usable_at: dict[Address, float] = field(default_factory=dict)
    link_watched_at: dict[Address, float] = field(default_factory=dict)  # and usable
    link_down_at: dict[Address, float] = field(default_factory=dict)  # but not held down
    ready_at: dict[Address, float] = field(default_factory=dict)  # a function that has returned its Vendor ID

    def has_just_seen(self, times: dict[Address, float], function: SimulatedFunction) -> bool:
        """Return whether the function's entry in one of its tables is recent enough to excuse an access."""
        return self.clock - times.get(function.address, -inf) <= _RACE_WINDOW_S


class _QuietPeriod(NamedTuple):
    """A time in which a function must get no request, because of a write by Holdfast."""

    until: float
    rule: Rule
    writer: Accessor


class AccessMonitor:
    """Logs the first violation of each rule at each function, and keeps it in `violations`."""

    def __init__(self, find: Callable[[Address], SimulatedFunction | None], now: Callable[[], float]) -> None:
        """`find` returns the function that is installed at an address, reachable or not."""
        self.violations: dict[tuple[Rule, Address], str] = {}
        # Set by a kernel model: whether a port's Slot Status may hide an outage between two reads of its link.
        self.may_hide_outage: Callable[[SimulatedFunction], bool] = lambda _: False
        self._find = find
        self._now = now
        self._defined_space: WeakKeyDictionary[SimulatedFunction, bytes] = WeakKeyDictionary()
        self._quiet_periods: dict[Address, _QuietPeriod] = {}
        self._bus_reset_at: dict[Address, float] = {}

    def check_reads(self, accessor: Accessor, spans: Iterable[tuple[Address, int, int]]) -> None:
        """Judge reads that are made at one instant."""
        now = self._start_access(accessor)
        for address, function_spans in groupby(spans, itemgetter(0)):
            if (function := self._find(address)) is None:
                continue
            ranges = [(offset, length) for _, offset, length in function_spans]
            is_probe = ranges[-1][0] <= reg.COMMAND.offset and all(_is_probe(function, *span) for span in ranges)
            if function.parent is not None or function.port is None:  # a root port is always ready
                self._report(accessor, function, self._check_state(accessor, function, now, is_probe=is_probe))
            if not is_probe:
                self._report(accessor, function, self._check_ranges(function, ranges))
            if is_probe and self._is_ready(function, now):
                accessor.ready_at[function.address] = accessor.clock
            elif function.port is not None and _covers(function, reg.LINK_STATUS, ranges):
                self._note_link(accessor, function, now)
            elif function.port is None and function.spec.is_bridge and _find_link_rule(function) is None:
                accessor.link_usable_at[function.address] = accessor.link_watched_at[function.address] = accessor.clock

    def check_write(self, accessor: Accessor, address: Address, offset: int, data: bytes) -> None:
        """Judge a write."""
        now = self._start_access(accessor)
        if (function := self._find(address)) is None:
            return
        self._report(accessor, function, self._check_state(accessor, function, now, is_probe=False))
        self._report(accessor, function, self._check_ranges(function, [(offset, len(data))]))
        if self._is_ready(function, now):
            self._report(accessor, function, check_write(function, offset, data, now))
            self._report(accessor, function, self._follow_write(accessor, function, offset, data, now))

    def _start_access(self, accessor: Accessor) -> float:
        now = self._now()
        accessor.clock += min(now - accessor.last_access_at, _MAX_CLOCK_STEP_S)
        accessor.last_access_at = now
        return now

    def _is_ready(self, function: SimulatedFunction, now: float) -> bool:
        links = (above.port.link for above in function.path_to_root() if above.port and above is not function)
        quiet = self._quiet_periods.get(function.address)
        is_quiet = quiet is not None and now < quiet.until
        return now >= function.ready_at and not is_quiet and all(link.state is LinkState.ACTIVE for link in links)

    def _check_state(
        self, accessor: Accessor, function: SimulatedFunction, now: float, *, is_probe: bool
    ) -> Iterator[Rule]:
        """Yield the rule that forbids an access now, if any. The highest link that is not usable decides."""
        was_ready = accessor.has_just_seen(accessor.ready_at, function)
        for above in reversed([*function.path_to_root()][1:]):
            rule = _find_link_rule(above)
            if rule is None:
                continue
            is_own_link = above is function.parent and not function.spec.is_bridge
            if accessor.has_just_seen(accessor.link_watched_at if is_own_link else accessor.link_usable_at, above):
                return
            may_be_down = rule is Rule.LINK_DOWN or accessor.has_just_seen(accessor.link_down_at, above)
            if not (may_be_down and (is_probe or was_ready)):
                yield rule
            return
        quiet = self._quiet_periods.get(function.address)
        if quiet is not None and now < quiet.until:
            # A real process takes longer than any of these periods to restart.
            is_successor = quiet.writer is not accessor and quiet.writer.name == accessor.name
            if quiet.writer is accessor or not (was_ready or is_successor):
                yield quiet.rule
        elif now < function.ready_at and not is_probe and not was_ready:
            yield Rule.NOT_READY

    def _check_ranges(self, function: SimulatedFunction, ranges: list[tuple[int, int]]) -> Iterator[Rule]:
        defined = self._defined_space.get(function, b"")
        if defined and not any(defined.find(0, offset, offset + length) >= 0 for offset, length in ranges):
            return
        defined = self._defined_space[function] = map_defined_space(function)  # new firmware may have changed it
        if any(defined.find(0, offset, offset + length) >= 0 for offset, length in ranges):
            yield Rule.UNDEFINED_SPACE

    def _note_link(self, accessor: Accessor, port: SimulatedFunction, now: float) -> None:
        """Record whether a process that reads the port now may take its link for usable."""
        is_change_latched = bool(port.get_register(reg.SLOT_STATUS) & _LINK_STATE_CHANGED)
        rule = _find_link_rule(port)
        earlier = accessor.links.get(port.address, _LinkSighting())
        up_since = min(earlier.up_since, now)
        if not port.get_register(reg.LINK_STATUS) & _LINK_ACTIVE or rule is Rule.IN_RESET:
            up_since = inf
        elif is_change_latched and not earlier.is_change_latched:
            up_since = now
        has_gap = now - earlier.at > _MAX_LINK_GAP_S and self.may_hide_outage(port)
        watched_since = now if has_gap else earlier.watched_since
        accessor.links[port.address] = _LinkSighting(now, is_change_latched, up_since, watched_since)
        if rule is None or now - up_since >= _MIN_LINK_AGE_S:
            accessor.link_usable_at[port.address] = accessor.clock
            if rule is None or now - watched_since >= _MIN_LINK_AGE_S:
                accessor.link_watched_at[port.address] = accessor.clock
        if rule is Rule.LINK_DOWN:
            accessor.link_down_at[port.address] = accessor.clock

    def _follow_write(
        self, accessor: Accessor, function: SimulatedFunction, offset: int, data: bytes, now: float
    ) -> Iterator[Rule]:
        """Record the waits that a write requires. Yield a rule if it ends a bus reset too early."""
        for quiet_function, duration_s, rule in list_quiet_periods(function, offset, data):
            until = now + duration_s * _CLOCK_TOLERANCE
            self._quiet_periods[quiet_function.address] = _QuietPeriod(until, rule, accessor)
        if changes_bus_reset(function, offset, data):
            if not function.get_register(reg.BRIDGE_CONTROL) & _SECONDARY_BUS_RESET:
                self._bus_reset_at[function.address] = now
            elif now - self._bus_reset_at.get(function.address, -inf) < _MIN_BUS_RESET_S:
                yield Rule.SHORT_BUS_RESET

    def _report(self, accessor: Accessor, function: SimulatedFunction, rules: Iterable[Rule]) -> None:
        for rule in rules:
            if (rule, function.address) not in self.violations:
                self.violations[rule, function.address] = f"{function.address} got from {accessor.name} {rule}"
                _log.error(VIOLATION_EVENT, rule=rule.name, what=self.violations[rule, function.address])


def _find_link_rule(bridge: SimulatedFunction) -> Rule | None:
    """Return the rule that restricts requests below a bridge now; None if its secondary side is usable."""
    if bridge.port is None:
        return Rule.IN_RESET if bridge.get_register(reg.BRIDGE_CONTROL) & _SECONDARY_BUS_RESET else None
    if bridge.port.link.state is not LinkState.ACTIVE:
        return Rule.IN_RESET if any(bridge.get_register(row) & bit for row, bit in _LINK_HOLDS) else Rule.LINK_DOWN
    is_young = bridge.port.link_age_s < _MIN_LINK_AGE_S
    return Rule.YOUNG_LINK if is_young and bridge.spec.link_active_reporting else None


def _is_probe(function: SimulatedFunction, offset: int, length: int) -> bool:
    """Return whether a read only asks if a function is ready. A virtual function has no Vendor ID (pci_dev_wait)."""
    if function.physical_function is not None and offset == reg.COMMAND.offset:
        return length <= _DWORD_BYTES
    return offset == reg.VENDOR_ID.offset and reg.VENDOR_ID.width <= length <= _DWORD_BYTES


def _covers(function: SimulatedFunction, register: reg.Register, ranges: list[tuple[int, int]]) -> bool:
    position = function.caps.express + register.offset
    return any(offset <= position < offset + length for offset, length in ranges)

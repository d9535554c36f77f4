"""Simulated drivers. The topology file sets each callback's vote and delay, or makes it hang."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

import msgspec

from holdfast.services.machine.functions.function import SimulatedFunction
from holdfast.services.machine.functions.hang import Cure
from holdfast.services.machine.topology.specs import DriverSpec, FunctionSpec
from holdfast.shared.health import Health
from holdfast.shared.health.device_state import DeviceFacts, ExportedState, judge_device
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import (
    VOTES_BY_CALLBACK,
    ChannelState,
    DeviceFault,
    DriverCall,
    DriverResult,
    DriverStates,
    DriverStep,
    Vote,
)

from .firmware import list_resources

_NO_DRIVER_REPLY = DriverResult(vote=Vote.NONE)
_HUNG_AFTER_S = 60.0  # the coordinator's default timeout for a callback
_STOPPING_STEPS = frozenset({DriverStep.ERROR_DETECTED, DriverStep.RESET_PREPARE, DriverStep.UNBIND})
_STARTING_STEPS = frozenset({DriverStep.RESUME, DriverStep.RESET_DONE, DriverStep.BIND})


class SimulatedDrivers:
    """Tracks the driver bound to each function. A driver stays bound after its card is removed, until UNBIND."""

    def __init__(self, specs: Iterable[FunctionSpec], find: Callable[[Address], SimulatedFunction | None]) -> None:
        self._find_function = find
        self._injected_drivers: dict[Address, DriverSpec | None] = {}  # used by every later BIND
        self.bound_drivers = {spec.address: spec.driver for spec in specs}
        self.stopped_functions: set[Address] = set()  # their driver does no I/O
        self._failed_functions: set[Address] = set()  # and will not without a restart
        self._unassigned_functions: set[Address] = set()  # their last enumeration found no room for a BAR
        self._unbound_for_reset: set[Address] = set()  # until RESET_DONE
        self.on_call: Callable[[DriverCall], None] = lambda _: None  # for a checker
        self.call_external: Callable[[DriverCall, DriverSpec], Awaitable[DriverResult]] | None = None
        self._replaced_events: dict[Address, asyncio.Event] = {}  # set if the driver is replaced during a callback

    def replace_driver(self, function: Address, driver: DriverSpec | None) -> None:
        """Replace the function's driver, now and for every later BIND. None leaves it without a driver.

        A callback in progress restarts with the new driver, which is how a hung driver is released.
        """
        self._injected_drivers[function] = driver
        self.bound_drivers[function] = driver
        if function in self._replaced_events:
            self._replaced_events.pop(function).set()

    def give_up(self, function: Address) -> None:
        """Have the function's driver give up, if it has one."""
        driver = self.bound_drivers.get(function)
        self.bound_drivers[function] = driver and msgspec.structs.replace(driver, dead=True)

    def record_enumeration(self, functions: Iterable[SimulatedFunction]) -> None:
        """Remember the functions that have a BAR without an address, which no driver can start."""
        for function in functions:
            self._unassigned_functions.discard(function.address)
            if any(size and not start for start, size in list_resources(function)):
                self._unassigned_functions.add(function.address)

    async def run_callback(self, call: DriverCall) -> DriverResult:
        """Run one callback. A driver that hangs never returns."""
        self.on_call(call)
        if call.step is DriverStep.ENUMERATE:
            if (bridge := self._find_function(call.function)) is not None and bridge.port is not None:
                bridge.port.apply_cure(Cure.ENUMERATION)
            return _NO_DRIVER_REPLY
        if call.step is DriverStep.PROBE:
            if (bound := self.bound_drivers.get(call.function)) is not None:
                return DriverResult(vote=Vote.NONE, driver=bound.name)
            result = await self._call_driver(msgspec.structs.replace(call, step=DriverStep.BIND))
            is_bound = result.driver is not None and result.vote is not Vote.DISCONNECT
            return msgspec.structs.replace(result, vote=Vote.UNBOUND) if is_bound else result
        return await self._call_driver(call)

    async def _call_driver(self, call: DriverCall) -> DriverResult:
        function = call.function
        step = call.step
        # Without a lease, BIND only asks for the name of a driver that is already bound.
        is_query = step is DriverStep.BIND and call.lease is None and self.bound_drivers.get(function) is not None
        if step is DriverStep.BIND or (step is DriverStep.RESET_DONE and function in self._unbound_for_reset):
            self._probe_driver(function, is_query=is_query, is_added=call.lease is None and not is_query)
        bound = self.bound_drivers.get(function)
        if bound is not None and bound.external and step in VOTES_BY_CALLBACK:
            return await self._call_external(call, bound)
        self._record_stop(function, step, call.channel)  # before the wait, because the driver may hang
        hang = asyncio.get_running_loop().call_later(_HUNG_AFTER_S, self._failed_functions.add, function)
        try:
            driver = await self._wait_for_callback(function, step)
        finally:
            hang.cancel()
        if step in _STARTING_STEPS and not is_query and function not in self._unbound_for_reset:
            self.stopped_functions.discard(function)
            self._failed_functions.discard(function)
        if driver is None:
            return _NO_DRIVER_REPLY
        vote = _get_vote(driver, step)
        if step is DriverStep.UNBIND:
            self.bound_drivers[function] = None
        if step is DriverStep.RESET_PREPARE and vote is Vote.UNBOUND:
            self._unbound_for_reset.add(function)
            self.bound_drivers[function] = None
        return DriverResult(
            vote=vote,
            driver=driver.name,
            has_callbacks=driver.has_error_callbacks and not driver.in_kernel,
        )

    async def _call_external(self, call: DriverCall, driver: DriverSpec) -> DriverResult:
        assert self.call_external is not None, "calls arrive only while the endpoints are served"
        function = call.function
        result = await self.call_external(call, driver)
        if result.vote is Vote.DISCONNECT or call.channel is ChannelState.PERM_FAILURE:
            self.stopped_functions.add(function)
            self._failed_functions.add(function)
        elif call.step in _STARTING_STEPS:
            self.stopped_functions.discard(function)
            self._failed_functions.discard(function)
        elif call.step in _STOPPING_STEPS and result.vote is not Vote.NO_HANDLER:
            self.stopped_functions.add(function)
        return result

    def _probe_driver(self, function: Address, *, is_query: bool, is_added: bool) -> None:
        self._unbound_for_reset.discard(function)
        device = self._find_function(function)
        probed = self._injected_drivers.get(function, device.spec.driver if device is not None else None)
        above = None if device is None else device.port_above()
        if above is not None and is_added:  # hotplug has added the function
            above.apply_cure(Cure.ENUMERATION, function)
            self._unassigned_functions.discard(function)
        stays_dead = (is_query and self._is_dead(function)) or (device is not None and device.defeats_driver)
        self.bound_drivers[function] = probed and msgspec.structs.replace(probed, dead=stays_dead)

    def read_states(self) -> DriverStates:
        """Return the functions whose driver is not running."""
        states = {function: judge_device(self.read_device(function)) for function in self.bound_drivers}
        dead = {function: state.why for function, state in sorted(states.items()) if state.has_failed}
        faults = (
            DeviceFault(str(at), "bar_unassigned", Health.FAILED, why, "")
            if at in self._unassigned_functions
            else DeviceFault(str(at), "driver_failed", Health.FAILED, why, f"run `holdfast reset {at} --escalate`")
            for at, why in dead.items()
        )
        return DriverStates(
            failed=tuple(sorted({*self._failed_functions, *dead})),
            stopped=tuple(sorted(self.stopped_functions)),
            faults=tuple(faults),
            external=tuple(sorted(function for function, spec in self.bound_drivers.items() if spec and spec.external)),
        )

    def read_device(self, function: Address) -> DeviceFacts:
        """Return the state of a function's driver. Whether the function responds is left to the fabric."""
        driver = self.bound_drivers.get(function)
        if function in self._unassigned_functions:
            return DeviceFacts(driver=driver.name if driver else None, has_unassigned_bar=True)
        if driver is None:
            return DeviceFacts()
        state = ExportedState("nvme", driver.name, "dead" if driver.dead else "live")
        return DeviceFacts(driver=driver.name, exported=(state,))

    def has_failed(self, function: Address) -> bool:
        """Return whether `read_states` lists a function as failed."""
        return function in self._failed_functions or self._is_dead(function)

    def _is_dead(self, function: Address) -> bool:
        return judge_device(self.read_device(function)).has_failed

    def _record_stop(self, function: Address, step: DriverStep, channel: ChannelState) -> None:
        driver = self.bound_drivers.get(function)
        if driver is None:
            return
        vote = _get_vote(driver, step)
        if vote is Vote.DISCONNECT or (step in _STOPPING_STEPS and vote is not Vote.NO_HANDLER):
            self.stopped_functions.add(function)
        if step is DriverStep.UNBIND:
            self._failed_functions.discard(function)  # that driver is gone, and usually its card too
        elif channel is ChannelState.PERM_FAILURE and function in self.stopped_functions:
            self._failed_functions.add(function)

    async def _wait_for_callback(self, function: Address, step: DriverStep) -> DriverSpec | None:
        """Wait for the bound driver's callback delay, and return the driver that is bound at that point."""
        while (driver := self.bound_drivers.get(function)) is not None:
            replaced = self._replaced_events.setdefault(function, asyncio.Event())
            try:
                async with asyncio.timeout(_callback_duration_s(driver, step)):
                    await replaced.wait()
            except TimeoutError:
                return driver
        return None


def _callback_duration_s(driver: DriverSpec, step: DriverStep) -> float | None:
    """Return the duration of a driver's callback, or None if it hangs."""
    if driver.hangs is True or (not isinstance(driver.hangs, bool) and step in driver.hangs):
        return None
    return driver.delay_s.get(step, 0.0) if isinstance(driver.delay_s, dict) else driver.delay_s


def _get_vote(driver: DriverSpec, step: DriverStep) -> Vote:
    if step in {DriverStep.BIND, DriverStep.UNBIND}:
        return Vote.NONE
    if (driver.in_kernel or driver.dead) and step in {DriverStep.RESET_PREPARE, DriverStep.RESET_DONE}:
        return Vote.UNBOUND if step is DriverStep.RESET_PREPARE else Vote.NONE
    if driver.in_kernel or not driver.has_error_callbacks:
        return Vote.NO_HANDLER
    vote: Vote = getattr(driver, step, Vote.NONE)  # DriverSpec has a field named after each voting callback
    return vote

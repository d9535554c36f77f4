"""Remember the simulated functions that have failed, as the list of cards does on a real host."""

from collections.abc import Collection

import msgspec

from holdfast.shared.health_rules.devices import make_still_failed
from holdfast.shared.health_rules.failures import Proof, Sign, collect_proofs, is_over
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import COMMAND, Command
from holdfast.shared.protocol.requests import DeviceFault, DriverStates

from .machine import Machine
from .topology.specs import FunctionSpec


class FailureMemory:
    """The failures of one machine that are not over."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._drivers = machine.board.drivers
        self._failed: dict[Address, FunctionSpec] = {}  # another card has another object

    def observe(self, function: Address) -> None:
        """Read a function around a call of its driver, which may end a failure or hide it."""
        if function in self._failed or self._drivers.has_failed(function):
            self._update((function,))

    def read_states(self, suspects: Collection[Address]) -> DriverStates:
        """Return the state of the drivers, and remember the `suspects` that do not work."""
        states = self._drivers.read_states()
        if self._failed or suspects or states.failed:
            self._update((*suspects, *states.failed))
        findings = map(make_still_failed, sorted(self._failed))
        faults = (
            DeviceFault(item.function, item.check, item.health, item.description, item.advice) for item in findings
        )
        return msgspec.structs.replace(states, earlier_faults=tuple(faults))

    def _update(self, suspects: Collection[Address]) -> None:
        reachable = frozenset(self._machine.enumerate_addresses())
        now = self._machine.board.clock.now()
        for function in (item for item in self._machine.board.iter_functions() if not item.spec.is_bridge):
            address = function.address
            drivers = self._drivers
            if self._failed.get(address) is not function.spec:
                self._failed.pop(address, None)
                if address not in suspects and function.spec.parent not in suspects:
                    continue
            responds = address in reachable and now >= function.ready_at
            runs = responds and address not in drivers.stopped_functions and not drivers.has_failed(address)
            needs_bars = bool(function.spec.bars) and function.spec.driver is not None
            # A reset may leave an address in a BAR, but it stops the decoding.
            is_configured = not needs_bars or bool(function.get_register(COMMAND) & Command.MEMORY_SPACE)
            self._failed[address] = function.spec
            if is_over(Sign.STOPPED, collect_proofs({Proof.BOUND: runs and is_configured})):
                del self._failed[address]

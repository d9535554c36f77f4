"""Check the results of resets, and that drivers learn of them, against the resets that the hardware has had (P13)."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Final

from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.services.machine.functions.function import SimulatedFunction
from holdfast.services.machine.machine import Machine
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.fabric import Lease
from holdfast.shared.protocol.requests import DriverCall, DriverStep
from holdfast.shared.runtime import wall_clock

from .results import list_successful_resets

_INITIALIZING_STEPS: Final = frozenset({DriverStep.SLOT_RESET, DriverStep.RESET_DONE, DriverStep.BIND})


class ResetMonitor:
    """Samples each function's count of resets. A function that has lost its power is a new object."""

    def __init__(self, machine: Machine, list_leases: Callable[[], list[Lease]]) -> None:
        self._machine = machine
        self._list_leases = list_leases
        self._counts = {item.address: (item, item.config_space.reset_count) for item in machine.board.iter_functions()}
        self._reset_times: defaultdict[Address, list[datetime]] = defaultdict(list)
        self._reset_before_lease: dict[Address, SimulatedFunction] = {}
        self._reset_under_lease: dict[Address, SimulatedFunction] = {}

    def sample(self) -> None:
        """Record the resets since the last call. Call this at every step of the services."""
        for address in tuple(self._reset_before_lease):  # a containment precedes its recovery
            if any(lease.is_recovery for lease in self._list_covering_leases(address)):
                self._reset_under_lease[address] = self._reset_before_lease.pop(address)
        for address in (*self._reset_before_lease, *self._reset_under_lease):
            if self._machine.find_reachable(address) is None:  # a reset lasts for as long as the link is down
                self._reset_times[address].append(wall_clock())
        for function in self._machine.board.iter_functions():
            count = function, function.config_space.reset_count
            if self._counts.get(function.address) == count:
                continue
            self._counts[function.address] = count
            self._reset_times[function.address].append(wall_clock())
            is_leased = self._list_covering_leases(function.address)
            (self._reset_under_lease if is_leased else self._reset_before_lease)[function.address] = function

    def _list_covering_leases(self, function: Address) -> list[Lease]:
        return [lease for lease in self._list_leases() if lease.has_function(function) and not lease.is_passive]

    def note_driver_call(self, call: DriverCall) -> None:
        """Record a call to a driver of the simulator."""
        self.sample()
        if call.step in _INITIALIZING_STEPS:
            self._reset_before_lease.pop(call.function, None)
            self._reset_under_lease.pop(call.function, None)

    def check_resets_happened(self, history: Sequence[Event]) -> Iterator[Violation]:
        """Yield each reset that reports success for a function which has not been reset meanwhile."""
        for function, lease, start, end in list_successful_resets(history):
            is_port = function in self._counts and self._counts[function][0].spec.is_port  # of a lost card
            if not is_port and not any(start <= at <= end for at in self._reset_times[function]):
                yield Violation(Harm.FALSE_RESULT, f"P13: {lease} reports success, but {function} was not reset")

    def check_drivers_told(
        self, kernel: SimulatedKernel | None, is_shown_failed: Callable[[Address], bool]
    ) -> Iterator[Violation]:
        """Yield each running driver whose function has lost its state under a lease, and that does not know."""
        drivers = self._machine.board.drivers
        for address, function in self._reset_under_lease.items():
            if self._machine.find_reachable(address) is not function or is_shown_failed(address):
                continue
            if kernel is None:
                is_unaware = drivers.bound_drivers.get(address) is not None and not drivers.has_failed(address)
            else:
                device = kernel.devices.by_address.get(address)
                # The check of the health demands that a dead or stopped driver is shown as failed.
                is_unaware = (
                    device is not None and device.has_missed_reset and not (device.is_dead or device.is_stopped)
                )
            if is_unaware:
                yield Violation(Harm.LOST_CARD, f"P13: {address} was reset under a lease, but its driver was not told")

"""Compare the reported health with the simulated machine at random moments of a run, as a monitoring system would."""

import asyncio
import contextlib
import random
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from holdfast.services.laboratory.simulation.kernel.devices import KernelPciDevice
from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.services.machine.machine import Machine
from holdfast.shared.base.errors import Failure
from holdfast.shared.client import HostReading, Session, read_host
from holdfast.shared.health import Health
from holdfast.shared.health_rules.findings import AuditFinding
from holdfast.shared.health_rules.inventory import INVENTORY_CHECK
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.runtime import BusError

from .health import list_working_functions
from .log_health import LogComparison

_MAX_FIRST_PAUSE_S: Final = 3.0
_PAUSE_GROWTH: Final = 0.2  # of the age of the run, whose end is mostly idle
_TRUTH_POLL_S: Final = 0.2
# These are faults of a port or of Holdfast, and end without any change of the device.
_PORT_CHECKS: Final = frozenset(
    {"abandoned_lease", "masked", "half_masked", "interrupts_off", "in_reset", "link_disabled", "contained"}
)
_SYMPTOMS_OF_RECOVERY: Final = frozenset({"unanswered", "unconfigured"})
_IDLE_READINGS_TO_NOTICE: Final = 2


class HealthMonitor:
    """The monitor of one run. `unharmed`: the functions to which nothing happens in it but resets and holds."""

    def __init__(
        self,
        session: Session,
        topology: Topology,
        machine: Machine,
        kernel: SimulatedKernel | None,
        unharmed: frozenset[Address],
    ) -> None:
        self.violations: dict[Violation, None] = {}
        self._session = session
        self._machine = machine
        self._kernel = kernel
        self._unharmed = unharmed
        self._paths = {
            item.address: topology.path_to_root(item.address) for item in topology if not item.kind.is_bridge
        }
        self._read_truth = partial(list_working_functions, machine, kernel)
        self._log = None if kernel is None else LogComparison(kernel, topology)
        self._failed: dict[Address, str] = {}  # the check of the last report, until the device may have worked
        self._accused: dict[Address, int] = {}  # consecutive readings in which a working device was failed
        self._ambiguous: set[Address] = set()
        # The kernel's devices that failed only while the kernel service, which remembers failures, was down.
        self._unwitnessed: dict[Address, KernelPciDevice | None] = {}
        self._changed: set[Address] = set()  # a report may still be about their previous card

    async def run(self, rng: random.Random) -> None:
        """Read the health until cancelled."""
        loop = asyncio.get_running_loop()
        started = loop.time()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_truth())
            while True:
                await asyncio.sleep(rng.uniform(0.0, _MAX_FIRST_PAUSE_S + _PAUSE_GROWTH * (loop.time() - started)))
                before = self._read_truth()
                with contextlib.suppress(Failure, BusError):  # no command then calls the host healthy
                    reading = await read_host(self._session)
                    of_log = () if self._log is None else self._log.compare(reading)
                    self.violations.update(dict.fromkeys((*self._compare(reading, before), *of_log)))

    def forget(self, port: Address | None) -> None:
        """Stop expecting the failures below a port whose card is replaced or switched off; with None, all."""
        self._log = None if port is None else self._log  # the services have lost their records, but the log has not
        for function, path in self._paths.items():
            if port is None or port in path:
                self._failed.pop(function, None)
                self._changed.add(function)

    async def _follow_truth(self) -> None:
        while True:
            await asyncio.sleep(_TRUTH_POLL_S)
            self.sample_truth()

    def sample_truth(self) -> None:
        """Note which devices work now. Between two leases, one may do so for less than the interval of the polls."""
        if self._failed or self._accused:
            self._update(self._read_truth())

    def _update(self, works: Mapping[Address, bool]) -> None:
        self._failed = {
            function: check
            for function, check in self._failed.items()
            if works.get(function) is False or self._machine.board.find_function(function) is None
        }
        self._accused = {function: count for function, count in self._accused.items() if works.get(function)}

    def _compare(self, reading: HostReading, before: Mapping[Address, bool]) -> Iterator[Violation]:
        self._update(works := self._read_truth())
        self._forget_excused(reading)
        failures = [item for item in reading.evaluation.findings if item.health is Health.FAILED]
        for function, path in self._paths.items():
            own = [item for item in failures if _is_about(item, path)]
            if function in self._failed and not (own or _is_unknown(path, reading)):
                leases = ", ".join(lease.cause for lease in reading.leases.leases) or "no lease"
                yield (
                    Violation(
                        Harm.FALSE_RESULT,
                        f"health: {function} was failed ({self._failed[function]}), has not worked, "
                        f"and is not failed ({leases})",
                    )
                )
            direct = _list_device_checks(own, path)
            if not (own or _is_leased(path, reading)):
                self._changed.discard(function)
            elif direct and function not in self._changed and works.get(function) is before.get(function) is False:
                self._record_failure(function, direct, reading)
            if direct and function in self._unharmed:
                yield Violation(
                    Harm.FALSE_RESULT, f"health: {function} was only reset or held, but has the finding {direct[0]}"
                )
            yield from self._check_working(
                function, own if works.get(function) and before.get(function) else [], reading
            )

    def _forget_excused(self, reading: HostReading) -> None:
        for port in reading.leases.switched_off:
            self.forget(port)
        drivers = reading.observation.drivers
        for function in self._unwitnessed.keys() & self._failed.keys():
            is_leased = _is_leased(self._paths[function], reading)
            # A card that hotplug has yet to register is reported as missing, whatever its driver does.
            is_in_kernel = self._find_device(function) is not None
            check = self._failed[function]
            # A lease shows that a function was silent only by the lack of its saved AER status.
            known = reading.observation.functions.get(function)
            is_unrecorded = check == "unanswered" and known is not None and not known.capabilities.aer
            is_missing = check == "no_device" and is_in_kernel
            is_hidden = is_leased and (check == "driver_failed" or is_missing or is_unrecorded)
            # The log is all that the service has of such a failure, and a new enumeration ends a failure in the log.
            is_new_device = is_in_kernel and self._find_device(function) is not self._unwitnessed[function]
            if is_hidden or is_new_device or self._machine.board.find_function(function) is None:
                del self._failed[function]
        for function in self._ambiguous:
            is_leased = any(_is_about(item, self._paths[function]) for item in reading.evaluation.recoveries)
            # pciehp has stopped waiting for a recovery that is still queued, and a lease explains the card's absence.
            is_removed = self._find_device(function) is None and _is_leased(self._paths[function], reading)
            # If the log has lost the start of a recovery, nothing shows that a restored card still awaits its driver.
            is_unlogged = self._is_recovering_after_log_wrapped(function)
            if is_leased or is_unlogged or (drivers is not None and (is_removed or function in drivers.recovering)):
                self._failed.pop(function, None)

    def _is_recovering_after_log_wrapped(self, function: Address) -> bool:
        if self._kernel is None or not self._kernel.recovery.is_any_recovering(tuple(map(str, self._paths[function]))):
            return False
        log = self._kernel.devices.messages.kmsg
        return log.count > len(log.messages)

    def _find_device(self, function: Address) -> KernelPciDevice | None:
        return None if self._kernel is None else self._kernel.devices.by_address.get(function)

    def _record_failure(self, function: Address, checks: list[str], reading: HostReading) -> None:
        """Note a silence that no service can tell from that of a recovery, whose lease may therefore excuse it."""
        is_recovering = self._kernel is not None and not self._kernel.recovery.is_idle
        drivers = reading.observation.drivers
        is_remembered = drivers is not None and any(item.subject == str(function) for item in drivers.earlier_faults)
        # Otherwise still_failed only says that the function was silent when a lease was opened.
        symptoms = _SYMPTOMS_OF_RECOVERY.union(() if is_remembered else ("still_failed",))
        if not (symptoms.issuperset(checks) and (is_recovering or drivers is None)):
            self._ambiguous.discard(function)
        elif function not in self._failed:
            self._ambiguous.add(function)
        if drivers is not None:
            self._unwitnessed.pop(function, None)
        elif function not in self._failed:
            self._unwitnessed[function] = self._find_device(function)
        self._failed[function] = checks[0]

    def _check_working(
        self, function: Address, findings: list[AuditFinding], reading: HostReading
    ) -> Iterator[Violation]:
        """No service reads a device under a lease, so its failure may last until the lease has closed."""
        checks = [item.check for item in findings if item.function == str(function)]
        is_leased = _is_leased(self._paths[function], reading)
        if not checks or is_leased or reading.observation.drivers is None:
            self._accused.pop(function, None)
            return
        self._accused[function] = self._accused.get(function, 0) + 1
        if self._accused[function] > _IDLE_READINGS_TO_NOTICE:
            yield Violation(Harm.FALSE_RESULT, f"health: {function} works, but keeps the finding {checks[0]}")


def _is_leased(path: tuple[Address, ...], reading: HostReading) -> bool:
    return any(lease.port in path for lease in reading.leases.leases)


def _list_device_checks(findings: list[AuditFinding], path: tuple[Address, ...]) -> list[str]:
    return [item.check for item in findings if item.function in map(str, path[:2]) and item.check not in _PORT_CHECKS]


def _is_unknown(path: tuple[Address, ...], reading: HostReading) -> bool:
    """Return whether a reading admits that it lacks the state of a function, or the memory of earlier failures."""
    if reading.observation.drivers is None:
        return True
    unknown = (item for item in reading.evaluation.findings if item.health is Health.UNKNOWN)
    return any(item.check == INVENTORY_CHECK or _is_about(item, path) for item in unknown)


def _is_about(finding: AuditFinding, path: tuple[Address, ...]) -> bool:
    """Return whether a finding names a function or a bridge above it, or another function of either's device."""
    return any(map(Address.parse(finding.function).shares_device, path))

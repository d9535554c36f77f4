"""Run a plan in mode protect, and check the guarantees against the simulated kernel."""

import asyncio
from typing import Final

from holdfast.services.laboratory.simulation.invariants.protect import (
    SlotMonitor,
    check_kernel_matches_hardware,
    check_no_needless_removal,
)
from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.machine.topology.specs import InvalidHardwareError
from holdfast.shared.protocol.requests import Inject, Injection
from holdfast.shared.runtime import cancel_and_wait

from .plan import ClockRateFault, HardwareInjection, SimulationPlan
from .simulation_run import SimulationRun

_SAMPLE_INTERVAL_S: Final = 0.25
_POLL_INTERVAL_S: Final = 0.5
_QUIET_PERIOD_S: Final = 4.0  # longer than hotplug's debounce of a link change
_SETTLE_TIMEOUT_S: Final = 200.0
_DISRUPTIVE_INJECTIONS: Final = frozenset({Injection.REMOVE, Injection.SWAP, Injection.LINK_FLAP})


class ProtectModeRun(SimulationRun):
    """The real fabric, hotplug and coordinator above a simulated kernel. The `kernel` service does not run."""

    def __init__(self, loop: SimulatedLoop, plan: SimulationPlan) -> None:
        super().__init__(loop, plan)
        self._kernel = self._host.enable_kernel_model()
        self._has_faults = not all(isinstance(action, HardwareInjection | ClockRateFault) for action in plan.actions)
        self._monitor = SlotMonitor(self._kernel)

    @property
    def reset_count(self) -> int:
        """How many links the kernel has reset."""
        return self._kernel.recovery.reset_count

    async def run(self) -> list[str]:
        """Run the plan, and return the violations."""
        await self._host.start()
        unsettled = await self._wait_until_consistent()
        if unsettled:
            return [f"progress: not ready: {'; '.join(unsettled)}", *self._kernel.crashes]
        self.functions = (await self._request_topology()).functions
        sampling = asyncio.create_task(self._watch_slot_deadlines())
        await self._run_actions()
        unsettled = await self._wait_until_consistent()
        await cancel_and_wait(sampling)
        return [
            *self._kernel.crashes,
            *check_no_needless_removal(self._kernel, faults=self._has_faults),
            *self._monitor.violations.values(),
            *self._expiry_violations,
            *unsettled,
        ]

    async def _inject(self, inject: Inject) -> bool:
        """Inject directly, not through NATS, so that the ground truth changes in the same instant as the hardware."""
        try:
            self._host.inject(inject)
        except InvalidHardwareError:
            return False
        if inject.what in _DISRUPTIVE_INJECTIONS:
            for device in self._kernel.devices.devices_below(inject.target):
                device.was_disturbed = True
        return True

    async def _watch_slot_deadlines(self) -> None:
        fabric_ran = True
        while True:
            await asyncio.sleep(_SAMPLE_INTERVAL_S)
            fabric_runs = self._is_running("fabric")
            if fabric_runs is not fabric_ran:
                self._monitor.restart_timeouts()
            fabric_ran = fabric_runs
            self._monitor.check_slot_deadlines(self.loop.now, services_run=fabric_runs and self._is_running("hotplug"))

    def _is_running(self, service: str) -> bool:
        process = self._host.processes[service]
        return process.exit_code is None and not process.node.paused

    async def _wait_until_consistent(self) -> list[str]:
        """Wait until the host is idle and consistent. Return the remaining problems if that times out."""
        deadline = self.loop.now + _SETTLE_TIMEOUT_S
        quiet_since = self.loop.now
        unsettled: list[str] = []
        while self.loop.now < deadline:
            await asyncio.sleep(_POLL_INTERVAL_S)
            if problems := await self._list_unsettled_conditions():
                quiet_since, unsettled = self.loop.now, problems
            elif self.loop.now - quiet_since >= _QUIET_PERIOD_S:
                return []
        return unsettled

    async def _list_unsettled_conditions(self) -> list[str]:
        lease_list, topology = await self._request_leases(), await self._request_topology()
        if lease_list is None:
            return ["progress: the fabric service does not respond"]
        return [
            *check_kernel_matches_hardware(self._kernel, topology),
            *(f"P2: lease {lease.id} is still open" for lease in lease_list.leases),
            *(() if self._kernel.is_idle else ("progress: the kernel is still busy",)),
        ]

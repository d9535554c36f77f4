"""Run a plan in mode protect, and check the guarantees against the simulated kernel."""

import asyncio
from typing import Final

from services.laboratory.simulation import SimulatedLoop, promises
from services.machine import MachineError
from shared.protocol.requests import Inject, Injection
from shared.runtime import cancel_and_wait

from ._plan import ClockDrift, MachineChange, WorldPlan
from ._world import World

_SAMPLE_S: Final = 0.25
_POLL_S: Final = 0.5
_CALM_S: Final = 4.0  # longer than hotplug waits before it believes a link change
_SETTLE_MAX_S: Final = 200.0
_TOUCHES: Final = frozenset({Injection.REMOVE, Injection.SWAP, Injection.LINK_FLAP})


class ProtectWorld(World):
    """The real fabric, hotplug and coordinator above a simulated kernel. The `kernel` service does not run."""

    def __init__(self, loop: SimulatedLoop, plan: WorldPlan) -> None:
        super().__init__(loop, plan)
        self._kernel = self._host.boot_kernel()
        self._has_faults = not all(isinstance(one, MachineChange | ClockDrift) for one in plan.happenings)
        self._monitor = promises.SlotMonitor(self._kernel, check_pulls=not self._has_faults)

    @property
    def resets(self) -> int:
        """How many links the kernel has reset."""
        return self._kernel.recovery.resets

    async def run(self) -> list[str]:
        """Run the plan; return the guarantees that were broken."""
        await self._host.start()
        unsettled = await self._settle()
        unsettled += [f"{address} is not protected" for address, slot in self._kernel.slots.items() if slot.bound]
        if unsettled:
            return [f"progress: not ready: {'; '.join(unsettled)}", *self._kernel.crashes]
        self.functions = (await self._topology()).functions
        sampling = asyncio.create_task(self._sample())
        await self._run_happenings()
        unsettled = await self._settle()
        await cancel_and_wait(sampling)
        return [
            *self._kernel.crashes,
            *promises.needless_removals(self._kernel, faults=self._has_faults),
            *self._monitor.broken.values(),
            *self._lasting,
            *unsettled,
        ]

    async def _inject(self, inject: Inject) -> bool:
        """Inject directly, not through NATS, so that the ground truth changes in the same instant as the hardware."""
        try:
            self._host.inject(inject)
        except MachineError:
            return False
        if inject.what in _TOUCHES:
            for device in self._kernel.devices.below(inject.target):
                device.touched = True
        return True

    async def _sample(self) -> None:
        fabric_ran = True
        while True:
            await asyncio.sleep(_SAMPLE_S)
            fabric_runs = self._is_running("fabric")
            if fabric_runs is not fabric_ran:
                self._monitor.restart_timeouts()
            fabric_ran = fabric_runs
            self._monitor.sample(self.loop.now, services_run=fabric_runs and self._is_running("hotplug"))

    def _is_running(self, service: str) -> bool:
        process = self._host.processes[service]
        return process.exit_code is None and not process.node.paused

    async def _settle(self) -> list[str]:
        """Wait until the host is at rest and consistent; return what still is not when the time is over."""
        deadline, calm_since, unsettled = self.loop.now + _SETTLE_MAX_S, self.loop.now, list[str]()
        while self.loop.now < deadline:
            await asyncio.sleep(_POLL_S)
            if found := await self._unsettled():
                calm_since, unsettled = self.loop.now, found
            elif self.loop.now - calm_since >= _CALM_S:
                return []
        return unsettled

    async def _unsettled(self) -> list[str]:
        listed, topology = await self._leases(), await self._topology()
        if listed is None:
            return ["progress: the fabric service does not respond"]
        return [
            *promises.disagreements(self._kernel, topology),
            *(f"P2: lease {lease.id} is still open" for lease in listed.leases),
            *(() if self._kernel.is_idle else ("progress: the kernel is still busy",)),
        ]

"""One host in a simulation: its simulator and its services, each a process that can be killed and restarted.

The services are the production code from their runner down, and do not know that they are simulated. They get an
in-memory NATS, hardware without a socket, and a ledger on a simulated disk.
"""

import random
from collections.abc import Callable
from typing import Final

import msgspec

from holdfast.services.aer.__main__ import serve_host as aer
from holdfast.services.coordinator.host import serve_host as coordinator
from holdfast.services.dpc.__main__ import serve_host as dpc
from holdfast.services.fabric.__main__ import run_fabric as fabric
from holdfast.services.fabric.hardware.guarded import GuardedHardware
from holdfast.services.fabric.hardware.interface import Hardware
from holdfast.services.fabric.ledger.ledger import Ledger
from holdfast.services.hotplug.host import serve_host as hotplug
from holdfast.services.kernel.__main__ import serve_kernel
from holdfast.services.machine.endpoints import MachineEndpoints
from holdfast.services.machine.machine import Machine
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.health import Assessment, Health, InstanceHealth, health_metadata_key
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Lease, Mode
from holdfast.shared.protocol.requests import Inject
from holdfast.shared.runtime import HardwareKind, MemoryBus, MemoryServer, OwnerRenewal, Settings
from holdfast.shared.runtime.service import HostRunner, ServiceContext

from .disk import SimulatedDisk
from .hardware import HardwareWithKernel, SimulatedHardware
from .kernel.host_kernel import SimulatedHostKernel
from .kernel.kernel import SimulatedKernel
from .loop import SimulatedLoop
from .process import SimulatedProcess

_RUNNER_BY_SERVICE: Final[dict[str, HostRunner]] = {
    "hotplug": hotplug,
    "aer": aer,
    "dpc": dpc,
    "coordinator": coordinator,
}
SIMULATED_SERVICES: Final = ("fabric", *_RUNNER_BY_SERVICE)
SERVICES_BY_KERNEL_MODE: Final = {
    Mode.GUARD: ("fabric", "kernel", "coordinator"),
    Mode.PROTECT: ("fabric", "kernel", "hotplug", "coordinator"),
}


class SimulatedHost:
    """A host whose services run in the event loop of the simulation."""

    def __init__(
        self, loop: SimulatedLoop, topology: str, server: MemoryServer, settings: Settings, rng: random.Random
    ) -> None:
        """Power the simulator on.

        `topology` is the text of its file; InvalidHardwareError is raised if it is invalid. `settings` apply to all
        services, and their `hosts` names this host.
        """
        (self.name,) = settings.hosts
        # Called before each write to config space.
        self.on_write: Callable[[Address, int, bytes], None] = lambda *_: None
        # Called before each batch of writes, and before each driver call on the simulated kernel.
        self.on_step: Callable[[str], None] = lambda _: None
        self.processes: dict[str, SimulatedProcess] = {}
        self.disk = SimulatedDisk(loop, rng)
        self.hardware_round_trips = 0  # one round trip may access many registers
        self._loop = loop
        self._server = server
        self._settings = settings
        self._launch_count = 0
        self._ledger: Ledger | None = None  # of the newest fabric
        self._board = loop.create_node("machine")
        self.machine = loop.context_for(self._board).run(Machine, parse_topology(topology), "boot 1")
        self.services: tuple[str, ...] = SIMULATED_SERVICES
        self.kernel: SimulatedKernel | None = None

    def enable_kernel_model(
        self,
        mode: Mode,
        *,
        has_new_uevents: bool = False,
        ignores_own_resets: bool = False,
        protects_drives: bool = False,
    ) -> SimulatedKernel:
        """Run the host in mode guard or protect, on a simulated kernel. Must be called before `start`.

        `protects_drives` sets the override `drive` for all ports. The other options are those of `SimulatedKernel`.
        """
        if protects_drives:
            self._settings = msgspec.structs.replace(self._settings, override=(*self._settings.override, "all=drive"))
        self.services = SERVICES_BY_KERNEL_MODE[mode]
        # A recorded plan reproduces its fault only with the same sequence of messages, heartbeats included.
        self._settings = msgspec.structs.replace(
            self._settings, hardware=HardwareKind.LINUX, mode=mode, owner_renewal=OwnerRenewal.WRITE
        )
        self.kernel = SimulatedKernel(
            self.machine,
            self._loop.context_for(self._board),
            has_new_uevents=has_new_uevents,
            ignores_own_resets=ignores_own_resets,
            overrides=self._settings.overrides,
        )
        self.kernel.on_step = self._notify_step
        self.kernel.hand_overs.grace_s = self._settings.removal_grace_s
        return self.kernel

    async def start(self) -> None:
        """Start all services, and wait until they are ready. Without a kernel, the simulator answers driver calls."""
        if self.kernel is None:
            await self._loop.create_task(self._serve_simulator(), context=self._loop.context_for(self._board))
        for service in self.services:
            self.launch_service(service)
        for process in tuple(self.processes.values()):
            await process.wait_ready()

    def launch_service(self, service: str, name: str | None = None) -> SimulatedProcess:
        """Start a service, as its supervisor would. With another `name`, start a second instance."""
        self._launch_count += 1
        settings = msgspec.structs.replace(self._settings, instance=f"{service}-{self._launch_count}")
        runner = ({"fabric": self._run_fabric, "kernel": self._run_kernel_service} | _RUNNER_BY_SERVICE)[service]
        process = SimulatedProcess(self._loop, self._server, service, settings, runner)
        self.processes[name or service] = process
        return process

    def inject(self, request: Inject) -> None:
        """Inject a fault or a hotplug event at once, without NATS. Raises InvalidHardwareError."""
        self._loop.context_for(self._board).run(self.machine.inject, request)
        for device in () if self.kernel is None else self.kernel.devices.by_address.values():
            device.notice_hang()

    def leased_ports(self) -> frozenset[Address]:
        """Return the ports of the leases that mask or reset, according to the newest fabric, also if it is dead."""
        return frozenset(lease.port for lease in self.list_leases() if not lease.is_passive)

    def list_leases(self) -> list[Lease]:
        """Return the open leases, according to the newest fabric, also if it is dead."""
        return [] if self._ledger is None else [entry.lease for entry in self._ledger.state.leases]

    def list_switched_off(self) -> tuple[Address, ...]:
        """Return the slots that are off on request, or are about to be."""
        return () if self._ledger is None else self._ledger.state.switched_off_ports

    def _notify_step(self, name: str) -> None:
        self.on_step(name)

    def _notify_write(self, address: Address, offset: int, data: bytes) -> None:
        self.on_write(address, offset, data)

    def _count_round_trip(self) -> None:
        self.hardware_round_trips += 1

    async def _serve_simulator(self) -> None:
        bus = MemoryBus(self._server, {"instance": "machine-1", "hosts": self.name})
        health = InstanceHealth(is_standby=False, assessments=(Assessment("machine", Health.HEALTHY),))
        bus.ping_metadata = lambda: {health_metadata_key(self.name): msgspec.json.encode(health).decode()}
        await bus.serve("machine", {})  # so that service discovery finds it
        await MachineEndpoints(self.machine, self.name).serve(bus)

    async def _run_fabric(self, context: ServiceContext) -> None:
        hardware = SimulatedHardware(self.machine, self._board, self._loop, self._notify_write, self._count_round_trip)
        hardware.on_step = self._notify_step
        visible: Hardware = GuardedHardware(hardware)
        if self.kernel is not None:
            visible = HardwareWithKernel(hardware, self.kernel, self._settings.mode)
        self._ledger = Ledger(self.disk)
        await fabric(context, visible, self._ledger)

    async def _run_kernel_service(self, context: ServiceContext) -> None:
        assert self.kernel is not None
        await serve_kernel(context, SimulatedHostKernel(self.kernel))

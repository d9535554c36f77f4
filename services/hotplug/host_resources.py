"""Resources that a host's hotplug actors share: the fabric client, the registry and driver calls."""

import asyncio
import contextlib
from itertools import islice
from typing import Final

from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol import LeaseRef, ProtocolError, Refused, subjects
from holdfast.shared.protocol.records import RecoveryRecord
from holdfast.shared.protocol.requests import ChannelState, DriverCall, DriverStep
from holdfast.shared.runtime import BusError
from holdfast.shared.runtime.ports import DeviceRegistry, FabricClient, PortActorSupervisor, call_driver
from holdfast.shared.runtime.service import ServiceContext

from .decisions.managed import RegistryView

# If all slots of a large host opened a lease at once, their heartbeats could not be sent in time.
_MAX_CONCURRENT_OPERATION_STARTS: Final = 16
_DRIVER_QUERY_TIMEOUT_S: Final = 2.0  # a frozen kernel service must not cost the host its protection


class SharedHostState:
    """The state and clients that all hotplug actors of one host share."""

    def __init__(self, context: ServiceContext, fabric: FabricClient, actors: PortActorSupervisor) -> None:
        self.context = context
        self.fabric = fabric
        self.actors = actors
        self.registry = DeviceRegistry(context)
        # Closed leases after which each function was compared.
        self.compared_leases_by_function: dict[Address, frozenset[str]] = {}
        # The boot in which this process last saw each function work. A card may be removed while the host is off.
        self.working_boot_by_function: dict[Address, str] = {}
        self.start_semaphore = asyncio.Semaphore(_MAX_CONCURRENT_OPERATION_STARTS)
        self._operation_count = 0
        self._known_devices = RegistryView()
        # The topology and the registry size for which `known_devices` was last computed.
        self._cached_topology = Topology()
        self._cached_record_count = 0

    @property
    def topology(self) -> Topology:
        """The host's functions as last enumerated."""
        return self.actors.topology

    @property
    def known_devices(self) -> RegistryView:
        """The registry's devices, with those that are missing from the topology.

        The result is cached and extended incrementally, which works because records are never deleted.
        """
        topology = self.topology
        devices = self.registry.records
        if self._known_devices.devices is not devices or self._cached_topology is not topology:
            self._known_devices = RegistryView(devices, ())
            self._cached_topology = topology
            self._cached_record_count = 0
        if self._cached_record_count != len(devices):
            new_addresses = islice(devices, self._cached_record_count, None)
            lost = (
                *self._known_devices.missing_from_topology,
                *(address for address in new_addresses if topology.find(address) is None),
            )
            self._known_devices = RegistryView(devices, lost)
            self._cached_record_count = len(devices)
        return self._known_devices

    async def refresh_topology(self) -> Topology:
        """Read the topology again, after an enumeration."""
        topology = await self.fabric.read_topology()
        if topology != self.actors.topology:
            self.actors.topology = topology
            self.actors.request_topology_refresh()
        return topology

    async def read_journal(self, lease: LeaseRef) -> RecoveryRecord | None:
        """Return the coordinator's journal of a lease; None if it has kept none, or has overwritten it."""
        entry = await self.context.bus.get(subjects.recovery_key(self.context.host, Address.parse(lease.port)))
        journal = None if entry is None else entry.decode_as(RecoveryRecord)
        return journal if journal is not None and journal.lease == lease.id else None

    def lease_id_prefix(self, port: Address) -> str:
        """Return the prefix of the lease ids of this instance's slot operations on a port.

        It includes the ownership nonce, because revisions restart if NATS loses its data.
        """
        assert self.context.ownership is not None
        return f"slot-{port.token}-{self.context.ownership.nonce}-"

    def new_lease_id(self, port: Address) -> str:
        """Return a unique lease id for a slot operation."""
        self._operation_count += 1
        return f"{self.lease_id_prefix(port)}{self._operation_count}"

    # --- Driver calls: each has a timeout, and a failure is only logged ---

    async def bind_driver(self, function: Address, lease: str | None, token: int = 0) -> str | None:
        """Bind a driver and return its name, or None if the function has no driver or the call fails."""
        return await self._call_driver(DriverCall(function=function, step=DriverStep.BIND, lease=lease, token=token))

    async def find_driver(self, function: Address) -> str | None:
        """Return the driver of a running function. A real host's kernel has bound it, so the wait is short."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_DRIVER_QUERY_TIMEOUT_S if self.topology.kernel_recovers else None):
                return await self.bind_driver(function, None)
        return None

    async def unbind_driver(self, function: Address, lease: str | None, channel: ChannelState, token: int = 0) -> None:
        """Unbind the driver. The channel state PERM_FAILURE notifies it that the device is gone."""
        step = DriverStep.UNBIND
        await self._call_driver(DriverCall(function=function, step=step, lease=lease, channel=channel, token=token))

    async def _call_driver(self, call: DriverCall) -> str | None:
        try:
            reply = await call_driver(self.context, call)
        except (TimeoutError, BusError, ProtocolError) as error:
            why = str(error) or type(error).__name__
        else:
            if not isinstance(reply, Refused):
                return reply.driver
            why = reply.message
        self.context.log.warning("driver callback failed", port=str(call.function), step=str(call.step), why=why)
        return None

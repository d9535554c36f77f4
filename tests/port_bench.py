"""A test bench for services that monitor ports: config spaces behind a fake Bus that replies like the fabric."""

from collections.abc import Callable
from typing import Any

import msgspec

from holdfast.shared.pcie import Address, Capabilities, Function, Identity, SimulatedConfigSpace, Topology
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol import Message, Reason, Refused, decode, encode, fabric
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.requests import Accepted, Recover
from holdfast.shared.runtime import BusStatistics, NoReply, Settings, Subscription
from holdfast.shared.runtime.ports import FabricReader, PortActorSupervisor
from holdfast.shared.runtime.service import ServiceContext

HOST = "lab"
EXPRESS, AER, DPC = 0x40, 0x100, 0x200
ROOT, SWITCH_ROOT = Address.parse("0000:00:01.0"), Address.parse("0000:00:02.0")
NVME, NVME_1 = Address.parse("0000:01:00.0"), Address.parse("0000:01:00.1")
UPSTREAM = Address.parse("0000:06:00.0")
DOWN_0, DOWN_1 = Address.parse("0000:07:00.0"), Address.parse("0000:07:01.0")
GPU_0, GPU_1 = Address.parse("0000:08:00.0"), Address.parse("0000:09:00.0")
COLLECTOR = Address.parse("0000:00:1e.0")
INTEGRATED, INTEGRATED_3 = Address.parse("0000:00:1f.0"), Address.parse("0000:00:1f.3")
_SLOT = r.SlotCapabilities.HOTPLUG_CAPABLE | r.SlotCapabilities.HOTPLUG_SURPRISE


def make_function(
    address: Address,
    kind: r.DeviceType,
    parent: Address | None = None,
    bus: int = 0,
    last: int = 0,
    *,
    dpc: bool = True,
    associated: tuple[Address, ...] = (),
) -> Function:
    return Function(
        address=address,
        kind=kind,
        identity=Identity(vendor=0x8086, device=0x2030, class_code=0x060400, revision=0, subsystem=0),
        capabilities=Capabilities(express=EXPRESS, aer=AER, dpc=DPC if dpc and kind.is_downstream_port else 0),
        parent=parent,
        secondary_bus=bus,
        subordinate_bus=last,
        slot_capabilities=_SLOT if kind.is_downstream_port else None,
        link_active_reporting=kind.is_downstream_port,
        associated_endpoints=associated,
    )


TOPOLOGY = Topology(
    (
        make_function(ROOT, r.DeviceType.ROOT_PORT, None, 1, 1),
        make_function(SWITCH_ROOT, r.DeviceType.ROOT_PORT, None, 6, 9),
        make_function(COLLECTOR, r.DeviceType.ROOT_COMPLEX_EVENT_COLLECTOR, associated=(INTEGRATED,)),
        make_function(INTEGRATED, r.DeviceType.ROOT_COMPLEX_ENDPOINT),
        make_function(INTEGRATED_3, r.DeviceType.ROOT_COMPLEX_ENDPOINT),
        make_function(NVME, r.DeviceType.ENDPOINT, ROOT),
        make_function(NVME_1, r.DeviceType.ENDPOINT, ROOT),
        make_function(UPSTREAM, r.DeviceType.UPSTREAM_PORT, SWITCH_ROOT, 7, 9),
        make_function(DOWN_0, r.DeviceType.DOWNSTREAM_PORT, UPSTREAM, 8, 8),
        make_function(DOWN_1, r.DeviceType.DOWNSTREAM_PORT, UPSTREAM, 9, 9),
        make_function(GPU_0, r.DeviceType.ENDPOINT, DOWN_0),
        make_function(GPU_1, r.DeviceType.ENDPOINT, DOWN_1),
    )
)


def make_lease(
    port: Address, lease_id: str = "lease-1", *, reach: fabric.Scope = fabric.Scope.LINK_RESET
) -> fabric.Lease:
    return fabric.Lease(
        id=lease_id,
        token=0,
        port=port,
        priority=fabric.Priority.RECOVERY,
        scope=reach,
        role=fabric.Role.COORDINATOR,
        cause="aer_fatal",
        holder="coordinator",
        heartbeat_timeout_s=5.0,
    )


class _NullSubscription:
    async def close(self) -> None:
        """Nothing was opened."""


class PortBench:
    """Fakes the hardware, the fabric and the coordinator. It is also the Bus that the service under test uses."""

    def __init__(self, **settings: float) -> None:
        self.topology = TOPOLOGY
        self.spaces = {item.address: _make_config_space(item) for item in TOPOLOGY}
        self.unresponsive: set[Address] = set()
        self.fabric_is_down = False
        self.topology_requests = 0
        self.leases: tuple[fabric.Lease, ...] = ()
        self.retired: tuple[fabric.RetiredLease, ...] = ()
        self.quarantines: tuple[fabric.Quarantine, ...] = ()
        self.edr: tuple[Address, ...] = ()
        self.reads: list[fabric.Operation] = []
        self.recover_requests: list[Recover] = []
        self.replies: list[Message | Exception] = []  # of the coordinator, in order; then Accepted
        self.acknowledged: list[tuple[Address, int, int]] = []
        self.refuses_acknowledgement = False
        self.before_write: Callable[[fabric.Operation], None] | None = None
        self.after_acknowledge: Callable[[], None] | None = None
        self.events: list[Event] = []
        self.reconnects = self.dropped_messages = 0
        self.handlers: dict[str, Callable[[Any], None]] = {}
        self.context = ServiceContext("aer", HOST, self, Settings(removal_grace_s=0.02, **settings), None)  # type: ignore[arg-type]
        self.ports = PortActorSupervisor(
            self.context,
            FabricReader(self, HOST),  # type: ignore[arg-type]
            lambda _topology: (),
            lambda _port, _ports: None,  # type: ignore[arg-type, return-value]
        )
        self.ports.topology = TOPOLOGY

    # --- Hardware ---

    def get(self, address: Address, register: r.Register, base: int = 0) -> int:
        return self.spaces[address].read(base + register.offset, register.width)

    def put(self, address: Address, register: r.Register, value: int, base: int = 0) -> None:
        self.spaces[address].set_as_hardware(base + register.offset, register.width, value)

    def set_bits(self, address: Address, register: r.Register, bits: int, base: int = AER) -> None:
        self.put(address, register, self.get(address, register, base) | bits, base)

    def latch_error_messages(
        self, root: Address, bits: int, correctable: Address | None = None, fatal: Address | None = None
    ) -> None:
        """Latch received error messages in a root port, with their source IDs."""
        self.set_bits(root, r.ROOT_ERROR_STATUS, bits)
        low = 0 if correctable is None else correctable.requester_id
        high = 0 if fatal is None else fatal.requester_id
        self.put(root, r.ERROR_SOURCE, high << 16 | low, AER)

    def events_of_type(self, event_type: EventType) -> list[Event]:
        return [event for event in self.events if event.what is event_type]

    # --- The Bus interface ---

    def publish_event(self, event: Event, dedup_id: str = "") -> None:  # noqa: ARG002
        self.events.append(decode(encode(event), Event))  # as a reader of the stream gets it

    def statistics(self) -> BusStatistics:
        return BusStatistics(
            reconnects=self.reconnects,
            malformed=0,
            dropped_messages=self.dropped_messages,
            events_pending=0,
            connected=True,
        )

    async def subscribe(self, subject: str, _kind: Any, handler: Callable[[Any], None]) -> Subscription:
        self.handlers[subject] = handler
        return _NullSubscription()

    async def watch_events(self, subject: str, handler: Callable[[Event], None]) -> Subscription:
        return await self.subscribe(subject, Event, handler)

    async def request(self, subject: str, message: Message, _reply: Any, *, timeout_s: float) -> Message:  # noqa: ARG002
        if isinstance(message, Recover):
            self.recover_requests.append(message)
            reply = self.replies.pop(0) if self.replies else Accepted(lease="lease-1")
            if isinstance(reply, Exception):
                raise reply
            return reply
        if self.fabric_is_down:
            raise NoReply
        if isinstance(message, fabric.ReadRegisters):
            self.reads.extend(message.operations)
            return fabric.RegisterValues(values=tuple(self._read(item) for item in message.operations))
        if isinstance(message, fabric.ReadPortState):
            self.reads.extend(message.operations)
            values, leases = tuple(self._read(item) for item in message.operations), self._lease_list()
            retired_ids = tuple(retired.lease.id for retired in leases.retired)
            return fabric.PortState(values=values, related_leases=leases, retired_ids=retired_ids)
        if isinstance(message, fabric.ListLeases):
            return self._lease_list()
        if isinstance(message, fabric.GetTopology):
            self.topology_requests += 1
            return fabric.HostTopology(topology=self.topology)
        assert isinstance(message, fabric.AcknowledgeErrors), subject
        return self._acknowledge(message)

    def _lease_list(self) -> fabric.LeaseList:
        return fabric.LeaseList(
            leases=self.leases, retired=self.retired, quarantines=self.quarantines, open_edr_ports=self.edr
        )

    def _acknowledge(self, message: fabric.AcknowledgeErrors) -> Message:
        if self.refuses_acknowledgement:
            return Refused(reason=Reason.POLICY, message="not for aer to clear (now)")
        for item in message.operations:
            if self.before_write is not None:
                self.before_write(item)
            self.acknowledged.append((item.function, item.offset, item.value))
            self.spaces[item.function].write_as_software(item.offset, item.width, item.value)
        if self.after_acknowledge is not None:
            callback, self.after_acknowledge = self.after_acknowledge, None
            callback()
        return fabric.Executed(values=tuple(item.value for item in message.operations))

    def _read(self, operation: fabric.Operation) -> int | None:
        if operation.function in self.unresponsive:
            return None
        return self.spaces[operation.function].read(operation.offset, operation.width)


def _make_config_space(function: Function) -> SimulatedConfigSpace:
    space = SimulatedConfigSpace()
    header = r.TYPE1_HEADER_REGISTERS if function.kind.is_bridge else r.TYPE0_HEADER_REGISTERS
    for register in header:
        space.add_register(register, {r.VENDOR_ID: function.identity.vendor}.get(register, 0))
    for register in r.EXPRESS_REGISTERS:
        space.add_register(register, 0, EXPRESS)
    if function.kind.is_downstream_port:
        space.set_as_hardware(EXPRESS + r.SLOT_STATUS.offset, 2, r.SlotStatus.PRESENCE)
        space.set_as_hardware(EXPRESS + r.LINK_STATUS.offset, 2, r.LinkStatus.LINK_ACTIVE)
    for register in r.AER_ROOT_REGISTERS if function.kind.receives_errors else r.AER_REGISTERS:
        value = r.UNCORRECTABLE_FATAL_DEFAULT if register is r.UNCORRECTABLE_SEVERITY else 0
        space.add_register(register, value, AER)
    if function.capabilities.dpc:
        for register in r.DPC_ROOT_REGISTERS if function.kind is r.DeviceType.ROOT_PORT else r.DPC_REGISTERS:
            value = r.DpcCapabilities.RP_EXTENSIONS if register is r.DPC_CAPABILITIES else 0
            space.add_register(register, value if function.kind is r.DeviceType.ROOT_PORT else 0, DPC)
    return space


def without_aer(topology: Topology, address: Address) -> Topology:
    """Return the topology with a function that has no AER."""
    return Topology(
        tuple(
            msgspec.structs.replace(item, capabilities=Capabilities(express=EXPRESS))
            if item.address == address
            else item
            for item in topology
        )
    )

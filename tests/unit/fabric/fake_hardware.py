"""Fake hardware made of bare config spaces: just enough for the fabric, and independent of the simulator."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

import structlog

from holdfast.services.fabric.hardware.interface import ConfigSpan, ConfigWrite, HostInfo
from holdfast.services.fabric.hardware.no_kernel import NoKernel
from holdfast.services.fabric.leases.procedures import ProcedureAborted, run_procedure_step
from holdfast.services.fabric.ledger.ledger import Ledger
from holdfast.services.fabric.ledger.storage import LedgerFile
from holdfast.services.fabric.mailbox import PortReadBatch, PortReadBatcher, RequestWithRole
from holdfast.services.fabric.server import FabricServer
from holdfast.shared.config_access import RunOperations
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import Address, Function, SimulatedConfigSpace, Topology, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Message, Refused
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.fabric import (
    Execute,
    Executed,
    HostSupport,
    KernelActivity,
    KernelDelay,
    Mode,
    PortService,
    PortSupport,
    ReadPortState,
    Role,
    Use,
)
from holdfast.shared.protocol.procedures import RollForward
from holdfast.shared.runtime import BusStatistics, Requester, Settings
from holdfast.shared.runtime.service import EventPublisher

A = Address.parse
ROOT, UP, DOWN, CARD, NESTED = (A(text) for text in ("00:01.0", "01:00.0", "02:00.0", "03:00.0", "03:00.1"))
OTHER, OTHER_CARD = A("00:02.0"), A("05:00.0")
EXPRESS, AER, DSN, DPC = 0x40, 0x100, 0x148, 0x158
SLOT_CAPABILITIES, SLOT_CONTROL, SLOT_STATUS = EXPRESS + 0x14, EXPRESS + 0x18, EXPRESS + 0x1A
LINK_CONTROL, LINK_STATUS = EXPRESS + 0x10, EXPRESS + 0x12
ERROR_STATUS, ERROR_MASK = AER + 0x04, AER + 0x08
DPC_CONTROL, DPC_STATUS = DPC + 0x06, DPC + 0x08
SURPRISE_DOWN = int(reg.Uncorrectable.SURPRISE_DOWN)
ENABLES = int(reg.MASKED_SLOT_ENABLES)
FIRMWARE_SLOT_CONTROL = ENABLES | int(reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE)
ACTIVE = int(reg.LinkStatus.LINK_ACTIVE)
PRESENT = int(reg.SlotStatus.PRESENCE)
CHANGED = int(reg.SlotStatus.PRESENCE_CHANGED | reg.SlotStatus.LINK_STATE_CHANGED)
_CAPABILITY_LIST = 0x0010


def _set_extended_header(space: SimulatedConfigSpace, offset: int, identifier: int, following: int) -> None:
    space.set_as_hardware(offset, 4, following << 20 | 1 << 16 | identifier)


def make_config_space(
    kind: reg.DeviceType, *, bus: tuple[int, int] = (0, 0), serial: int = 0, slot: int | None = None
) -> SimulatedConfigSpace:
    """Return a config space with a header, PCI Express, AER, a serial number, and DPC for downstream ports."""
    config = SimulatedConfigSpace()
    for register in reg.TYPE1_HEADER_REGISTERS if kind.is_bridge else reg.TYPE0_HEADER_REGISTERS:
        config.add_register(register)
    config.add_register(reg.VENDOR_ID, 0x8086)
    config.add_register(reg.DEVICE_ID, 0x1000 + kind)
    config.add_register(reg.STATUS, _CAPABILITY_LIST)
    config.add_register(reg.HEADER_TYPE, int(kind.is_bridge))
    config.add_register(reg.REVISION_AND_CLASS, 0x060400_01 if kind.is_bridge else 0x010802_01)
    config.set_as_hardware(reg.CAPABILITY_POINTER, 1, EXPRESS)
    if kind.is_bridge:
        config.set_as_hardware(reg.SECONDARY_BUS.offset, 1, bus[0])
        config.set_as_hardware(reg.SUBORDINATE_BUS.offset, 1, bus[1])
    config.set_as_hardware(EXPRESS, 2, reg.CapabilityId.EXPRESS)
    for register in reg.EXPRESS_REGISTERS:
        config.add_register(register, base=EXPRESS)
    flags = kind << reg.EXPRESS_TYPE_SHIFT | (reg.EXPRESS_SLOT_IMPLEMENTED if slot is not None else 0)
    config.set_as_hardware(EXPRESS + reg.EXPRESS_CAPABILITIES.offset, 2, flags)
    config.set_as_hardware(EXPRESS + reg.LINK_CAPABILITIES.offset, 4, reg.LinkCapabilities.LINK_ACTIVE_REPORTING)
    for register in reg.AER_ROOT_REGISTERS if kind is reg.DeviceType.ROOT_PORT else reg.AER_REGISTERS:
        config.add_register(register, base=AER)
    _set_extended_header(config, AER, reg.ExtendedCapabilityId.AER, DSN)
    for register in reg.SERIAL_NUMBER_REGISTERS:
        config.add_register(register, base=DSN)
    config.set_as_hardware(DSN + 4, 4, serial)
    _set_extended_header(config, DSN, reg.ExtendedCapabilityId.SERIAL_NUMBER, DPC if kind.is_downstream_port else 0)
    if kind.is_downstream_port:
        for register in reg.DPC_REGISTERS:
            config.add_register(register, base=DPC)
        _set_extended_header(config, DPC, reg.ExtendedCapabilityId.DPC, 0)
    if slot is not None:
        config.set_as_hardware(EXPRESS + reg.SLOT_CAPABILITIES.offset, 4, slot)
        config.set_as_hardware(SLOT_CONTROL, 2, FIRMWARE_SLOT_CONTROL)
        config.set_as_hardware(SLOT_STATUS, 2, PRESENT)
        config.set_as_hardware(LINK_STATUS, 2, ACTIVE)
    return config


HOTPLUG = int(reg.SlotCapabilities.HOTPLUG_CAPABLE | reg.SlotCapabilities.NO_COMMAND_COMPLETED)


class FakeKernel:
    """A kernel that drives the slots of the fake hardware: it sets the enables of each slot that pciehp is bound to."""

    def __init__(self, hardware: FakeHardware, *ports: Address) -> None:
        self._hardware = hardware
        self.bound = dict.fromkeys(ports, PortService.HOTPLUG | PortService.AER | PortService.BANDWIDTH)
        self.unbound: dict[Address, PortService] = {}
        self.removed: list[Address] = []
        self.uses: tuple[Use, ...] = ()
        self.rescanned: list[Address] = []
        self.is_probing = False  # a rescan has not finished
        self.busy: set[Address] = set()  # ports with an unfinished change, which blocks further ones
        self.recovering: dict[Address, KernelActivity] = {}
        self.obstacles: dict[Address, str] = {}
        self.watchdog: tuple[frozenset[Address], float] = frozenset(), 0.0
        self.refuses_unbind = False  # pciehp does not unbind, because it is bringing a card up
        self.handed_over: list[tuple[Address, HandOverAction]] = []
        self.ignored: set[Address] = set()
        self.is_udev_busy = False

    async def bound_services(self, port: Address) -> PortService:
        return self.bound.get(port, PortService(0))

    async def unbound_services(self, port: Address) -> PortService:
        return self.unbound.get(port, PortService(0))

    async def unbind_services(self, port: Address, services: PortService) -> None:
        taken = self.bound[port] & services & (0 if self.refuses_unbind else services)
        self.bound[port] &= ~taken
        self.unbound[port] = self.unbound.get(port, PortService(0)) | taken
        if PortService.HOTPLUG in taken:
            self._hardware.set(port, SLOT_CONTROL, 0)

    async def bind_services(self, port: Address, services: PortService) -> None:
        if port in self.busy:
            return
        self.bound[port] |= services
        self.unbound[port] = self.unbound.get(port, PortService(0)) & ~services
        self._hardware.set(port, SLOT_CONTROL, FIRMWARE_SLOT_CONTROL)

    async def hand_over(
        self, port: Address, action: HandOverAction, _card: Collection[Function], **_options: bool
    ) -> None:
        self.handed_over.append((port, action))
        await self.bind_services(port, PortService.HOTPLUG)

    async def remove_function(self, function: Address) -> bool:
        self.removed.append(function)
        return not self.busy

    async def rescan(self, port: Address) -> bool:
        self.rescanned.append(port)
        return not self.is_probing

    async def get_recovery_activity(
        self, ports: Collection[Address], _topology: Topology
    ) -> dict[Address, KernelActivity]:
        return {port: self.recovering.get(port, KernelActivity.IDLE) for port in ports}

    def get_failed_recovery_age(self, _port: Address, _topology: Topology) -> float | None:
        return None

    def ignored_ports(self) -> frozenset[Address]:
        return frozenset(self.ignored)

    def is_naming_devices(self) -> bool:
        return self.is_udev_busy

    def filter_passthrough(self, _functions: Iterable[Address]) -> tuple[Address, ...]:
        return ()

    async def find_protect_obstacles(self, slots: Collection[Address], _topology: Topology) -> dict[Address, str]:
        return {slot: why for slot, why in self.obstacles.items() if slot in slots}

    async def get_mode_support(self, topology: Topology) -> HostSupport:
        return HostSupport(ports=tuple(PortSupport(port=port.address) for port in topology if port.is_port))

    def arm_pciehp_watchdog(self, slots: Collection[Address], timeout_s: float) -> None:
        self.watchdog = frozenset(slots), timeout_s

    def blocked_functions(self) -> frozenset[Address]:
        return frozenset()

    def pending_change_ages(self) -> dict[Address, float]:
        return dict.fromkeys(self.busy, 9.0)

    async def find_slow_operations(self, kernel_operations: Mapping[Address, float]) -> tuple[KernelDelay, ...]:
        return tuple(
            KernelDelay(port=port, seconds=seconds)
            for port, seconds in {**self.pending_change_ages(), **kernel_operations}.items()
        )

    async def find_device_uses(self, functions: Iterable[Address]) -> tuple[Use, ...]:
        selected = set(functions)
        return tuple(item for item in self.uses if item.function in selected)

    async def read_device_names(self) -> dict[str, tuple[Address, ...]]:
        return {"eth2": (CARD,)}


class FakeHardware:
    """Two root ports with slots: a switch with a nested slot under the first, a card under the second.

    00:01.0 slot -- 01:00.0 -- 02:00.0 slot -- 03:00.0, 03:00.1
    00:02.0 slot -- 05:00.0
    """

    def __init__(self) -> None:
        kinds = reg.DeviceType
        self.spaces = {
            ROOT: make_config_space(kinds.ROOT_PORT, bus=(1, 3), slot=HOTPLUG),
            UP: make_config_space(kinds.UPSTREAM_PORT, bus=(2, 3), serial=0x11),
            DOWN: make_config_space(kinds.DOWNSTREAM_PORT, bus=(3, 3), slot=HOTPLUG),
            CARD: make_config_space(kinds.ENDPOINT, serial=0x22),
            NESTED: make_config_space(kinds.ENDPOINT, serial=0x23),
            OTHER: make_config_space(kinds.ROOT_PORT, bus=(5, 5), slot=HOTPLUG),
            OTHER_CARD: make_config_space(kinds.ENDPOINT, serial=0x33),
        }
        self.unresponsive: set[Address] = set()
        self.writes: list[tuple[Address, int, int, int]] = []
        self.before_write: Callable[[Address, int, int], None] = lambda *_: None
        self.after_read: Callable[[Address, int], None] = lambda *_: None
        self.is_firmware_first = False
        self.blocking_parameter = ""
        self.boot_id = "first"
        self.edr_answers: list[tuple[Address, int]] = []
        self.mode = Mode.OWN
        self.locked_down = False
        self.kernel: FakeKernel | NoKernel = NoKernel()
        self.owned_ports: tuple[Address, ...] = ()  # only with a kernel

    # --- Hardware ---

    async def enumerate(self, _below=None) -> tuple[Address, ...]:
        return tuple(sorted(set(self.spaces) - self.unresponsive))

    async def read(self, *spans: ConfigSpan) -> tuple[bytes, ...]:
        return tuple(self._read(*span) for span in spans)

    def _read(self, address: Address, offset: int, length: int) -> bytes:
        if address in self.unresponsive or address not in self.spaces:
            return b"\xff" * length
        data = self.spaces[address].to_bytes()[offset : offset + length]
        self.after_read(address, offset)
        return data

    async def write(self, *writes: ConfigWrite) -> None:
        for address, offset, data in writes:
            if address in self.unresponsive or address not in self.spaces:
                continue
            value = int.from_bytes(data, "little")
            self.before_write(address, offset, value)
            self.writes.append((address, offset, len(data), value))
            self.spaces[address].write_as_software(offset, len(data), value)

    async def read_host_info(self) -> HostInfo | None:
        owned_ports = None if isinstance(self.kernel, NoKernel) else self.owned_ports
        return HostInfo(
            self.is_firmware_first,
            self.boot_id,
            self.mode,
            self.locked_down,
            owned_ports=owned_ports,
            blocking_parameter=self.blocking_parameter,
        )

    async def answer_edr(self, address: Address, status: int) -> bool:
        self.edr_answers.append((address, status))
        return True

    async def run(self, listener: Any) -> None:
        """Report nothing: tests pass hardware events to the fabric themselves."""

    # --- Test controls ---

    def get(self, address: Address, offset: int, width: int = 2) -> int:
        return self.spaces[address].read(offset, width)

    def set(self, address: Address, offset: int, value: int, width: int = 2) -> None:
        self.spaces[address].set_as_hardware(offset, width, value)

    def latch(self, port: Address, bits: int) -> None:
        self.set(port, SLOT_STATUS, self.get(port, SLOT_STATUS) | bits)

    def take_down(self, port: Address, *below: Address) -> None:
        """Take the link below `port` down: both changes latch, and nothing below responds."""
        self.latch(port, CHANGED)
        self.set(port, LINK_STATUS, 0)
        self.unresponsive |= set(below)

    def bring_up(self, port: Address, *below: Address) -> None:
        self.set(port, LINK_STATUS, ACTIVE)
        self.latch(port, CHANGED)
        self.unresponsive -= set(below)

    def enables(self, port: Address) -> int:
        return self.get(port, SLOT_CONTROL) & ENABLES

    def surprise_down_masked(self, port: Address) -> bool:
        return bool(self.get(port, ERROR_MASK, 4) & SURPRISE_DOWN)


class FakeBus:
    """Records the events and notifications that are published."""

    def __init__(self) -> None:
        self.recorded: list[Event] = []
        self.identities: list[str] = []
        self.published: list[tuple[str, Message]] = []

    def publish_event(self, event: Event, dedup_id: str = "") -> None:
        self.recorded.append(event)
        self.identities.append(dedup_id)

    async def publish(self, subject: str, message: Message) -> None:
        self.published.append((subject, message))

    def statistics(self) -> BusStatistics:
        return BusStatistics(reconnects=0, malformed=0, dropped_messages=0, events_pending=0, connected=True)


class FakeRequest:
    """A request that stores its reply."""

    def __init__(self, message: Message) -> None:
        self.subject = "test"
        self.message = message
        self.is_expired = False
        self.requester: Requester | None = None
        self.reply: asyncio.Future[Message] = asyncio.get_running_loop().create_future()

    async def respond(self, reply: Message) -> None:
        assert not self.reply.done(), "answered once"
        self.reply.set_result(reply)

    @property
    def answered(self) -> Message | None:
        return self.reply.result() if self.reply.done() else None


class FakeContext:
    """The parts of a service context that the fabric uses."""

    def __init__(self) -> None:
        self.host = "lab"
        self.bus = FakeBus()
        self.log = structlog.get_logger()
        self.settings = Settings()
        self.events = EventPublisher(self.bus, "fabric", "lab")  # type: ignore[arg-type]


class FabricRig:
    """A fabric on fake hardware, called directly.

    `restart` simulates a crash, and starts another on the same ledger.
    """

    def __init__(self, path: Path, hardware: FakeHardware | None = None) -> None:
        self.path = path
        self.hardware = FakeHardware() if hardware is None else hardware

    async def start(self) -> FabricRig:
        self.context = FakeContext()
        self.ledger = Ledger(LedgerFile(self.path))
        self.fabric = FabricServer(self.context, self.hardware, self.ledger)  # type: ignore[arg-type]
        await self.fabric.on_start()
        return self

    async def restart(self) -> FabricRig:
        self.ledger.close()
        return await self.start()

    async def send(self, message: Message, role: Role | None = Role.COORDINATOR) -> Any:
        """Send a message in a role, and return the reply. A coordinator's `Execute` runs as a procedure step."""
        if isinstance(message, Execute) and role is Role.COORDINATOR:
            return await self._run_as_step(message)
        request = FakeRequest(message)
        await self.fabric.receive(
            PortReadBatch([request], PortReadBatcher(bool))
            if isinstance(message, ReadPortState)
            else RequestWithRole(request, role)
        )
        while request.answered is None and self.fabric._deferred_replies:
            await asyncio.gather(*self.fabric._deferred_replies)
        assert request.answered is not None or self.fabric.ledger_failed.done(), "every request is answered"
        return request.answered

    async def _run_as_step(self, request: Execute) -> Executed | Refused:
        executor, procedure = self.fabric._executor, RollForward(token=request.token, sequence=request.sequence)
        try:
            values = await executor.run_command(
                run_procedure_step(executor.state, procedure, RunOperations(request.operations, request.preconditions))
            )
        except ProcedureAborted as stopped:
            return stopped.refused
        executor.sync_and_publish()
        return Executed(values=tuple(value if is_answered(value) else None for value in values))

    def events(self, event_type: str) -> list[Event]:
        return [event for event in self.context.bus.recorded if event.what == event_type]


async def run_ready_tasks() -> None:
    """Let every task that can run do so."""
    for _ in range(3):
        await asyncio.sleep(0)


def make_real_host(mode: Mode = Mode.GUARD) -> tuple[FakeHardware, FakeKernel]:
    """Return fake hardware whose kernel drives the ports, and that kernel."""
    hardware = FakeHardware()
    hardware.mode = mode
    hardware.kernel = kernel = FakeKernel(hardware, ROOT, DOWN, OTHER)
    return hardware, kernel

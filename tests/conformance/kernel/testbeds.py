"""The two kernels that must keep the contract: the model, and Linux in the guest of `tests.guest.recovery.bed`.

Both have three slots without a power controller: an NVMe drive, a NIC, and a card whose driver recovers slowly.
"""

import asyncio
import contextlib
import contextvars
import inspect
from pathlib import Path
from typing import Final, NamedTuple

from holdfast.services.fabric.hardware.interface import ConfigSpan, ConfigWrite
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.services.kernel.events import parse_kmsg_record, parse_log_record, parse_uevent
from holdfast.services.kernel.linux_host import LinuxHost
from holdfast.services.laboratory.simulation.hardware import HardwareWithKernel, SimulatedHardware
from holdfast.services.laboratory.simulation.kernel.host_kernel import SimulatedHostKernel
from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.services.machine.machine import Machine
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import Address, Topology, parse_function
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import KernelActivity, Mode, PortService
from holdfast.shared.protocol.requests import DriverCall, Inject, Injection
from holdfast.shared.runtime import Settings, cancel_and_wait
from tests.topologies import function, port

IN_GUEST: Final = "KERNEL_CONTRACT_IN_GUEST"  # set by tests/guest/test_kernel_contract.py
SLOW_DRIVER_S: Final = 6  # longer than pciehp waits for DPC
_TIMEOUT_S: Final = 120.0
_POLL_S: Final = 0.05
_LINK_PORTS_CONTROL: Final = Path("/sys/module/link_ports/parameters/control")


class Slot(NamedTuple):
    port: Address
    card: Address
    driver: str


NVME, NIC, SLOW = SLOTS = tuple(
    Slot(Address(0, 0, 8 + index, 0), Address(0, 1 + index, 0, 0), driver)
    for index, driver in enumerate(("nvme", "e1000e", "slow_card"))
)


class KernelUnderTest:
    """A kernel as the fabric (`hardware`, `kernel`) and the kernel service (`host`, `events`) see it."""

    def __init__(self, hardware):
        self.hardware, self.kernel, self.host = hardware, hardware.kernel, self.new_host()
        self.events = []
        self.topology = Topology()

    def new_host(self):
        """Return the view of a kernel service that has just started."""
        raise NotImplementedError

    def act(self, action, slot):
        """Apply one of the actions of tests/guest/modules/link_ports.c: pull, seat, drop or dpc."""
        raise NotImplementedError

    def registration(self, slot):
        """Return a value that changes if the card is enumerated again; None while the kernel does not have it."""
        raise NotImplementedError

    @contextlib.asynccontextmanager
    async def listening(self):
        connected, log = asyncio.Event(), self.host.open_log()
        while log.read():
            pass
        tasks = [
            asyncio.create_task(self.hardware.run(lambda _: connected.set())),
            asyncio.create_task(
                self._collect(log, lambda line: (record := parse_kmsg_record(line)) and parse_log_record(record))
            ),
            asyncio.create_task(self._collect(self.host.open_uevents(), parse_uevent)),
        ]
        await connected.wait()
        functions = []
        for slot in SLOTS:
            for address, parent in ((slot.port, None), (slot.card, slot.port)):
                (image,) = await self.hardware.read(ConfigSpan(address, 0, reg.CONFIG_SPACE_SIZE))
                functions.append(parse_function(address, image, parent))
        self.topology = Topology(tuple(sorted(functions, key=lambda member: member.address)))
        try:
            yield self
        finally:
            await cancel_and_wait(*tasks)

    async def _collect(self, stream, parse):
        with contextlib.closing(stream):
            while True:
                await stream.wait()
                self.events.extend(filter(None, map(parse, stream.read())))

    async def read(self, address, register):
        offset = self.topology.get(address).register_offset(register)
        (data,) = await self.hardware.read(ConfigSpan(address, offset, register.width))
        return int.from_bytes(data, "little")

    async def write(self, address, register, value):
        offset = self.topology.get(address).register_offset(register)
        await self.hardware.write(ConfigWrite(address, offset, value.to_bytes(register.width, "little")))

    async def call(self, slot, step, **fields):
        return await self.host.drivers.handle_call(DriverCall(function=slot.card, step=step, **fields))

    async def activity(self, slot):
        return (await self.kernel.get_recovery_activity((slot.port,), self.topology))[slot.port]

    async def has_pciehp(self, slot):
        return PortService.HOTPLUG in await self.kernel.bound_services(slot.port)

    async def unbind_pciehp(self, slot):
        await self.kernel.unbind_services(slot.port, PortService.HOTPLUG)
        await self.wait_for_changes()
        assert not await self.has_pciehp(slot)

    async def wait_for_changes(self):
        await until(lambda: not self.kernel.pending_change_ages())

    async def wait_for_card(self, slot, *, other_than=None):
        """Wait until the card has been enumerated, and has its driver."""
        await until(lambda: self.registration(slot) not in {None, other_than} and self.host.driver_name(slot.card))

    def event_kinds(self, address):
        return [event.kind for event in self.events if event.address == address]

    async def wait_for_event(self, address, kind):
        await until(lambda: kind in self.event_kinds(address))


class Model(KernelUnderTest):
    def __init__(self, loop):
        tables = []
        for slot in SLOTS:
            driver = {"name": slot.driver, "delay_s": {"error_detected": float(SLOW_DRIVER_S * (slot is SLOW))}}
            tables += [
                port(
                    slot.port.device,
                    bus=[slot.card.bus] * 2,
                    dpc=True,
                    slot={"number": slot.card.bus, "presence_pins": True},
                ),
                function(str(slot.card), "endpoint", bars=[0x4000], flr=slot is NVME, driver=driver),
            ]
        self._machine = Machine(parse_topology("".join(tables)), "boot")
        self.model = SimulatedKernel(self._machine, contextvars.copy_context())
        raw = SimulatedHardware(self._machine, loop.current_node, loop, lambda *_: None, lambda: None)
        super().__init__(HardwareWithKernel(raw, self.model, Mode.PROTECT))

    def new_host(self):
        return SimulatedHostKernel(self.model)

    def act(self, action, slot):
        if action == "drop":  # as in the guest, it is no error
            self.model.devices.write_register(slot.port, reg.UNCORRECTABLE_MASK, reg.Uncorrectable.SURPRISE_DOWN)
        self._machine.inject(
            {
                "pull": Inject(what=Injection.REMOVE, target=slot.port),
                "seat": Inject(what=Injection.INSERT, target=slot.port),
                "drop": Inject(what=Injection.LINK_FLAP, target=slot.port, for_s=1.0),
                "dpc": Inject(what=Injection.DPC, target=slot.port, reason="uncorrectable"),
            }[action]
        )

    def registration(self, slot):
        return self.model.devices.by_address.get(slot.card)


class Linux(KernelUnderTest):
    def __init__(self, run_dir):
        self._settings, self._files = Settings(mode=Mode.PROTECT, run_dir=run_dir), PciSysfs()
        super().__init__(LinuxHardware(Mode.PROTECT, lambda: False))

    def new_host(self):
        return LinuxHost(self._settings, self._files)

    def act(self, action, slot):
        _LINK_PORTS_CONTROL.write_text(f"{slot.port.device:x} {action}")

    def registration(self, slot):
        return self._files.device_inode(slot.card)

    async def restore(self):
        """Undo what a test has left behind."""
        for slot in SLOTS:

            async def is_idle(slot=slot):
                self.act("unblock", slot)
                return await self.activity(slot) is KernelActivity.IDLE

            await until(is_idle)
            self.act("restore", slot)
            await self.kernel.bind_services(slot.port, PortService.HOTPLUG)
            await self.wait_for_changes()
            await self.wait_for_card(slot)
        await asyncio.sleep(1)  # for the last uevents
        self.events.clear()


async def until(condition):
    """Wait until a function or a coroutine function returns a true value."""
    async with asyncio.timeout(_TIMEOUT_S):
        while not (await result if inspect.isawaitable(result := condition()) else result):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

"""The fabric's access to the simulator in a simulation: direct calls, without a socket."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final

import msgspec

from holdfast.services.fabric.hardware.guarded import GuardedReader
from holdfast.services.fabric.hardware.interface import (
    ConfigSpan,
    ConfigWrite,
    DriverChanged,
    EdrNotified,
    FaultInjected,
    FaultKind,
    FunctionsChanged,
    HardwareAvailable,
    HardwareEventListener,
    HostInfo,
    InterruptRaised,
    Placement,
    PortServiceBound,
    Resources,
)
from holdfast.services.fabric.hardware.no_kernel import NoKernel
from holdfast.services.fabric.hardware.simple_poll import poll_by_reading
from holdfast.services.fabric.linux.linux_hardware import make_rrs_response
from holdfast.services.machine.machine import Machine
from holdfast.services.machine.monitor.monitor import Accessor
from holdfast.shared.health.device_state import DeviceFacts
from holdfast.shared.linux import Uevent
from holdfast.shared.pcie import Address, Fence, timing
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.runtime import cancel_and_wait, start_tracked_task

from .kernel.devices import wait_until
from .kernel.kernel import SimulatedKernel
from .loop import SimulatedLoop, SimulatedNode

_UEVENT_SETTLE_S: Final = 0.1  # as in LinuxHardware
_ACCESS_S: Final = 0.001  # of a batch on a real host; other commands can run meanwhile


class SimulatedHardware:
    """Config access for one fabric process. Writes that a killed fabric makes in its last callback are dropped."""

    poll = poll_by_reading

    def __init__(
        self,
        machine: Machine,
        board: SimulatedNode,
        loop: SimulatedLoop,
        on_write: Callable[[Address, int, bytes], None],
        on_access: Callable[[], None],
    ) -> None:
        """Attach to the simulator. `board` is the node on which the hardware runs; it outlives every service.

        `on_write` is called before each write, and `on_access` once for each batch of reads or writes.
        """
        self.kernel: Final = NoKernel()
        self.on_step: Callable[[str], None] = lambda _: None  # called before each batch of writes
        self._on_access = on_access
        self._on_write = on_write
        self._machine = machine
        self._context = loop.context_for(board)
        self._owner = loop.current_node
        self._accessor = Accessor("the fabric")

    async def run(self, listener: HardwareEventListener) -> None:
        """Report that the hardware is available, then its interrupts and EDR notifications, until cancelled."""
        self._machine.add_interrupt_listener(lambda function, vector: listener(InterruptRaised(function, vector)))
        self._machine.injector.on_fault = lambda function, trace_id, kind: listener(
            FaultInjected(function, trace_id, FaultKind(kind))
        )
        listener(HardwareAvailable())
        firmware = self._machine.firmware
        if firmware is not None:
            firmware.add_edr_listener(lambda port: listener(EdrNotified(port)))
            for port in firmware.awaiting_ost:
                listener(EdrNotified(port))
        await asyncio.Event().wait()

    async def enumerate(self, below: Address | None = None) -> tuple[Address, ...]:  # noqa: ARG002 - all are returned
        """Return the addresses of the functions that respond."""
        await asyncio.sleep(0)
        return self._machine.enumerate_addresses()

    async def read_placements(self) -> dict[Address, Placement]:
        """Return where each installed function is."""
        return {address: Placement(above, is_virtual) for address, above, is_virtual in self._machine.list_placements()}

    async def read_resources(self, function: Address) -> Resources:
        """Return the resources of a function."""
        return Resources(dict(enumerate(self._machine.list_resources(function))), lists_every_bar=True)

    async def read_device_facts(self, function: Address) -> DeviceFacts | None:
        """Return the state of a function and its driver."""
        return self._context.run(self._machine.board.drivers.read_device, function)

    async def keep_ports_awake(self, ports: Collection[Address]) -> None:
        """Do nothing: without a kernel, no port is suspended."""

    async def read(self, *spans: ConfigSpan) -> tuple[bytes, ...]:
        """Read spans of config space in one round trip."""
        self._on_access()
        await asyncio.sleep(0)
        self._context.run(self._machine.monitor.check_reads, self._accessor, spans)
        return tuple(self._context.run(self._machine.read_ranges, spans))  # on the hardware's clock

    async def write(self, *writes: ConfigWrite, check_fence: Callable[[Fence], None] = lambda _: None) -> None:
        """Perform the writes in order. The writer may be killed before each one."""
        self._on_access()
        if writes:
            self.on_step(f"write {writes[0].address}+{writes[0].offset:#x}")
        for address, offset, data, fence in writes:
            await asyncio.sleep(0)
            if not self._owner.killed:
                check_fence(fence)
                write = address, offset, data
                self._on_write(*write)
                self._context.run(self._machine.monitor.check_write, self._accessor, *write)
                self._context.run(self._machine.write, *write)

    async def read_host_info(self) -> HostInfo:
        """Return the host's firmware ownership, boot ID and acpiphp slots."""
        machine = self._machine
        return HostInfo(
            firmware_first=machine.firmware is not None, boot_id=machine.boot_id, acpiphp=machine.acpiphp_ports
        )

    async def answer_edr(self, address: Address, status: int) -> bool:
        """Send _OST to the firmware. Return False if there is none, or if the fabric was killed."""
        if self._machine.firmware is None or self._owner.killed:
            return False
        self._context.run(self._machine.firmware.receive_ost, address, status)
        return True


class HardwareWithKernel:
    """The machine as the fabric sees it on a real host: through the kernel's device list, and without interrupts."""

    def __init__(self, raw: SimulatedHardware, kernel: SimulatedKernel, mode: Mode) -> None:
        self.kernel: Final = kernel
        self._raw = raw
        self._mode = mode
        self._wake = asyncio.Event()
        self._responded_after_reset: set[Address] = set()
        self._blocked_accesses: set[asyncio.Task[None]] = set()
        self._reader = GuardedReader(self._read_at_once, kernel.devices.find_placement, kernel.has_pciehp)
        kernel.blocked.clear()  # those of an earlier fabric

    async def run(self, listener: HardwareEventListener) -> None:
        """Report the functions that the kernel adds or removes, and the ports that get pciehp, until cancelled."""
        before = dict(self.kernel.devices.by_address)
        uevents = asyncio.create_task(self._watch_uevents(listener))
        listener(HardwareAvailable())
        try:
            while True:
                await self._wake.wait()
                await asyncio.sleep(_UEVENT_SETTLE_S)
                self._wake.clear()
                now = dict(self.kernel.devices.by_address)
                changed = {address for address in now | before if now.get(address) is not before.get(address)}
                if changed := changed | self._responded_after_reset:
                    listener(FunctionsChanged(frozenset(changed)))
                before = now
                self._responded_after_reset = set()
        finally:
            await cancel_and_wait(uevents, *self._blocked_accesses)

    async def _watch_uevents(self, listener: HardwareEventListener) -> None:
        with self.kernel.devices.messages.subscribe() as messages:
            while True:
                match await messages.get():
                    case Uevent(subsystem="pci", action="add" | "remove"):
                        self._wake.set()
                    case Uevent(subsystem="pci", action="bind" | "unbind", function=Address() as function):
                        listener(DriverChanged(function))
                    case Uevent(subsystem="pci_express", action="bind", function=Address() as port):
                        listener(PortServiceBound(port))

    async def enumerate(self, below: Address | None = None) -> tuple[Address, ...]:  # noqa: ARG002 - all are returned
        """Return the functions that the simulated kernel has enumerated."""
        await asyncio.sleep(0)
        return tuple(sorted(self.kernel.devices.by_address))

    async def read_resources(self, function: Address) -> Resources:
        """Return the resources of a function."""
        if (device := self.kernel.devices.by_address.get(function)) is None:
            return Resources()
        return Resources(dict(enumerate(device.resources)), device.inode, is_driverless=device.driver is None)

    async def read_device_facts(self, function: Address) -> DeviceFacts | None:
        """Return the state of a function and its driver; None while the kernel resets it."""
        return None if function in self.kernel.driver_core.in_reset else self.kernel.devices.read_facts(function)

    async def keep_ports_awake(self, ports: Collection[Address]) -> None:
        """Do nothing: a suspended port of the model saves no registers."""

    async def read(self, *spans: ConfigSpan) -> tuple[bytes, ...]:
        """Read config space: all ones for a function that the kernel does not know, and RRS while it resets one."""
        await self._wait_for_access(spans)
        return await self._reader.read(spans)

    async def poll(
        self, spans: Sequence[ConfigSpan], interval_s: float, is_done: Callable[[tuple[bytes, ...]], bool]
    ) -> tuple[bytes, ...]:
        """Read until `is_done` accepts the data.

        Like `PollThreads`, skip the functions that the kernel is resetting.
        """
        while True:
            await asyncio.sleep(interval_s + _ACCESS_S)
            if is_done(data := await self._reader.read(spans)):
                return data

    async def _read_at_once(self, spans: Sequence[ConfigSpan]) -> tuple[bytes, ...]:
        """Read the functions that the kernel knows and is not resetting. No request reaches the others."""
        blocked = self.kernel.blocked | self.kernel.driver_core.in_reset
        reachable = {span.address for span in spans if span.address in self.kernel.devices.by_address} - blocked
        results = iter(await self._raw.read(*(span for span in spans if span.address in reachable)))
        responses = []
        for span in spans:
            if span.address in reachable:
                responses.append(next(results))
            elif span.address in blocked:
                responses.append(make_rrs_response(span))
            else:
                responses.append(b"\xff" * span.length)
        return tuple(responses)

    async def write(self, *writes: ConfigWrite) -> None:
        """Write config space. Writes to functions that the kernel does not know, or is resetting, are dropped."""
        await self._wait_for_access(writes)
        devices = self.kernel.devices
        possible = (write for write in writes if write.fence or write.address in devices.by_address)
        unblocked = (write for write in possible if write.address not in self.kernel.blocked)
        await self._raw.write(*unblocked, check_fence=devices.check_fence)
        self._reader.note_writes(writes)

    async def _wait_for_access(self, accesses: Sequence[ConfigSpan | ConfigWrite]) -> None:
        """Wait for a thread, and briefly for the functions that the kernel is resetting, as `ConfigAccessPool` does."""
        await asyncio.sleep(_ACCESS_S)
        for address in dict.fromkeys(access.address for access in accesses):
            if duration_s := self.kernel.devices.get_read_duration_s(address):
                await asyncio.sleep(duration_s)
        in_reset = self.kernel.driver_core.in_reset
        blocked = self.kernel.blocked
        for address in sorted(in_reset & {access.address for access in accesses}) if in_reset else ():
            is_done = partial(in_reset.isdisjoint, (address,))
            if address not in blocked and not await wait_until(is_done, timing.LEASE_RENEW_ATTEMPT_S):
                blocked.add(address)
                start_tracked_task(self._blocked_accesses, self._report_end_of_reset(address))

    async def _report_end_of_reset(self, address: Address) -> None:
        await wait_until(lambda: address not in self.kernel.driver_core.in_reset)
        self.kernel.blocked.discard(address)
        self._responded_after_reset.add(address)
        self._wake.set()

    async def read_host_info(self) -> HostInfo:
        """Return the simulator's host description, with the mode and without owned ports."""
        return msgspec.structs.replace(await self._raw.read_host_info(), mode=self._mode, owned_ports=())

    async def answer_edr(self, address: Address, status: int) -> bool:  # noqa: ARG002 - the kernel responds
        """Return False: only the kernel sends _OST."""
        return False

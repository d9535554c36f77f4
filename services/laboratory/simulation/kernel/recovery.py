"""AER and DPC recovery in the simulated kernel, modelled on pcie_do_recovery in drivers/pci/pcie/err.c."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Final, NamedTuple

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.requests import Cause, DriverStep

from .devices import KernelDeviceList, KernelPciDevice

_EDR_NOTIFICATION_DELAY_S: Final = 0.05  # from containment to the EDR notification
_ALL_BITS: Final = 0xFFFF_FFFF


class FinishedRecovery(NamedTuple):
    """The ground truth about one recovery."""

    port: Address
    cause: Cause
    succeeded: bool


class ErrorRecoveryModel:
    """The AER and DPC threads of all ports, and the kworker that handles EDR on a firmware-first host."""

    def __init__(self, devices: KernelDeviceList, *, has_new_uevents: bool) -> None:
        self.finished: list[FinishedRecovery] = []
        self.failing_functions: set[Address] = set()  # their driver gives up in slot_reset, after the restore
        self.handlers_by_port: Counter[Address] = Counter()  # running or queued in the port's threads
        self.kworker_count = 0
        self.running: list[Address] = []  # the ports that are in pcie_do_recovery
        self.in_dpc: set[Address] = set()  # containment is being handled, and the link has not been reset yet
        self.dpc_recovered: set[Address] = set()  # PCI_DPC_RECOVERED, which pciehp tests and clears
        self.failed_at_by_port: dict[Address, float] = {}
        self.reset_count = 0
        # Keeps a bus reset from the pciehp of a port (pci_bus_error_reset).
        self.hiding_reset: Callable[[Address], AbstractAsyncContextManager[None]] = lambda _: nullcontext()
        self._devices = devices
        self._has_new_uevents = has_new_uevents
        self._thread_locks: defaultdict[tuple[str, Address | None], asyncio.Lock] = defaultdict(asyncio.Lock)

    @property
    def is_idle(self) -> bool:
        """Whether no recovery is running or queued."""
        return not self.kworker_count and not self.handlers_by_port.total()

    def is_any_recovering(self, ports: tuple[str, ...] | None) -> bool:
        """Return whether a kworker is busy, or a thread of one of these ports; with None, of any."""
        return bool(self.kworker_count) or any(ports is None or str(port) in ports for port in +self.handlers_by_port)

    async def handle_dpc(self, port: KernelPciDevice) -> None:
        """Recover a contained port in its DPC thread (dpc_handler)."""
        self._devices.record_containment(port)
        self.handlers_by_port[port.address] += 1
        async with self._thread_locks["dpc", port.address]:
            await self._recover_containment(port)
        self.handlers_by_port[port.address] -= 1

    async def handle_edr(self, port: KernelPciDevice) -> None:
        """Recover a contained port in the ACPI notification kworker (edr_handle_event)."""
        self._devices.record_containment(port)
        self._devices.write_register(port.address, reg.DPC_STATUS, reg.DpcStatus.INTERRUPT)
        await asyncio.sleep(_EDR_NOTIFICATION_DELAY_S)
        self.kworker_count += 1
        async with self._thread_locks["edr", None]:
            await self._recover_containment(port)
        self.kworker_count -= 1

    async def handle_aer(self, root: KernelPciDevice, source: Address, *, fatal: bool) -> None:
        """Recover from an uncorrectable error in the AER thread of a root port (aer_isr)."""
        self.handlers_by_port[root.address] += 1
        async with self._thread_locks["aer", root.address]:
            if (device := self._devices.by_address.get(source)) is not None:
                bridge = next(above for above in self._devices.path_to_root(device) if above.function.spec.is_port)
                severity = "Fatal" if fatal else "Non-Fatal"
                heading = f"PCIe Bus Error: severity=Uncorrected ({severity}), type=Transaction Layer, (Receiver ID)"
                self._devices.messages.log(source, heading, device.driver)
                self._devices.messages.trace_error(source, "Fatal" if fatal else "Uncorrected, non-fatal", "")
                await self._recover(bridge, Cause.AER_FATAL if fatal else Cause.AER_NONFATAL)
                self._devices.write_register(source, reg.UNCORRECTABLE_STATUS, _ALL_BITS)
        self.handlers_by_port[root.address] -= 1

    async def _recover_containment(self, port: KernelPciDevice) -> None:
        if self._devices.is_registered(port):
            self.in_dpc.add(port.address)
            status = self._devices.read_register(port.address, reg.DPC_STATUS)
            self._devices.messages.log(port.address, f"DPC: containment event, status:{status:#06x} source:0x0000")
            self._devices.write_register(port.address, reg.UNCORRECTABLE_STATUS, _ALL_BITS)
            await self._recover(port, Cause.DPC)

    async def _recover(self, bridge: KernelPciDevice, cause: Cause) -> None:
        """Run one recovery. The link is reset even if a driver has no handlers, but nothing is restored then."""
        frozen = cause is not Cause.AER_NONFATAL
        messages = self._devices.messages
        affected = self._devices.devices_below(bridge.address)
        self.running.append(bridge.address)
        self._devices.reset_at_by_bridge[bridge.address] = self._devices.messages.clock()
        for device in affected:
            device.was_recovered |= frozen
            device.is_stopped |= frozen
        succeeded = await self._call_drivers_below(bridge, DriverStep.ERROR_DETECTED, frozen=frozen)
        if frozen:
            succeeded &= await self._reset_link(bridge, contained=cause is Cause.DPC)
        if succeeded:
            succeeded = await self._call_drivers_below(
                bridge, DriverStep.SLOT_RESET if frozen else DriverStep.MMIO_ENABLED
            )
        if succeeded:
            await self._call_drivers_below(bridge, DriverStep.RESUME, frozen=frozen)
        else:
            self.failed_at_by_port[bridge.address] = asyncio.get_running_loop().time()
            for device in (*affected, *self._devices.devices_below(bridge.address)):
                device.recovery_failed |= frozen
                device.was_left_waiting |= not frozen
            for device in self._devices.devices_below(bridge.address) if self._has_new_uevents else (bridge,):
                messages.send_uevent("change", device.address, ERROR_EVENT="FAILED_RECOVERY")
        for device in self._devices.devices_below(bridge.address):  # pciehp may have added it meanwhile
            device.was_recovered |= frozen
        messages.log(bridge.address, f"AER: device recovery {'successful' if succeeded else 'failed'}")
        self.running.remove(bridge.address)
        self.finished.append(FinishedRecovery(bridge.address, cause, succeeded))

    async def _call_drivers_below(self, bridge: KernelPciDevice, step: DriverStep, *, frozen: bool = False) -> bool:
        """Call the drivers below a bridge in sequence. Return whether all of them succeeded."""
        succeeded = True
        for device in self._devices.devices_below(bridge.address):
            async with device.device_lock:
                if self._devices.is_registered(device):
                    succeeded &= await self._call_driver(device, step, frozen=frozen)
        return succeeded

    async def _call_driver(self, device: KernelPciDevice, step: DriverStep, *, frozen: bool) -> bool:
        spec = device.function.spec
        messages = self._devices.messages
        if not spec.is_bridge:
            if device.driver is None or spec.driver is None or not spec.driver.has_error_callbacks:
                if step is DriverStep.ERROR_DETECTED:
                    messages.log(device.address, "AER: can't recover (no error_detected callback)", device.driver)
                return False  # PCI_ERS_RESULT_NO_AER_DRIVER
            delay_s = spec.driver.delay_s
            await asyncio.sleep(delay_s.get(step, 0.0) if isinstance(delay_s, dict) else delay_s)
            # Before Linux 6.18 a driver that asks for a reset causes no uevent.
            if step is DriverStep.ERROR_DETECTED and (self._has_new_uevents or not frozen):
                messages.send_uevent("change", device.address, ERROR_EVENT="BEGIN_RECOVERY")
            if step is DriverStep.RESUME:
                device.is_stopped = False
                device.recovery_failed &= not frozen  # otherwise slot_reset has restored it
                messages.send_uevent("change", device.address, ERROR_EVENT="SUCCESSFUL_RECOVERY")
        if step is not DriverStep.SLOT_RESET:
            return True
        if not await self._devices.wait_device_ready(device.address):
            return False
        self._devices.restore_config_space(device.address)
        device.set_up()
        if spec.is_port and self._devices.devices_below(device.address):
            await self._devices.wait_for_link(device.address)
        return device.address not in self.failing_functions

    async def _reset_link(self, bridge: KernelPciDevice, *, contained: bool) -> bool:
        """Release containment or reset the secondary bus; return whether the link and the first device came back."""
        devices = self._devices
        port = bridge.address
        self.reset_count += 1
        for device in devices.devices_below(port):  # it may have been added since the recovery began
            device.was_recovered = True
        async with nullcontext() if contained else self.hiding_reset(port):
            if contained:
                devices.write_register(port, reg.DPC_STATUS, reg.DpcStatus.TRIGGER)
                bridge.released_at = min(bridge.released_at, asyncio.get_running_loop().time())
            else:
                await devices.reset_secondary_bus(port)
            below = devices.devices_below(port)
            came_back = not below or (
                await devices.wait_for_link(port) and await devices.wait_device_ready(below[0].address)
            )
        if contained:
            self.in_dpc.discard(port)
            (self.dpc_recovered.add if came_back else self.dpc_recovered.discard)(port)
        return came_back

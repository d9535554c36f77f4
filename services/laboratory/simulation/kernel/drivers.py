"""The simulated kernel's driver core: what the files `bind`, `unbind`, `reset` and `reset_controller` do."""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from holdfast.shared.pcie import Address, timing
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import DRIVERS_WITH_RESET_CALLBACKS

from .devices import KernelDeviceList, KernelPciDevice, read_saved_config
from .pciehp import PciehpModel

_PROBE_S: Final = 0.3  # also of a removal, and of a restart
_SATA_CLASS: Final = 0x0106
_LOST_COMMANDS_S: Final = 108.0  # libata waits that long for a controller that responds, but was reset behind its back


class DriverCoreModel:
    """Binds, unbinds and resets. Each method returns False if the kernel would fail the write."""

    def __init__(self, devices: KernelDeviceList, slots: Mapping[Address, PciehpModel]) -> None:
        self.in_reset = devices.in_reset
        self.reset_count = 0
        self._devices = devices
        self._slots = slots

    async def unbind(self, device: KernelPciDevice) -> bool:
        """Unbind a device's driver, once its running callback has returned."""
        async with device.device_lock:
            if device.driver is not None and self._devices.is_registered(device):
                for bridge in self._devices.path_to_root(device)[1:]:
                    if bridge.function.is_runtime_suspended:
                        bridge.function.set_runtime_suspended(False)
                blocked_s = self._take_blocked_time_s(device)
                await asyncio.sleep(_PROBE_S)
                if device.driver is not None:
                    device.was_unbound_dead = device.is_dead
                device.driver = None
                device.is_dead = False
                if blocked_s:  # the kernel deletes the link to a driver before it calls the driver's remove()
                    await asyncio.sleep(blocked_s)
                self._devices.messages.send_uevent("unbind", device.address)
        return True

    def _take_blocked_time_s(self, device: KernelPciDevice) -> float:
        duration_s = device.unbind_s
        device.unbind_s = 0.0
        is_sata = device.class_code >> 8 == _SATA_CLASS
        if is_sata and device.has_missed_reset and self._devices.function_responds(device.address):
            duration_s += _LOST_COMMANDS_S
        return duration_s

    async def bind(self, device: KernelPciDevice, driver: str) -> bool:
        """Bind a driver. Its probe fails on a device that it cannot use."""
        async with device.device_lock:
            if device.driver is None and await self._initialize(device):
                device.driver = driver
                device.notice_hang()
                self._devices.move_bar(device)
                self._devices.bind_count_by_address[device.address] += 1
                self._devices.messages.send_uevent("bind", device.address)
        return device.driver == driver

    def replace_driver(self, device: KernelPciDevice, driver: str) -> None:
        """Unbind a driver that is not in a callback, and bind another at once."""
        if device.driver is None or device.device_lock.locked():
            return
        device.driver = driver
        self._devices.move_bar(device)
        self._devices.bind_count_by_address[device.address] += 1
        for action in ("unbind", "bind"):
            self._devices.messages.send_uevent(action, device.address)

    async def restart_controller(self, device: KernelPciDevice) -> bool:
        """Have the bound driver initialise its device again."""
        async with device.device_lock:
            is_started = device.driver is not None and not device.is_dead and await self._initialize(device)
            device.has_failed_restart |= not is_started
            return is_started

    async def _initialize(self, device: KernelPciDevice) -> bool:
        await asyncio.sleep(_PROBE_S)
        devices = self._devices
        address = device.address
        is_usable = devices.function_responds(address) and not (devices.has_lost_bars(device) or device.recovery_failed)
        if is_usable and devices.is_registered(device):
            hardware = devices.machine.board.find_function(address)
            if hardware is not None and hardware.spec is device.function.spec:  # a loss of power rebuilds the same card
                device.function = hardware
            device.set_up()
            device.is_stopped = False
            return True
        return False

    def can_reset(self, device: KernelPciDevice) -> bool:
        """Return whether the kernel has a method that resets only this function."""
        return bool(self._devices.list_reset_methods(device))

    async def reset_function(self, device: KernelPciDevice) -> bool:
        """Reset a function, restore its registers, and call its driver if that has callbacks (pci_reset_function)."""
        devices = self._devices
        address = device.address
        async with device.device_lock:
            if not (devices.is_registered(device) and self.can_reset(device) and devices.function_responds(address)):
                return False
            self.reset_count += 1
            self.in_reset.add(address)
            saved = read_saved_config(device.function)
            resets_bus = devices.list_reset_methods(device) == ("bus",)
            await (self._reset_bus_above if resets_bus else self.reset_by_flr)(device)
            responds = await devices.wait_device_ready(address)
            devices.write_saved_config(address, saved)
            if responds and device.driver in DRIVERS_WITH_RESET_CALLBACKS:
                device.set_up()
                device.is_stopped = False
            self.in_reset.discard(address)
            return responds

    async def reset_by_flr(self, device: KernelPciDevice) -> None:
        """Start a Function Level Reset, and wait for the time that the function has to complete it."""
        flr = reg.DeviceControl.INITIATE_FLR
        self._devices.modify_register(device.address, reg.DEVICE_CONTROL, flr, flr)
        await asyncio.sleep(timing.RESET_TO_FIRST_CONFIG_S)

    async def _reset_bus_above(self, device: KernelPciDevice) -> None:
        assert device.function.parent is not None
        bridge = device.function.parent.address
        slot = self._slots.get(bridge)
        async with contextlib.nullcontext() if slot is None else slot.ignoring_link_changes():
            await self._devices.reset_secondary_bus(bridge)
            await self._devices.wait_for_link(bridge)

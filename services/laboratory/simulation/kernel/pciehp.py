"""A minimal pciehp: presence and link changes, the `power` file, and the wait for DPC. It has no attention button."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Final

from holdfast.shared.pcie import SLOT_CHANGE_BITS
from holdfast.shared.pcie import registers as reg

from .devices import KernelDeviceList, KernelPciDevice, wait_until
from .recovery import ErrorRecoveryModel

_DPC_WAIT_S: Final = 4.0  # pci_dpc_recovered
_POWER_OFF_S: Final = 1.0  # remove_board
_SLOT_CHANGE_BITS: Final = int(SLOT_CHANGE_BITS)
_NOTIFICATION_ENABLES: Final = int(
    reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE
    | reg.SlotControl.PRESENCE_CHANGED_ENABLE
    | reg.SlotControl.LINK_STATE_CHANGED_ENABLE
)
_BUTTON_AND_FAULT_ENABLES: Final = int(
    reg.SlotControl.ATTENTION_BUTTON_ENABLE
    | reg.SlotControl.POWER_FAULT_ENABLE
    | reg.SlotControl.COMMAND_COMPLETED_ENABLE
)


class PciehpModel:
    """The driver of one slot. It is bound when the kernel adds the port."""

    def __init__(
        self,
        port: KernelPciDevice,
        devices: KernelDeviceList,
        recovery: ErrorRecoveryModel,
        spawn_thread: Callable[[Coroutine[Any, Any, None]], object],
        *,
        ignores_own_resets: bool,
    ) -> None:
        """`ignores_own_resets`: the driver is that of Linux 6.16, and otherwise that of 6.1."""
        self._ignores_own_resets = ignores_own_resets
        self._has_presence_event = False  # among the pending ones
        self._was_woken_by_other_service = False  # since the start of the last bus reset
        self.port = port
        self.is_bound = True
        self.was_unbound = False  # at any time; until then, whatever it does is what Linux alone does
        self.had_card_at_bind = False
        self.is_busy = False  # its thread is running
        self.awaits_probe = False  # which requests its interrupt
        self._address = port.address
        self._devices = devices
        self._recovery = recovery
        self._spawn_thread = spawn_thread
        self._has_pending_event = False
        self._has_cut_power = False  # on its own account, and has not switched it on since
        self._is_enabled = bool(devices.devices_below(port.address))  # ON_STATE
        self._is_switching = False  # POWEROFF_STATE, or POWERON_STATE, which lasts until a slow card is ready
        self.has_given_up = False  # on a card whose enumeration a fault has disturbed; Linux alone does so too
        spec = port.function.spec.slot
        disable = reg.SlotControl.IN_BAND_PRESENCE_DISABLE
        if spec is not None and spec.out_of_band_presence:
            devices.modify_register(port.address, reg.SLOT_CONTROL, disable, disable)
            if not spec.has_working_pins:  # pcie_init() then clears the change that this has caused
                devices.write_register(port.address, reg.SLOT_STATUS, reg.SlotStatus.PRESENCE_CHANGED)
        # The port driver saves config space once pciehp has set it up, and a recovery restores that.
        control = devices.read_register(port.address, reg.SLOT_CONTROL)
        devices.save_register(port.address, reg.SLOT_CONTROL, control | _NOTIFICATION_ENABLES)

    async def probe(self) -> None:
        """Bind: discard latched events, then compare presence with the device list (pciehp_check_presence)."""
        self.is_bound = True
        self.awaits_probe = False
        self.had_card_at_bind = self.has_card
        self._devices.messages.send_service_uevent("bind", self._address)
        self._is_enabled = bool(self._devices.devices_below(self._address))
        self._devices.write_register(
            self._address, reg.SLOT_STATUS, _SLOT_CHANGE_BITS | reg.SlotStatus.COMMAND_COMPLETED
        )
        self._has_cut_power = not self.has_card and self.set_power(on=False)
        self._devices.modify_register(self._address, reg.SLOT_CONTROL, _NOTIFICATION_ENABLES, _NOTIFICATION_ENABLES)
        # A port that does not respond is neither occupied nor empty: its presence reads as -ENODEV.
        if self.has_card != self._is_enabled and self._devices.function_responds(self._address):
            await self._run_thread(may_be_dpc=False)

    async def write_power(self, *, on: bool) -> None:
        """Write the slot's `power` file, which waits for the result. pciehp refuses while it switches the slot."""
        if self._is_switching:
            return
        await self.wait_until_idle()
        if self.is_bound and on != self._is_enabled:
            self.is_busy = self._is_switching = True
            await (self._enable_slot() if on else self._disable_slot(by_holdfast=True))
            self.is_busy = self._is_switching = False
            if self._has_pending_event:
                await self._run_thread()

    async def wait_until_idle(self) -> None:
        """Wait until the driver's thread has handled every event."""
        await wait_until(lambda: not self.is_busy)

    async def unbind(self) -> None:
        """Wait for the thread, then disable notifications."""
        await self.wait_until_idle()
        self.is_bound = False
        self.was_unbound = True
        if not self._devices.is_registered(self.port):
            return  # its address may belong to a new port, which has its own driver
        self._devices.messages.send_service_uevent("unbind", self._address)
        self._devices.modify_register(
            self._address, reg.SLOT_CONTROL, _NOTIFICATION_ENABLES | _BUTTON_AND_FAULT_ENABLES, 0
        )

    @contextlib.asynccontextmanager
    async def ignoring_link_changes(self) -> AsyncIterator[None]:
        """Hide a bus reset from the driver, if it is bound (pciehp_reset_slot)."""
        await self.wait_until_idle()
        self.is_busy = was_bound = self.is_bound
        self._was_woken_by_other_service = False
        try:
            yield
        finally:
            if was_bound:
                self._devices.write_register(self._address, reg.SLOT_STATUS, _SLOT_CHANGE_BITS)
                # Before 6.16 the driver only disables its own interrupt, and still collects events at any other.
                has_collected = self._was_woken_by_other_service and not self._ignores_own_resets
                self.is_busy = self._has_pending_event = self._has_presence_event = False
                if has_collected:
                    self._spawn_thread(self._run_thread(may_be_dpc=False))

    async def on_interrupt(self, *, is_shared: bool = False) -> None:
        """Clear the latched events and handle them (pciehp_isr). `is_shared`: AER or DPC has raised the interrupt."""
        if self.awaits_probe or not self.is_bound:
            return
        self._was_woken_by_other_service |= is_shared and self._has_pending_event
        latched = self._devices.read_register(self._address, reg.SLOT_STATUS) & (
            _SLOT_CHANGE_BITS | reg.SlotStatus.COMMAND_COMPLETED
        )
        if latched:
            self._devices.write_register(self._address, reg.SLOT_STATUS, latched)
        if latched & _SLOT_CHANGE_BITS:
            self._has_presence_event |= bool(latched & reg.SlotStatus.PRESENCE_CHANGED)
            await self._run_thread()

    async def _run_thread(self, *, may_be_dpc: bool = True) -> None:
        self._has_pending_event = True
        if self.is_busy:
            return
        self.is_busy = True
        while self._has_pending_event and self._devices.is_registered(self.port):
            self._has_pending_event = False
            if not (may_be_dpc and await self._was_caused_by_dpc()):
                self._has_presence_event = False
                await self._handle_presence_or_link_change()
        self.is_busy = self._has_presence_event = False

    async def _was_caused_by_dpc(self) -> bool:
        devices = self._devices
        recovery = self._recovery
        port = self._address
        if not devices.devices_below(port):
            return False
        for device in devices.devices_below(port):
            device.was_recovered |= devices.is_contained(port)
        await wait_until(lambda: port not in recovery.in_dpc and not devices.is_contained(port), _DPC_WAIT_S)
        recovered = port in recovery.dpc_recovered
        recovery.dpc_recovered.discard(port)
        if not (recovered and devices.is_link_active(port)):
            return False
        if self._has_presence_event and not self._ignores_presence_changes:
            return False
        if self._ignores_own_resets and self._is_card_replaced():
            return False
        self._has_pending_event = False
        self._log("Link Down/Up ignored (recovered by DPC)")
        for device in devices.devices_below(port):
            device.link_change_ignored_by_pciehp = True
        return True

    @property
    def _ignores_presence_changes(self) -> bool:
        """Whether a change of presence during DPC may be the link's own (pciehp_ist, since 6.16)."""
        slot = self.port.function.spec.slot
        return self._ignores_own_resets and not (slot is not None and slot.out_of_band_presence)

    def _is_card_replaced(self) -> bool:
        """Compare function 0 with the kernel's device (pciehp_device_replaced)."""
        device = self._devices.devices_below(self._address)[0]
        card = self._devices.machine.board.find_function(device.address)
        return card is None or card.spec.serial_number != device.function.spec.serial_number

    async def _handle_presence_or_link_change(self) -> None:
        """Remove the devices, and enumerate again if a card is present (pciehp_handle_presence_or_link_change)."""
        self._is_switching = True
        if self._is_enabled:
            self._log("Link Down")
            await self._disable_slot(by_holdfast=False)
        if self.has_card and self._devices.is_registered(self.port):
            self._log("Card present")
            await self._enable_slot()
        self._is_switching = False

    async def _disable_slot(self, *, by_holdfast: bool) -> None:
        """Remove the card. A slot without power counts as disabled, whatever devices it has (__pciehp_disable_slot)."""
        devices = self._devices
        self._is_enabled = False
        if not self.is_powered:
            # A card that is pulled between its enumeration and the first probe of this driver stays listed.
            for device in devices.devices_below(self._address):
                device.link_change_ignored_by_pciehp |= not self.was_unbound
            return
        for device in reversed(devices.devices_below(self._address)):
            await devices.remove_device(device, by_holdfast=by_holdfast)
        self._has_cut_power = not by_holdfast
        if self.set_power(on=False):
            await asyncio.sleep(_POWER_OFF_S)
            self._has_pending_event = False
        self.set_indicator(reg.Indicator.OFF)

    async def _enable_slot(self) -> None:
        """Enumerate the card. A slot whose power controller is on counts as enabled (__pciehp_enable_slot)."""
        self._is_enabled = True
        if self.has_power_controller and self.is_powered:
            self.has_given_up |= self._has_cut_power  # a recovery above has restored the power bit
            return
        self.set_power(on=True)
        self._has_cut_power = False
        self.set_indicator(reg.Indicator.BLINK)
        was_contained = self._devices.is_contained(self._address)
        resets = self._recovery.reset_count
        has_link = await self._devices.wait_for_link(self._address)
        if has_link:
            self._has_pending_event = False
            await self._devices.scan_bus(self.port)
        has_failed = not (has_link and self._devices.devices_below(self._address))
        was_contained |= self._devices.is_contained(self._address)
        # The power is cut next, so a link whose outage ends later cannot train.
        hardware = self.port.function.port
        stays_down = self.has_power_controller and hardware is not None and hardware.is_link_cut
        self.has_given_up = has_failed and (was_contained or stays_down or self._recovery.reset_count != resets)
        if has_failed:
            self._is_enabled = False
            if self.set_power(on=False):
                await asyncio.sleep(_POWER_OFF_S)
        self.set_indicator(reg.Indicator.OFF if has_failed else reg.Indicator.ON)

    @property
    def _has_indicator(self) -> bool:
        capabilities = self._devices.read_register(self._address, reg.SLOT_CAPABILITIES)
        return bool(capabilities & reg.SlotCapabilities.POWER_INDICATOR)

    @property
    def is_indicator_lit(self) -> bool:
        """Whether the power indicator is on or blinks."""
        state = (
            self._devices.read_register(self._address, reg.SLOT_CONTROL) & reg.POWER_INDICATOR
        ) >> reg.POWER_INDICATOR_SHIFT
        return self._has_indicator and state != reg.Indicator.OFF

    def set_indicator(self, state: reg.Indicator) -> None:
        """Set the power indicator, if the slot has one."""
        if self._has_indicator:
            self._devices.modify_register(
                self._address, reg.SLOT_CONTROL, reg.POWER_INDICATOR, state << reg.POWER_INDICATOR_SHIFT
            )

    def _log(self, text: str) -> None:
        slot = self.port.function.spec.slot
        self._devices.messages.log(self._address, f"pciehp: Slot({slot and slot.number}): {text}")

    @property
    def has_card(self) -> bool:
        """Whether presence is detected, or the link is active."""
        present = self._devices.read_register(self._address, reg.SLOT_STATUS) & reg.SlotStatus.PRESENCE
        return bool(present) or self._devices.is_link_active(self._address)

    @property
    def has_notifications(self) -> bool:
        """Whether presence and link changes raise an interrupt."""
        return (
            self._devices.read_register(self._address, reg.SLOT_CONTROL) & _NOTIFICATION_ENABLES
            == _NOTIFICATION_ENABLES
        )

    @property
    def has_power_controller(self) -> bool:
        """Whether the slot's power can be switched."""
        slot = self.port.function.spec.slot
        return slot is not None and slot.power_controller

    @property
    def is_powered(self) -> bool:
        """Whether the slot has power."""
        control = self._devices.read_register(self._address, reg.SLOT_CONTROL)
        return not (self.has_power_controller and control & reg.SlotControl.POWER_OFF)

    def set_power(self, *, on: bool) -> bool:
        """Switch slot power; return False if the slot has no power controller."""
        off = reg.SlotControl.POWER_OFF
        if not self.has_power_controller:
            return False
        self._devices.modify_register(self._address, reg.SLOT_CONTROL, off, 0 if on else off)
        return True

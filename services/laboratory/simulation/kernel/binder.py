"""Driver calls on the simulated kernel. It stands in for `SysfsDriverBinder`, and chooses the same actions.

A call runs in the kernel service, which may be killed between two of its writes. A write that has begun is completed.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Coroutine
from typing import Any, Final

import msgspec

from holdfast.services.kernel.driver_actions import FENCED_ACTIONS, DriverAction, choose_driver_action, survives_reset
from holdfast.shared.handover.disks import may_carry_host_io
from holdfast.shared.handover.execute import can_pciehp_enumerate
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.slot import is_unconfigured
from holdfast.shared.health.device_state import DeviceFacts
from holdfast.shared.pcie import Address, StaleDevice, timing
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.requests import DriverCall, DriverReply, DriverResult, DriverStep, Vote

from .devices import KernelPciDevice, wait_until
from .kernel import SimulatedKernel, UnboundDriver
from .sysfs import SimulatedSysfsFunction, SysfsReader

_DISRUPTIVE_ACTIONS: Final = frozenset(
    {
        DriverAction.UNBIND,
        DriverAction.UNBIND_OFFLINE,
        DriverAction.RESET,
        DriverAction.RESTART_CONTROLLER,
        DriverAction.RESET_FOR_CALLBACKS,
    }
)


class _WriteFailedError(Exception):
    """The kernel has failed a write."""


class DriverBinderModel:
    """Executes the driver calls of one process, one at a time for each function."""

    def __init__(self, kernel: SimulatedKernel) -> None:
        self._kernel = kernel
        self._devices = kernel.devices
        self._reader = SysfsReader(kernel.devices, "the kernel service")
        self._unbound = kernel.unbound_drivers
        self._lock_by_function: defaultdict[Address, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._lock_by_bus: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    @property
    def unbound_functions(self) -> tuple[Address, ...]:
        """The functions whose driver was unbound and has not been rebound."""
        return tuple(self._unbound)

    @property
    def busy_functions(self) -> tuple[Address, ...]:
        """The functions whose driver is being unbound."""
        return tuple(function for function, record in self._unbound.items() if record.device.device_lock.locked())

    @property
    def stopped_functions(self) -> tuple[Address, ...]:
        """Those of them that had a driver, and that the kernel has not enumerated again since."""
        records = self._unbound.items()
        return tuple(
            function for function, record in records if record.driver and self._devices.is_registered(record.device)
        )

    async def handle_call(self, call: DriverCall) -> DriverReply:
        """Execute the equivalent of one callback. A driver that rejects its device votes DISCONNECT."""
        self._kernel.on_step(f"call {call.step}")
        await asyncio.sleep(0)  # the call runs in a thread
        async with self._lock_by_function[call.function]:
            # As with CallLocks: the unbind of an interrupted call would otherwise finish after this call's bind
            # (saved run `unbind-outlasts-the-kernel-services-ownership`).
            if (unbind := self._kernel.unbinds.get(call.function)) is not None and not unbind.done():
                await asyncio.wait((unbind,))
            try:
                return await self._execute_call(call)
            except StaleDevice as stale:
                return Refused(reason=Reason.STALE_DEVICE, message=str(stale))
            except _WriteFailedError:
                return DriverResult(vote=Vote.DISCONNECT, driver=self._driver_name(call.function))

    async def read_device(self, function: Address) -> DeviceFacts | None:
        """Return the kernel's state of a function; None while the kernel blocks its config space."""
        await self._reader.await_links((function,))
        if function in self._kernel.driver_core.in_reset:
            return None
        facts = SimulatedSysfsFunction(self._devices, function, self._reader).read_facts()
        return msgspec.structs.replace(
            facts, is_unconfigured=bool(facts.responds) and await self._has_lost_bars(function)
        )

    async def _has_lost_bars(self, function: Address) -> bool:
        await self._reader.await_links((function,))
        is_listed = function in self._devices.by_address
        return is_listed and is_unconfigured(SimulatedSysfsFunction(self._devices, function, self._reader))

    async def _execute_call(self, call: DriverCall) -> DriverResult:
        function = call.function
        driver = self._driver_name(call.function)
        action = choose_driver_action(call, driver, was_unbound=function in self._unbound)
        fence = ((function, call.incarnation),) if action in FENCED_ACTIONS and call.incarnation is not None else ()
        self._devices.check_fence(fence)
        self._report_action(call, action)
        try:
            return await self._perform_action(action, call, driver)
        finally:
            self._devices.check_fence(fence)

    async def _perform_action(self, action: DriverAction, call: DriverCall, driver: str | None) -> DriverResult:
        function = call.function
        core = self._kernel.driver_core
        vote = Vote.NONE
        match action:
            case DriverAction.REBIND:
                return await self._restore_function(function)
            case DriverAction.RESET:
                return await self._reset_function(self._get_device(function))
            case DriverAction.ENUMERATE:
                await self._enumerate_below(self._get_device(function))
            case DriverAction.PROBE:
                had_driver = driver is not None
                driver = await self._probe(self._get_device(function))
                vote = Vote.UNBOUND if driver and not had_driver else Vote.NONE
            case DriverAction.UNBIND_OFFLINE:
                async with self._absent_if_allowed(call):
                    await self._unbind_offline_function(self._get_device(function))
            case DriverAction.UNBIND:
                async with self._absent_if_allowed(call):
                    await self._unbind_driver(self._get_device(function))
                vote = Vote.UNBOUND if call.step is DriverStep.RESET_PREPARE else Vote.NONE
            case DriverAction.RESTART_CONTROLLER:
                await self._write(core.restart_controller(self._get_device(function)))
                vote = Vote.RECOVERED
            case DriverAction.RESET_FOR_CALLBACKS if core.can_reset(self._get_device(function)):
                await self._write(core.reset_function(self._get_device(function)))
                vote = Vote.RECOVERED
            case DriverAction.RESET_FOR_CALLBACKS | DriverAction.DECLINE:
                vote = Vote.NO_HANDLER
        return DriverResult(vote=vote, driver=driver)

    def _report_action(self, call: DriverCall, action: DriverAction) -> None:
        if action in _DISRUPTIVE_ACTIONS and call.function in self._devices.by_address:
            self._devices.on_action(f"the driver call {call.step}", self._get_device(call.function), call.lease)

    @contextlib.asynccontextmanager
    async def _absent_if_allowed(self, call: DriverCall) -> AsyncIterator[None]:
        """Do what `handover.disks.made_absent` does. A process that is killed leaves the link disabled."""
        device = self._get_device(call.function)
        port = device.function.parent
        is_eligible = device.driver is not None and may_carry_host_io(device.driver, f"{device.class_code:#08x}")
        if not call.may_disable_link or not is_eligible or port is None:
            yield
            return
        disable = reg.LinkControl.LINK_DISABLE

        async def write(value: int) -> bool:  # in the kernel, or the link's timers would die with this process
            self._devices.modify_register(port.address, reg.LINK_CONTROL, disable, value)
            return True

        await self._write(write(disable))
        yield
        await self._write(write(0))
        await wait_until(lambda: self._devices.is_link_active(port.address), timing.LINK_ACTIVE_MAX_S)

    async def _unbind_driver(self, device: KernelPciDevice, *, for_reset: bool = False) -> None:
        self._unbound[device.address] = UnboundDriver(device.driver, device, only_for_reset=for_reset)
        await self._write_unbind(device)

    async def _write_unbind(self, device: KernelPciDevice) -> None:
        thread = self._kernel.spawn_thread(self._kernel.driver_core.unbind(device))
        self._kernel.unbinds[device.address] = thread
        await asyncio.shield(thread)

    async def _unbind_offline_function(self, device: KernelPciDevice) -> None:
        previous = self._unbound.get(device.address)
        if previous is None or not previous.offline or previous.device is not device:
            is_same = previous is not None and (previous.device is device or previous.removing)
            driver = previous.driver if previous and is_same else None
            self._unbound[device.address] = UnboundDriver(driver or device.driver, device, offline=True)
        await self._write_unbind(device)

    async def _reset_function(self, device: KernelPciDevice) -> DriverResult:
        driver = device.driver
        record = self._unbound.get(device.address)
        if driver is not None and not survives_reset(driver, await self.read_device(device.address) or DeviceFacts()):
            await self._unbind_driver(device, for_reset=True)
        elif driver is not None or record is None or not record.only_for_reset:
            await self._write(self._kernel.driver_core.reset_function(device))
            return DriverResult(vote=Vote.RECOVERED, driver=driver)
        try:
            await self._write(self._kernel.driver_core.reset_function(device))
        except _WriteFailedError:
            await self._rebind_driver(device.address)
            raise
        return DriverResult(vote=Vote.UNBOUND, driver=(await self._rebind_driver(device.address)).driver)

    async def _restore_function(self, function: Address) -> DriverResult:
        async with self._lock_by_bus[function.bus]:
            has_lost_bars = function in self._unbound and await self._has_lost_bars(function)
            record = self._unbound.get(function)
            if record and self._devices.is_registered(record.device) and has_lost_bars:
                self._unbound[function] = record._replace(offline=True)
            if (record := self._unbound.get(function)) is not None and record.offline:
                await self._enumerate_offline_function(record)
        return await self._rebind_driver(function)

    async def _enumerate_offline_function(self, record: UnboundDriver) -> None:
        function = record.device.address
        by_address = self._devices.by_address
        if by_address.get(function) is not record.device and not record.removing:
            del self._unbound[function]  # the card was pulled meanwhile
            return
        if by_address.get(function) in {record.device, None}:
            assert record.device.function.parent is not None
            await self._enumerate_card(record.device.function.parent.address, may_bind_pciehp=True)
        if (device := by_address.get(function)) is None or device is record.device:
            del self._unbound[function]
            raise _WriteFailedError
        self._unbound[function] = UnboundDriver(record.driver, device)

    async def _probe(self, device: KernelPciDevice) -> str | None:
        """Return the driver that is bound afterwards. A probe that fails does not fail the write."""
        if (spec := device.function.spec.driver) is not None:
            with contextlib.suppress(_WriteFailedError):
                await self._write(self._kernel.driver_core.bind(device, spec.name))
        return device.driver

    async def _enumerate_below(self, port: KernelPciDevice) -> None:
        assert port.function.spec.bus is not None
        async with self._lock_by_bus[port.function.spec.bus[0]]:
            await self._enumerate_card(port.address, may_bind_pciehp=False)
            for record in self._list_offline_records(port.address):
                if not record.driver:
                    del self._unbound[record.device.address]

    def _list_offline_records(self, bridge: Address) -> list[UnboundDriver]:
        return [item for item in self._unbound.values() if item.offline and item.device.function.spec.parent == bridge]

    async def _enumerate_card(self, bridge: Address, *, may_bind_pciehp: bool) -> None:
        stale = [record for record in self._list_offline_records(bridge) if self._devices.is_registered(record.device)]
        for record in stale:
            self._unbound[record.device.address] = record._replace(removing=True)
        await self._write(self._enumerate_again(bridge, [record.device for record in stale], may_bind_pciehp))

    async def _enumerate_again(self, bridge: Address, stale: list[KernelPciDevice], may_bind_pciehp: bool) -> bool:
        """Do what `handover.execute.enumerate_again` does, in a process that outlives the service."""
        devices = self._devices
        slot = self._kernel.slots.get(bridge) if may_bind_pciehp else None
        for device in stale:
            await devices.remove_device(device, by_holdfast=True)
        files = self._kernel.hand_overs.open_slot(str(bridge), reader=self._reader)
        devices.own_scans += 1
        if slot is not None and can_pciehp_enumerate(files.read_facts(), is_whole_card=not files.list_devices()):
            await self._kernel.hand_overs.run(files, HandOverAction.KEEP, {})
            await slot.wait_until_idle()
        elif (port := devices.by_address.get(bridge)) is not None:
            await devices.scan_bus(port)
        devices.own_scans -= 1
        return True

    async def _rebind_driver(self, function: Address) -> DriverResult:
        record = self._unbound.get(function)
        bound = self._driver_name(function)
        if record is None or record.driver is None or bound not in {None, record.driver}:
            self._unbound.pop(function, None)
            return DriverResult(vote=Vote.NONE, driver=bound)
        if bound is None and (device := self._devices.by_address.get(function)) is not None:
            try:
                await self._write(self._kernel.driver_core.bind(device, record.driver))
            except _WriteFailedError:
                if self._devices.is_registered(device):  # `write_text` takes a removal for no error
                    raise
        self._unbound.pop(function, None)
        if self._driver_name(function) != record.driver:
            raise _WriteFailedError
        return DriverResult(vote=Vote.NONE, driver=record.driver)

    def _get_device(self, function: Address) -> KernelPciDevice:
        if (device := self._devices.by_address.get(function)) is None:
            raise _WriteFailedError
        return device

    def _driver_name(self, function: Address) -> str | None:
        device = self._devices.by_address.get(function)
        return None if device is None else device.driver

    async def _write(self, work: Coroutine[Any, Any, bool]) -> None:
        if not await asyncio.shield(self._kernel.spawn_thread(work)):
            raise _WriteFailedError

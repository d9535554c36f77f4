"""The simulated kernel behind the kernel service's `HostKernel` protocol. It stands in for `LinuxHost`.

Virtual functions, VFIO, lockdown and tracepoints are not simulated.
"""

# ruff: noqa: ARG002, D102 - the protocol names and documents the parameters

from collections.abc import Iterable, Mapping
from typing import Final

from holdfast.services.kernel.event_order import EventOrder
from holdfast.services.kernel.events import parse_log_line, parse_uevent
from holdfast.services.kernel.interface import KernelEventHandler, LogLineHandler
from holdfast.shared.linux import RemovalBlocker
from holdfast.shared.pcie import Address

from .binder import DriverBinderModel
from .kernel import SimulatedKernel


class SimulatedHostKernel:
    """One process's view of the simulated kernel."""

    def __init__(self, kernel: SimulatedKernel) -> None:
        self.drivers: Final = DriverBinderModel(kernel)
        self._devices = kernel.devices
        self._kernel = kernel

    async def listen(self, on_event: KernelEventHandler, on_log_line: LogLineHandler) -> None:
        order = EventOrder(on_event)
        with self._devices.messages.subscribe() as messages:
            while True:
                message = await messages.get()
                if isinstance(message, str):
                    on_log_line(message)
                    if (event := parse_log_line(message)) is not None:
                        order.on_logged_event(event)
                elif (event := parse_uevent(message)) is not None:
                    order.on_uevent(event)

    def list_functions(self) -> tuple[Address, ...]:
        return tuple(sorted(self._devices.by_address))

    def has_function(self, function: Address) -> bool:
        return function in self._devices.by_address

    def driver_name(self, function: Address) -> str | None:
        device = self._devices.by_address.get(function)
        return None if device is None else device.driver

    def binding_id(self, function: Address) -> int:
        device = self._devices.by_address.get(function)
        return 0 if device is None or device.driver is None else self._devices.bind_count_by_address[function] + 1

    def load_driver_failures(self) -> Mapping[Address, int]:
        return self._kernel.driver_failures

    def store_driver_failures(self, bindings: Mapping[Address, int]) -> None:
        self._kernel.driver_failures = bindings

    def is_suspended(self, function: Address) -> bool:
        return False

    def find_removal_blocker(self, port: Address) -> RemovalBlocker | None:
        return RemovalBlocker.DRIVER if any(below.removing for below in self._devices.devices_below(port)) else None

    def shares_interrupt(self, port: Address) -> bool:
        return False

    def find_vfio_drivers(self, port: Address) -> dict[Address, str]:
        return {}

    async def describe_vfio_users(self, functions: Iterable[Address]) -> tuple[str, ...]:
        return ()

    async def unbind_vfio_driver(self, function: Address, driver: str) -> None:
        raise AssertionError("no simulated function has a VFIO driver")

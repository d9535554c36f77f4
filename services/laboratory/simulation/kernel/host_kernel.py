"""The simulated kernel behind the kernel service's `HostKernel` protocol. It stands in for `LinuxHost`.

Virtual functions, VFIO and lockdown are not simulated.
"""

# ruff: noqa: ARG002, D102 - the protocol names and documents the parameters

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from holdfast.services.kernel.interface import KernelStream
from holdfast.shared.health.device_state import DeviceFacts, judge_device
from holdfast.shared.health_rules.cards import Card, Evidence
from holdfast.shared.health_rules.device_states import FunctionReading
from holdfast.shared.health_rules.findings import AuditFinding
from holdfast.shared.health_rules.inventory import evaluate_cards, update_cards
from holdfast.shared.linux import RemovalBlocker, Uevent
from holdfast.shared.pcie import Address, Identity

from .binder import DriverBinderModel
from .kernel import SimulatedKernel
from .messages import BufferReader
from .sysfs import SimulatedSysfsFunction, SysfsReader


class SimulatedHostKernel:
    """One process's view of the simulated kernel."""

    def __init__(self, kernel: SimulatedKernel) -> None:
        self.drivers: Final = DriverBinderModel(kernel)
        self.boot_id: Final = "boot 1"
        self._devices = kernel.devices
        self._kernel = kernel
        self._reader = SysfsReader(kernel.devices, "the kernel service")

    def uptime_s(self) -> float:
        return self._devices.messages.clock()

    def open_log(self) -> KernelStream[str]:
        return BufferReader(self._devices.messages.kmsg, from_oldest=True)

    def explain_log_error(self, error: OSError) -> str:
        return ""

    def open_uevents(self) -> KernelStream[Uevent]:
        return BufferReader(self._devices.messages.uevents)

    def open_trace(self) -> KernelStream[str]:
        return BufferReader(self._devices.messages.trace)

    def find_recovery_port(self, function: Address) -> Address | None:
        devices = self._devices.by_address
        if function in devices and devices[function].function.spec.is_port:
            return function
        bridges = (device.function.spec for device in devices.values())
        above = next((spec for spec in bridges if spec.bus and spec.bus[0] == function.bus), None)
        return above.address if above is not None and (above.is_port or function in devices) else None

    def list_endpoints(self, top: Address | None = None) -> tuple[Address, ...]:
        devices = self._devices.by_address
        found = devices.values() if top is None else filter(None, (devices.get(top), *self._devices.devices_below(top)))
        return tuple(sorted(device.address for device in found if not device.function.spec.is_bridge))

    async def is_recovering(self) -> bool | None:
        return not self._kernel.recovery.is_idle

    def list_functions(self) -> tuple[Address, ...]:
        return tuple(sorted(self._devices.by_address))

    def has_pciehp(self, port: Address) -> bool:
        return self._devices.has_pciehp(port)

    def find_slot_name(self, port: Address) -> str | None:
        specs = (item.spec for item in self._devices.machine.board.iter_functions())
        numbers = {spec.address: spec.slot.number for spec in specs if spec.slot is not None}
        if port not in numbers:
            return None
        earlier = sum(other < port and number == numbers[port] for other, number in numbers.items())
        return f"{numbers[port]}-{earlier}" if earlier else str(numbers[port])

    def has_function(self, function: Address) -> bool:
        return function in self._devices.by_address

    def has_watchdog_removed_card(self, port: Address) -> bool:
        del port  # the simulated watchdog has pciehp remove a card, which the log shows
        return False

    def driver_name(self, function: Address) -> str | None:
        device = self._devices.by_address.get(function)
        return None if device is None else device.driver

    def binding_id(self, function: Address) -> int:
        device = self._devices.by_address.get(function)
        return 0 if device is None or device.driver is None else self._devices.bind_count_by_address[function] + 1

    def command_line(self) -> str:
        return ""

    def is_booting(self) -> bool:
        return False

    async def read_card_functions(self, busy: AbstractSet[Address]) -> tuple[FunctionReading, ...]:
        readings = []
        unleased = (item for item in self.list_endpoints() if busy.isdisjoint(self._find_path(item)))
        await self._reader.await_links(unleased)
        for address in self.list_endpoints():
            device = self._devices.by_address[address]
            spec = device.function.spec
            path = self._find_path(address)
            identity = Identity(spec.vendor, spec.device, spec.class_code or 0, revision=0, subsystem=0)
            facts = self._read_device(address) if busy.isdisjoint(path) else None
            state = None if facts is None else judge_device(facts)
            # Only a dead controller exports a state here.
            header = DeviceFacts(has_cleared_bars=facts is not None and facts.has_cleared_bars)
            readings.append(FunctionReading(path, identity, device.driver is not None, state, facts=header))
        return tuple(readings)

    async def update_inventory(
        self, functions: Sequence[FunctionReading], evidence: Evidence
    ) -> tuple[AuditFinding, ...]:
        self._kernel.cards = update_cards(self._kernel.cards, functions, evidence, self.boot_id)
        return tuple(evaluate_cards(self._kernel.cards, functions, evidence, self.boot_id))

    def list_cards(self) -> tuple[Card, ...]:
        return self._kernel.cards

    def _read_device(self, function: Address) -> DeviceFacts:
        return SimulatedSysfsFunction(self._devices, function, self._reader).read_facts()

    def _find_path(self, function: Address) -> tuple[Address, ...]:
        return tuple(item.address for item in self._devices.path_to_root(self._devices.by_address[function]))[::-1]

    def load_state(self, name: str) -> bytes | None:
        return self._kernel.state_files.get(name)

    def state_stored_at(self, _name: str, /) -> None:
        return None  # only an upgrade needs it

    def store_state(self, name: str, content: bytes) -> bool:
        self._kernel.state_files[name] = content
        return True

    def find_controller(self, _name: str, /) -> None:
        return None  # its drivers log their addresses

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

"""One host's simulated hardware as the CPU sees it: config access and interrupts. No NATS or socket code."""

import hashlib
from collections.abc import Callable, Iterable
from itertools import groupby
from operator import itemgetter
from typing import Final

import msgspec

from holdfast.shared.pcie import Address, parse_slot_number
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import to_builtins
from holdfast.shared.protocol.requests import ChannelState, DriverCall, DriverResult, DriverStep, Inject, InjectRequest
from holdfast.shared.runtime import random_id

from .board.board import SimulatedBoard
from .board.firmware import configure_new_functions, list_resources
from .board.writes import apply_write_effects, store_write
from .functions.function import SimulatedFunction
from .functions.routing import ConfigRouter, iter_reachable_addresses
from .inject import FaultInjector
from .monitor.monitor import AccessMonitor
from .topology.specs import InvalidHardwareError, TopologyFile

InterruptHandler = Callable[[Address, int], None]
_ID_BYTES: Final = 8
_ALL_ONES: Final = b"\xff"
_PLACEHOLDER_IMAGE: Final = bytes.fromhex("0010b202 00000000 00008008").ljust(reg.CONFIG_SPACE_SIZE, b"\0")
_BUS_NUMBER_REGISTERS: Final = (reg.SECONDARY_BUS, reg.SUBORDINATE_BUS)
# Before 0.9.0, the ports of lab.toml had one interrupt vector each. It is still the same machine: under another id, an
# upgrade would drop its devices and quarantines.
_RELEASED_MACHINE_IDS: Final = {"66a4ce68f19688ac": "048b0155669b0f33"}


def make_boot_id(topology: TopologyFile) -> str:
    """Return the id of a new power-on, which ends with `Topology.machine_id`."""
    digest = hashlib.sha256(msgspec.json.encode(to_builtins(topology))).digest()
    machine_id = digest[:_ID_BYTES].hex()
    return f"{random_id(_ID_BYTES)}@{_RELEASED_MACHINE_IDS.get(machine_id, machine_id)}"


class Machine:
    """One host's simulated hardware, powered on and configured by firmware. It needs a running event loop.

    `read` and `write` behave like a root complex: a request that does not complete raises no exception, and reads as
    all ones. Interrupts are delivered synchronously to every listener as (port, vector).
    """

    def __init__(self, topology: TopologyFile, boot_id: str = "") -> None:
        """Power on. `boot_id` is unique to this power-on."""
        self.boot_id = boot_id
        self._listeners: list[InterruptHandler] = []
        self.board = SimulatedBoard(topology, self._deliver_interrupt)
        self._routes = ConfigRouter(self.board.roots)
        self.firmware = self.board.firmware  # None unless the host is firmware first
        self.acpiphp_ports = topology.acpiphp_ports
        self.injector = FaultInjector(self.board, frozenset(spec.address for spec in topology.functions))
        self._resources = {function.address: list_resources(function) for function in self.board.iter_functions()}
        self.monitor = AccessMonitor(self._find_installed, self.board.clock.now)
        self._offline: set[Address] = set()  # unbound for an enumeration

    def list_resources(self, address: Address) -> tuple[tuple[int, int], ...]:
        """Return the start and size of each BAR as of the function's last configuration, as a kernel would."""
        return self._resources.get(address, ())

    def find_reachable(self, address: Address) -> SimulatedFunction | None:
        """Return the function that a request for `address` reaches now, ready or not."""
        return self._routes.find_function(address)

    def _find_installed(self, address: Address) -> SimulatedFunction | None:
        return self.find_reachable(address) or self.board.find_function(address)

    def list_placements(self) -> list[tuple[Address, Address | None, bool]]:
        """Return each installed function, the bridge above it, and whether it is a virtual function, enabled or not."""
        functions = (function for root in self.board.roots for function in root.subtree())
        return [(item.address, item.spec.parent, item.physical_function is not None) for item in functions]

    def enumerate_addresses(self) -> tuple[Address, ...]:
        """Return the addresses at which a scan finds functions now."""
        return tuple(sorted(iter_reachable_addresses(self.board.roots)))

    def read(self, address: Address, offset: int, length: int) -> bytes:
        """Read config space. Before a function is ready, its vendor ID reads as 0001 (RRS) and all else as ones."""
        return self.read_ranges(((address, offset, length),))[0]

    def read_ranges(self, spans: Iterable[tuple[Address, int, int]]) -> list[bytes]:
        """Read several ranges of config space at one instant. Consecutive reads of a function are routed once."""
        results: list[bytes] = []
        for address, function_spans in groupby(spans, itemgetter(0)):
            function = self._routes.find_function(address)
            is_ready = function is not None and self.board.clock.now() >= function.ready_at
            if function is not None and function.spec.pending_s:
                is_pending = function.has_transactions_pending(self.board.clock.now())
                function.assign_bits(reg.DEVICE_STATUS, reg.DeviceStatus.TRANSACTIONS_PENDING, is_pending)
            results += [
                _read_config(function, offset, length, is_ready=is_ready) for _, offset, length in function_spans
            ]
        return results

    def write(self, address: Address, offset: int, data: bytes) -> None:
        """Write config space. The write is dropped if the function is unreachable or not ready."""
        _validate_range(offset, len(data))
        now = self.board.clock.now()
        function = self._routes.find_function(address)
        if function is None or now < function.ready_at:
            return
        before = store_write(function, offset, data)
        if offset == reg.COMMAND.offset and data[0] & reg.Command.MEMORY_SPACE:
            self._resources[address] = list_resources(function)
        if function.parent is None and any(
            function.value_written_to(register, offset, data) is not None for register in _BUS_NUMBER_REGISTERS
        ):
            self._routes.rebuild_bus_index()
        self.board.interrupts.raise_on_rising_levels(function)
        apply_write_effects(function, before, offset, data, now)
        if function.spec.is_bridge:
            self.board.settle_and_raise_interrupts(function.topmost_function)

    def add_interrupt_listener(self, on_interrupt: InterruptHandler) -> Callable[[], None]:
        """Deliver interrupts to `on_interrupt`. Return a function that removes the listener.

        The listener is called in the middle of a state change: it may record the interrupt, but must not access the
        hardware.
        """
        self._listeners.append(on_interrupt)
        return lambda: self._listeners.remove(on_interrupt)

    def resolve_injection(self, request: InjectRequest) -> Inject:
        """Resolve the injection's target to an address.

        Raises AddressError, or InvalidHardwareError for an unknown slot.
        """
        fields = msgspec.structs.asdict(request)
        slot = parse_slot_number(request.target)
        fields["target"] = Address.parse(request.target) if slot is None else self._find_slot_port(slot)
        return Inject(**fields)

    def _find_slot_port(self, number: int) -> Address:
        slots = [
            (function.spec.slot.number, function.address)
            for function in self.board.iter_functions()
            if function.spec.slot
        ]
        ports = [port for slot, port in slots if slot == number]
        if len(ports) != 1:
            problem = f"slot {number} is ambiguous" if ports else f"there is no slot {number}"
            slot_list = ", ".join(f"{slot} ({port})" for slot, port in slots) or "none"
            raise InvalidHardwareError(f"{problem}; slots: {slot_list}")
        return ports[0]

    def inject(self, request: Inject) -> str:
        """Apply the injection now or after its delay. Return `Injected.note`. Raises InvalidHardwareError."""
        return self.injector.validate_and_schedule(request).note

    async def call_driver(self, call: DriverCall) -> DriverResult:
        """Run one callback of the function's driver. Takes as long as the driver does."""
        if call.step is DriverStep.UNBIND and call.channel is ChannelState.FROZEN:
            self._offline.add(call.function)
        elif call.step is DriverStep.ENUMERATE and (port := self.board.find_function(call.function)) is not None:
            self._enumerate_card(port)
        return await self.board.drivers.run_callback(call)

    def _enumerate_card(self, port: SimulatedFunction) -> None:
        """Stand in for the kernel's rescan of a card that is known. A new card is left to the hotplug service."""
        card = [item for item in port.children if item.physical_function is None and not item.spec.is_bridge]
        blank = [item for item in card if not item.get_register(reg.COMMAND) & reg.Command.MEMORY_SPACE]
        offline = [item for item in card if item.address in self._offline]
        self._offline -= {item.address for item in card}
        if blank and (offline or blank != card):
            new = [item for item in card if item in blank or item in offline]
            configure_new_functions(port, new)
            self._resources |= {item.address: list_resources(item) for item in new}
            self.board.drivers.record_enumeration(new)

    def _deliver_interrupt(self, port: Address, vector: int) -> None:
        for listener in tuple(self._listeners):
            listener(port, vector)


def _read_config(function: SimulatedFunction | None, offset: int, length: int, *, is_ready: bool) -> bytes:
    _validate_range(offset, length)
    if function is None:
        return _ALL_ONES * length
    if not is_ready and function.parent is not None and function.parent.spec.has_placeholder:
        return _PLACEHOLDER_IMAGE[offset : offset + length]
    if not is_ready:
        visible = offset == reg.VENDOR_ID.offset and length >= reg.VENDOR_ID.width and _is_rrs_visible(function)
        return (reg.RRS_VENDOR_ID.to_bytes(reg.VENDOR_ID.width, "little") if visible else b"").ljust(length, _ALL_ONES)
    data = function.config_space.to_bytes(offset, length)
    if function.spec.is_express:
        return data
    readable = max(reg.EXTENDED_START - offset, 0)  # a conventional bus carries no requests beyond the first 256 bytes
    return data[:readable].ljust(length, _ALL_ONES)


def _is_rrs_visible(function: SimulatedFunction) -> bool:
    """Return whether the root port above has RRS Software Visibility enabled (§7.5.3.12)."""
    root = function.topmost_function
    return root.spec.kind == "root_port" and bool(
        root.get_register(reg.ROOT_CONTROL) & reg.RootControl.RRS_SOFTWARE_VISIBILITY
    )


def _validate_range(offset: int, length: int) -> None:
    if not (offset >= 0 and length > 0 and offset + length <= reg.CONFIG_SPACE_SIZE):
        raise InvalidHardwareError(
            f"{length} bytes at {offset:#x} are not in the {reg.CONFIG_SPACE_SIZE} bytes of config space"
        )

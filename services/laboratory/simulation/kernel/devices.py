"""The simulated kernel's device list: scanning, configuration and removal, and the ground truth that checkers need."""

import asyncio
import contextvars
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count, product
from math import inf
from typing import Final, NamedTuple

from holdfast.services.fabric.hardware.interface import Placement
from holdfast.services.machine.board.firmware import configure_new_functions, list_resources
from holdfast.services.machine.functions.function import SimulatedFunction
from holdfast.services.machine.functions.hang import Cure
from holdfast.services.machine.machine import Machine
from holdfast.shared.handover.verdict import LINK_RECOVERY_S
from holdfast.shared.health.device_state import DeviceFacts, ExportedState
from holdfast.shared.pcie import NO_DEVICE, Address, Fence, check_incarnation, timing
from holdfast.shared.pcie import registers as reg

from .messages import KernelMessages, describe_enumeration

_STORAGE_CLASS: Final = 0x01
_POLL_INTERVAL_S: Final = 0.02
_BUS_RESET_DURATION_S: Final = 0.002
_SAVED_BRIDGE_REGISTERS: Final = (
    reg.PRIMARY_BUS, reg.SECONDARY_BUS, reg.SUBORDINATE_BUS, reg.MEMORY_BASE, reg.MEMORY_LIMIT, reg.IO_BASE_LIMIT,
    reg.PREFETCHABLE_BASE, reg.BRIDGE_CONTROL, reg.DPC_CONTROL, reg.SLOT_CONTROL,
)  # fmt: skip
_SAVED_COMMON_REGISTERS: Final = (
    *reg.LTR_REGISTERS, reg.DEVICE_CONTROL, reg.DEVICE_CONTROL_2, reg.MSI_ADDRESS, reg.MSI_CONTROL, reg.COMMAND,
)  # fmt: skip
_NOWHERE: Final = Placement(None)
_VENDOR_WITH_OWN_RESET: Final = 0x1425  # Chelsio (pci_dev_reset_methods)
_IDS_WITHOUT_FLR: Final = (0x1022, 0x7901)  # quirk_no_flr
_SWAP_REMOVAL_S: Final = 5.0  # from a release until a drive that may have been swapped is removed
_NEW_FOR_S: Final = 1.5
_BAR_MOVE_BIT: Final = 0x8_0000  # half of the smallest bridge window
_SUSPEND_INTERVAL_S: Final = 1.0


@dataclass(eq=False)
class KernelPciDevice:
    """A `struct pci_dev`. It outlives its card until the kernel removes it."""

    function: SimulatedFunction  # the hardware that was enumerated
    hot_added: bool
    inode: int = 1
    resources: tuple[tuple[int, int], ...] = ()  # the start and size of each BAR
    driver: str | None = None  # a bridge has none here, because the port driver is never unbound
    device_lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # held during a driver callback
    removing: bool = False
    is_dead: bool = False  # its driver has given up, as nvme does with a controller, and stays bound
    unbind_s: float = 0.0  # for how long its driver blocks its next unbind, as for a process
    # Ground truth, which no service can read:
    resets_known_to_driver: int = 0  # of the function's resets, those after which its driver has set it up
    is_stopped: bool = False  # its driver was notified of a fatal error, and has neither resumed nor been restarted
    was_left_waiting: bool = False  # its driver was notified of a non-fatal error, and the recovery has failed
    is_doomed: bool = False  # its card was pulled or swapped, or a user has asked for its removal
    has_lost_link: bool = False  # outside a hold, and it has not worked for a while since
    added_at: float = -inf
    # It was contained so soon after `added_at` that no service may have read its serial number. This ends with that
    # recovery, unless the card was disturbed during it.
    is_in_first_recovery: bool = False
    was_recovered: bool = False  # a recovery by the kernel has reset it, or tried to
    recovery_failed: bool = False
    contained_at: float = inf  # of a port that would hide the swap of a drive: the start of its last containment
    released_at: float = inf  # and its end
    was_unbound_dead: bool = False  # its driver had given up when it was last unbound
    has_failed_restart: bool = False  # at any time
    link_change_ignored_by_pciehp: bool = False  # so Linux alone may keep a stale device too

    @property
    def was_disturbed(self) -> bool:
        """Whether the run has given a reason to remove it."""
        return self.is_doomed or self.has_lost_link

    @property
    def is_storage(self) -> bool:
        """Whether it is a drive or a storage controller."""
        return self.class_code >> 16 == _STORAGE_CLASS

    @property
    def has_missed_reset(self) -> bool:
        """Whether its driver is bound, and has not set it up since its last reset."""
        return self.driver is not None and self.resets_known_to_driver != self.function.config_space.reset_count

    def set_up(self) -> None:
        """Record that its driver has initialised it."""
        self.resets_known_to_driver = self.function.config_space.reset_count
        self.notice_hang()

    def notice_hang(self) -> None:
        """Have its driver give up if the function has hung."""
        self.is_dead |= self.driver is not None and self.function.defeats_driver

    @property
    def class_code(self) -> int:
        """The class of the function."""
        return self.function.get_register(reg.REVISION_AND_CLASS) >> 8

    @property
    def address(self) -> Address:
        """The address of the function."""
        return self.function.address


class NeedlessRemoval(NamedTuple):
    """The removal of a device that was neither disturbed nor left behind by a failed recovery."""

    at: float
    device: KernelPciDevice
    by_holdfast: bool
    path: tuple[KernelPciDevice, ...]  # from the device to its root port


class KernelDeviceList:
    """The functions that the kernel knows. `on_change` is called after one was added or removed."""

    def __init__(
        self,
        machine: Machine,
        on_change: Callable[[KernelPciDevice], None],
        clock: Callable[[], float],
        context: contextvars.Context,
    ) -> None:
        self.machine = machine
        self.context = context  # of the kernel's threads, whose clock does not drift
        self.messages = KernelMessages(clock)
        self.bind_count_by_address: Counter[Address] = Counter()
        self._inodes = count(1)
        self.by_address = {
            function.address: _probe(
                KernelPciDevice(function, hot_added=False, inode=next(self._inodes), resources=list_resources(function))
            )
            for function in machine.board.iter_functions()
        }
        self.needless_removals: list[NeedlessRemoval] = []
        self.justified_removals: list[tuple[float, KernelPciDevice]] = []  # the others, each with its time
        self.on_added: Callable[[KernelPciDevice], None] = lambda _: None  # for the checker; a uevent can be late
        # Also for the checker: Holdfast acts on a device, under the lease with this id if the action names one.
        self.on_action: Callable[[str, KernelPciDevice, str | None], None] = lambda *_: None
        self.own_scans = 0  # running, at Holdfast's request
        self.link_timeout_s = timing.LINK_ACTIVE_MAX_S  # newer kernels then retrain the link, and wait again
        self.completion_timeout_s = 0.0
        self.in_reset: set[Address] = set()  # their config space is locked
        self.reset_at_by_bridge: dict[Address, float] = {}  # of the last bus reset or recovery
        self.has_pciehp: Callable[[Address], bool] = lambda _: False
        self.list_resources = list_resources  # of a function that is being enumerated, as sysfs then shows them
        self._on_change = on_change
        self._rescan_remove_lock = asyncio.Lock()
        # A new card with the layout of the one before it gets the same resources.
        self._bar_sizes = {address: device.function.spec.bars for address, device in self.by_address.items()}
        self._saved_config = {
            function.address: read_saved_config(function) for function in machine.board.iter_functions()
        }

    def devices_below(self, bridge: Address) -> list[KernelPciDevice]:
        """Return the devices below a bridge, parents first."""
        buses = self.by_address[bridge].function.spec.bus if bridge in self.by_address else None
        if buses is None:
            return []
        return [self.by_address[address] for address in sorted(self.by_address) if buses[0] <= address.bus <= buses[1]]

    def path_to_root(self, device: KernelPciDevice) -> list[KernelPciDevice]:
        """Return a device and the bridges above it, nearest first."""
        parent = device.function.parent
        above = None if parent is None else self.by_address.get(parent.address)
        return [device] if above is None else [device, *self.path_to_root(above)]

    def find_placement(self, address: Address) -> Placement:
        """Return the bridge above a function, as its path in sysfs shows, also after its card has been pulled."""
        if (device := self.by_address.get(address)) is not None:
            return Placement(device.function.spec.parent, device.function.physical_function is not None)
        placements = self.machine.list_placements()
        return next((Placement(above, is_virtual) for at, above, is_virtual in placements if at == address), _NOWHERE)

    def is_registered(self, device: KernelPciDevice) -> bool:
        """Return whether the device has not been removed."""
        return self.by_address.get(device.address) is device

    def check_fence(self, fence: Fence) -> None:
        """Raise StaleDevice unless these are still the kernel's devices, as `PciSysfs.open_device` does."""
        for address, expected in fence:
            device = self.by_address.get(address)
            check_incarnation(address, expected, NO_DEVICE if device is None else device.inode)

    def read_vendor_id(self, address: Address) -> int:
        """Read the Vendor ID, which also shows whether a function is absent or not ready."""
        return int.from_bytes(self.machine.read(address, reg.VENDOR_ID.offset, reg.VENDOR_ID.width), "little")

    def function_responds(self, address: Address) -> bool:
        """Return whether config requests to a function complete."""
        return self.read_vendor_id(address) not in {reg.NO_VENDOR, reg.RRS_VENDOR_ID}

    def get_read_duration_s(self, address: Address) -> float:
        """Return how long a config read takes. One that a card does not answer over an active link times out."""
        device = self.by_address.get(address) if self.completion_timeout_s else None
        if device is None or device.function.parent is None or self.read_vendor_id(address) != reg.NO_VENDOR:
            return 0.0
        return self.completion_timeout_s if self.is_link_active(device.function.parent.address) else 0.0

    def read_register(self, address: Address, register: reg.Register) -> int:
        """Read a register; zero if the function does not respond or does not have it."""
        function = self.machine.board.find_function(address)
        return function.get_register(register) if function is not None and self.function_responds(address) else 0

    def write_register(self, address: Address, register: reg.Register, value: int) -> None:
        """Write a register. The write is dropped if the function does not respond or does not have it."""
        function = self.machine.board.find_function(address)
        if function is not None:
            base = getattr(function.caps, register.capability) if register.capability else 0
            if base or not register.capability:
                self.machine.write(address, base + register.offset, int(value).to_bytes(register.width, "little"))

    def modify_register(self, address: Address, register: reg.Register, mask: int, value: int) -> None:
        """Set the bits in `mask` to `value`."""
        self.write_register(address, register, self.read_register(address, register) & ~int(mask) | value)

    def is_link_active(self, port: Address) -> bool:
        """Return Data Link Layer Link Active of a port."""
        return bool(self.read_register(port, reg.LINK_STATUS) & reg.LinkStatus.LINK_ACTIVE)

    def is_contained(self, port: Address) -> bool:
        """Return DPC Trigger Status of a port."""
        return bool(self.read_register(port, reg.DPC_STATUS) & reg.DpcStatus.TRIGGER)

    def has_lost_bars(self, device: KernelPciDevice) -> bool:
        """Return whether a function responds, but without the BARs that the kernel assigned. This is ground truth."""
        saved = self._saved_config[device.address]
        bars = reg.BAR[: len(device.function.spec.bars)] if self.function_responds(device.address) else ()
        return any(self.read_register(device.address, bar) != saved[bar] for bar in bars)

    def move_bar(self, device: KernelPciDevice) -> None:
        """Give the first BAR another address in its window, if the driver does that and there is room."""
        function = device.function
        if function.spec.driver is None or not function.spec.driver.moves_bar or function.parent is None:
            return
        if not function.spec.bars or function.spec.bars[0] > _BAR_MOVE_BIT or self.has_lost_bars(device):
            return
        if not self.function_responds(device.address):
            return
        start = self.read_register(device.address, reg.BAR[0]) ^ _BAR_MOVE_BIT
        taken = (item for sibling in function.parent.children for item in self._list_saved_bars(sibling))
        if not any(other < start + function.spec.bars[0] and start < other + size for other, size in taken):
            self.write_register(device.address, reg.BAR[0], start)
            self.save_register(device.address, reg.BAR[0], start)
            device.resources = self.list_resources(function)

    def choose_other_address(self, device: KernelPciDevice) -> None:
        """Have the next enumeration of a removed device give its first BAR another address, if it is alone."""
        function = device.function
        is_alone = function.parent is not None and len(function.parent.children) == 1
        fits = len(function.spec.bars) == 1 and function.spec.bars[0] <= _BAR_MOVE_BIT
        if is_alone and fits and not function.spec.is_bridge and device.address not in self.by_address:
            self._saved_config[device.address][reg.BAR[0]] ^= _BAR_MOVE_BIT

    def get_assigned_bar(self, address: Address) -> int | None:
        """Return the value that the kernel has chosen for an endpoint's first BAR."""
        return self._saved_config[address].get(reg.BAR[0])

    def _list_saved_bars(self, function: SimulatedFunction) -> list[tuple[int, int]]:
        saved = self._saved_config.get(function.address, {})
        return [(saved.get(bar, 0), size) for bar, size in zip(reg.BAR, function.spec.bars, strict=False)]

    async def suspend_idle_bridges(self, is_kernel_idle: Callable[[], bool]) -> None:
        """Runtime-suspend the bridges that allow it, until cancelled. A function without a driver keeps them awake."""
        while True:
            await asyncio.sleep(_SUSPEND_INTERVAL_S)
            bridges = [device for device in self.by_address.values() if device.function.spec.suspends]
            for bridge in sorted(bridges, key=lambda device: device.address, reverse=True):
                below = self.devices_below(bridge.address)
                if is_kernel_idle() and all(item.driver or item.function.is_runtime_suspended for item in below):
                    bridge.function.set_runtime_suspended(True)

    def read_facts(self, address: Address) -> DeviceFacts:
        """Return what sysfs shows about a function."""
        if (device := self.by_address.get(address)) is None:
            return DeviceFacts(is_present=False)
        exported = (ExportedState("nvme", "its controller", "dead"),) if device.is_dead else ()
        return DeviceFacts(
            responds=self.function_responds(address),
            has_unassigned_bar=any(size and not start for start, size in device.resources[: len(reg.BAR)]),
            has_dma_and_interrupts=bool(self.read_register(address, reg.COMMAND) & reg.Command.BUS_MASTER),
            driver=device.driver,
            exported=exported,
            reset_methods=self.list_reset_methods(device),
        )

    def list_reset_methods(self, device: KernelPciDevice) -> tuple[str, ...]:
        """Return the methods with which the kernel can reset only this function, with two of its quirks."""
        spec = device.function.spec
        parent = device.function.parent
        is_offered = {
            "device_specific": spec.vendor == _VENDOR_WITH_OWN_RESET,
            "flr": spec.flr and (spec.vendor, spec.device) != _IDS_WITHOUT_FLR,
            "bus": parent is not None and self.devices_below(parent.address) == [device],
        }
        return tuple(method for method, is_possible in is_offered.items() if is_possible)

    def save_register(self, address: Address, register: reg.Register, value: int) -> None:
        """Set the value that `restore_config_space` writes."""
        self._saved_config[address][register] = value

    def restore_config_space(self, address: Address) -> None:
        """Write the saved config space (pci_restore_state)."""
        self.write_saved_config(address, self._saved_config[address])

    def write_saved_config(self, address: Address, saved: dict[reg.Register, int]) -> None:
        """Write these values, after enabling LTR in the port above again (pci_bridge_reconfigure_ltr)."""
        ltr = reg.DeviceControl2.LTR_ENABLE
        if saved[reg.DEVICE_CONTROL_2] & ltr and (port := self.find_placement(address).parent) is not None:
            self.modify_register(port, reg.DEVICE_CONTROL_2, ltr, ltr)
        for register, value in saved.items():
            self.write_register(address, register, value)

    async def wait_device_ready(self, address: Address) -> bool:
        """Wait while a function returns Request Retry Status; return whether it responds then."""
        await wait_until(lambda: not self._is_returning_rrs(address), timing.DEVICE_READY_MAX_S)
        return self.function_responds(address)

    def _is_returning_rrs(self, address: Address) -> bool:
        """Without RRS Software Visibility, the root complex repeats the kernel's request instead."""
        function = self.machine.find_reachable(address)
        return function is not None and self.machine.board.clock.now() < function.ready_at

    async def wait_for_link(self, port: Address) -> bool:
        """Wait for the link of a port, and for the delay before the first request; return whether it came up."""
        if port in self.by_address and self.by_address[port].function.link_spec.active_lag_s:
            await asyncio.sleep(timing.LINK_TRAINING_START_S)  # Linux always waits; only such a link needs it
        if not await wait_until(lambda: self.is_link_active(port), self.link_timeout_s):
            return False
        await asyncio.sleep(timing.LINK_TO_FIRST_CONFIG_S)
        # pci_dev_wait() goes on polling a card whose link has bounced. For other cards, the model skips that wait.
        if port in self.by_address and self.by_address[port].function.link_spec.bounce_s is not None:
            await wait_until(lambda: self.is_link_active(port), self.link_timeout_s)
        return True

    async def reset_secondary_bus(self, bridge: Address) -> None:
        """Assert and deassert Secondary Bus Reset (pci_reset_secondary_bus)."""
        self.reset_at_by_bridge[bridge] = self.messages.clock()
        reset = reg.BridgeControl.SECONDARY_BUS_RESET
        self.modify_register(bridge, reg.BRIDGE_CONTROL, reset, reset)
        await asyncio.sleep(_BUS_RESET_DURATION_S)
        self.modify_register(bridge, reg.BRIDGE_CONTROL, reset, 0)

    async def scan_bus(self, bridge: KernelPciDevice, assignment_delay_s: float = 0.0) -> None:
        """Add the functions below a bridge that respond and are not known yet. Then probe their drivers.

        Linux lists an endpoint before it assigns its addresses. `assignment_delay_s` is the time in between.
        """
        async with self._rescan_remove_lock:
            added: list[KernelPciDevice] = []
            await self._scan_below(bridge, added)
            if assignment_delay_s:
                endpoints = [device.address for device in added if not device.function.spec.is_bridge]
                for address, register in product(endpoints, (reg.COMMAND, *reg.BAR)):
                    self.write_register(address, register, 0)
                await asyncio.sleep(assignment_delay_s)
                for address in endpoints:
                    self.restore_config_space(address)
            for device in added:
                _probe(device)
                if device.driver is not None:
                    self.move_bar(device)
                    self.messages.send_uevent("bind", device.address)
                self._on_change(device)

    async def _scan_below(self, bridge: KernelPciDevice, added: list[KernelPciDevice]) -> None:
        board = self.machine.board
        hardware = board.find_function(bridge.address) if self.is_registered(bridge) else None
        for address in [child.address for child in hardware.children] if hardware is not None else []:
            is_new = address not in self.by_address and await self.wait_device_ready(address)
            if is_new and (function := board.find_function(address)) is not None:
                self._assign_resources(function)
                self.restore_config_space(address)
                if (port := function.port_above()) is not None:
                    port.apply_cure(Cure.ENUMERATION, address)
                if address not in self.by_address:
                    self.bind_count_by_address[address] += 1
                inode = next(self._inodes)
                new = KernelPciDevice(function, hot_added=True, inode=inode, resources=self.list_resources(function))
                new.added_at = asyncio.get_running_loop().time()
                added.append(self.by_address.setdefault(address, new))
                self.on_added(added[-1])
                found = describe_enumeration(function.spec.vendor, function.spec.device, new.class_code)
                self.messages.log(address, found, None)
                self.messages.send_uevent("add", address)
            if (device := self.by_address.get(address)) is not None and device.function.spec.is_bridge:
                if device.function.spec.is_port and not self.is_link_active(address):
                    await self.wait_for_link(address)
                await self._scan_below(device, added)

    def _assign_resources(self, function: SimulatedFunction) -> None:
        """Assign addresses to the unknown functions of a card, if one of them has a new layout."""
        assert function.parent is not None
        card = (item for item in function.parent.children if item.physical_function is None and not item.spec.is_bridge)
        new = [item for item in card if item.address not in self.by_address]
        if any(self._bar_sizes.get(item.address) != item.spec.bars for item in new):
            configure_new_functions(function.parent, new)
            self._bar_sizes |= {item.address: item.spec.bars for item in new}
            self._saved_config |= {item.address: read_saved_config(item) for item in new}

    def has_drive_in_bay(self, port: Address) -> bool:
        """Return whether a drive is in a hotplug slot of a switch below a port."""
        bays = (device for device in self.devices_below(port) if device.function.spec.slot is not None)
        return any(device.is_storage for bay in bays for device in self.devices_below(bay.address))

    def record_containment(self, port: KernelPciDevice) -> None:
        """Record when a port was contained, if nothing would show the swap of a drive below it."""
        slot = port.function.spec.slot
        has_drive = any(device.is_storage for device in self.devices_below(port.address))
        is_hidden = self.has_drive_in_bay(port.address) or (has_drive and slot and not slot.has_working_pins)
        port.contained_at = asyncio.get_running_loop().time() if is_hidden else inf
        port.released_at = inf
        for device in self.devices_below(port.address):
            device.is_in_first_recovery |= asyncio.get_running_loop().time() - device.added_at < _NEW_FOR_S

    async def remove_device(self, top: KernelPciDevice, *, by_holdfast: bool) -> None:
        """Remove a device and all below it, children first. Each waits for its driver's running callback."""
        if not self.is_registered(top):
            return
        devices = [top, *self.devices_below(top.address)]
        if by_holdfast and not (top.was_disturbed or top.recovery_failed or top.removing):
            self.on_action("a removal", top, None)
        now = asyncio.get_running_loop().time()
        # Nothing shows a swap in a bay or without pins, so the card gets only the time that pciehp gives it (row K25).
        above = (port for port in self.path_to_root(top) if port is not top)
        recent = (port for port in above if now - port.released_at < _SWAP_REMOVAL_S)
        hiding = [port for port in recent if min(now, port.released_at) - port.contained_at >= LINK_RECOVERY_S]
        for device in devices:
            may_hide_swap = any(device.added_at < port.contained_at for port in hiding)
            if not (device.removing or device.was_disturbed or device.recovery_failed or may_hide_swap):
                path = tuple(self.path_to_root(device))
                self.needless_removals.append(NeedlessRemoval(now, device, by_holdfast, path))
            elif not device.removing:
                self.justified_removals.append((now, device))
            device.removing = True
        async with self._rescan_remove_lock:
            while self.is_registered(top):
                device = [top, *self.devices_below(top.address)][-1]
                async with device.device_lock:
                    if device.driver is not None:
                        self.messages.send_uevent("unbind", device.address)
                    del self.by_address[device.address]
                    self.messages.send_uevent("remove", device.address)
                    self._on_change(device)


def _probe(device: KernelPciDevice) -> KernelPciDevice:
    driver = device.function.spec.driver
    device.driver = None if driver is None else driver.name
    device.set_up()
    return device


def read_saved_config(function: SimulatedFunction) -> dict[reg.Register, int]:
    """Return the registers that the kernel restores after a reset (pci_save_state)."""
    sizes = reg.RESIZABLE_BAR_CONTROL[: len(function.spec.resizable_bar_indexes)]
    own = _SAVED_BRIDGE_REGISTERS if function.spec.is_bridge else (*sizes, *reg.BAR)
    return {register: function.get_register(register) for register in (*own, *_SAVED_COMMON_REGISTERS)}


async def wait_until(condition: Callable[[], bool], timeout_s: float = inf) -> bool:
    """Poll until `condition` is true or the timeout expires. Return its last result."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not condition():
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(_POLL_INTERVAL_S)
    return True

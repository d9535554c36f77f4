"""The hardware for a `FabricRig` on a host with a kernel: the simulated machine below the kernel model.

It needs the mark `virtual_time`. No uevent reaches the fabric: a test passes on the hardware events that it is about.
"""

import asyncio
import contextlib
import contextvars

import msgspec

from holdfast.services.laboratory.simulation.hardware import HardwareWithKernel, SimulatedHardware
from holdfast.services.laboratory.simulation.kernel.devices import wait_until
from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.services.machine.machine import Machine
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.services.machine.topology.specs import DriverSpec
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.protect_risks import RiskKind
from holdfast.shared.handover.slot_choice import Choice, SlotChoice
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import Inject, Injection
from tests.topologies import function

from .fake_hardware import CARD, DOWN, NESTED, OTHER, OTHER_CARD, ROOT, UP

SLOTS = frozenset({ROOT, DOWN, OTHER})
ONBOARD_PORT, ONBOARD_DEVICE = Address.parse("00:03.0"), Address.parse("06:00.0")
_TIMEOUT_S = 30.0


def _port(address, kind, bus, **fields):
    return function(str(address), kind, bus=bus, dpc=True, surprise_down=False, **fields)


def _endpoint(address, serial):
    return function(str(address), "endpoint", bars=[0x4000], serial=serial)


_TOPOLOGY = parse_topology(
    _port(ROOT, "root_port", [1, 3], slot={"number": 1, "surprise": False})
    + function(str(UP), "upstream_port", bus=[2, 3], serial=0x11)
    + _port(DOWN, "downstream_port", [3, 3], slot={"number": 2, "surprise": False})
    + _endpoint(CARD, 0x22)
    + _endpoint(NESTED, 0x23)
    + _port(OTHER, "root_port", [5, 5], slot={"number": 3, "surprise": False})
    + _endpoint(OTHER_CARD, 0x33)
    + _port(ONBOARD_PORT, "root_port", [6, 6])
    + _endpoint(ONBOARD_DEVICE, 0x44)
)


class KernelHost(HardwareWithKernel):
    """The functions of `FakeHardware` and an onboard device. pciehp has every slot, and no endpoint has a driver.

    00:01.0 slot -- 01:00.0 -- 02:00.0 slot -- 03:00.0, 03:00.1
    00:02.0 slot -- 05:00.0
    00:03.0 ------- 06:00.0
    """

    def __init__(self, mode=Mode.GUARD, owned_ports=(), *, firmware_first=False, boot_id="first"):
        loop = asyncio.get_running_loop()
        self.machine = Machine(msgspec.structs.replace(_TOPOLOGY, firmware_first=firmware_first), boot_id)
        raw = SimulatedHardware(
            self.machine, loop.current_node, loop, lambda *write: self.writes.append(write), lambda: None
        )
        super().__init__(
            raw, SimulatedKernel(self.machine, contextvars.copy_context(), overrides={(None, RiskKind.DRIVE)}), mode
        )
        self.mode, self.owned_ports = mode, owned_ports
        # What the model does not simulate:
        self.locked_down = False
        self.uses = ()  # other than bound drivers
        self.obstacles = {}
        self.ignored = set()
        self.is_udev_busy = False
        self._add_unsimulated_answers()
        # What the fabric has requested:
        self.writes = []
        self.unbound = []
        self.removed = []
        self.handed_over = []
        self.watchdog = frozenset(), 0.0
        self._record_requests()

    def _add_unsimulated_answers(self):
        kernel, find_drivers = self.kernel, self.kernel.find_device_uses

        async def find_device_uses(functions, **_options):
            selected = set(functions)
            return (*await find_drivers(selected), *(use for use in self.uses if use.function in selected))

        async def choose_slots(slots, topology):
            obstacles = {slot: SlotChoice(Choice.IMPOSSIBLE, why) for slot, why in self.obstacles.items()}
            return {slot: obstacles.get(slot) or kernel.choose_slot(slot, topology) for slot in slots}

        kernel.find_device_uses, kernel.choose_slots = find_device_uses, choose_slots
        kernel.ignored_ports = lambda: frozenset(self.ignored)
        kernel.is_naming_devices = lambda: self.is_udev_busy

    def _record_requests(self):
        kernel = self.kernel
        unbind, remove = kernel.unbind_services, kernel.remove_function
        hand_over, arm = kernel.hand_over, kernel.arm_pciehp_watchdog

        async def record_unbind(port, services):
            self.unbound.append(port)
            await unbind(port, services)

        async def record_removal(address, incarnation=None):
            self.removed.append(address)
            return await remove(address, incarnation)

        async def record_hand_over(port, action, card, **options):
            is_plain_bind = action is HandOverAction.KEEP and (options.get("ends_lease") or not card)
            if not is_plain_bind:
                self.handed_over.append((port, action))
            await hand_over(port, action, card, **options)

        def record_watchdog(slots, timeout_s, leased, progress):
            self.watchdog = frozenset(slots), timeout_s
            self.leased, self.progress = leased, progress
            return arm(slots, timeout_s, leased, progress)

        kernel.unbind_services, kernel.remove_function = record_unbind, record_removal
        kernel.hand_over, kernel.arm_pciehp_watchdog = record_hand_over, record_watchdog

    async def read_host_info(self):
        info = await super().read_host_info()
        return msgspec.structs.replace(info, mode=self.mode, owned_ports=self.owned_ports, locked_down=self.locked_down)

    # --- The machine ---

    def get(self, address, register):
        return self.machine.board.find_function(address).get_register(register)

    def set(self, address, register, value):
        """Set a register as hardware does, without side effects."""
        self.machine.board.find_function(address).set_register(register, value)

    def set_bits(self, address, register, bits):
        self.set(address, register, self.get(address, register) | bits)

    def offset_of(self, address, register):
        capabilities = self.machine.board.find_function(address).caps
        return register.offset + (getattr(capabilities, register.capability) if register.capability else 0)

    def values_written(self, address, register):
        """Return the values that the fabric has written to a register."""
        target = self.machine.board.find_function(address)
        values = (target.value_written_to(register, offset, data) for to, offset, data in self.writes if to == address)
        return [value for value in values if value is not None]

    def inject(self, what, target, **fields):
        self.machine.inject(Inject(what=what, target=target, **fields))

    def silence(self, address):
        """Make one function of a card stop responding."""
        silent = self.machine.board.find_function(address)
        silent.parent.children.remove(silent)

    def set_power_indicator(self, slot, state):
        """Set the indicator, as pciehp does after a button press. The model has no attention button."""
        self.kernel.devices.modify_register(
            slot, reg.SLOT_CONTROL, reg.POWER_INDICATOR, state << reg.POWER_INDICATOR_SHIFT
        )

    # --- The kernel ---

    def slots_with_pciehp(self):
        return {address for address, slot in self.kernel.slots.items() if slot.is_bound}

    async def read_services(self):
        """Return the bound services of each slot."""
        return {slot: await self.kernel.bound_services(slot) for slot in SLOTS}

    async def wait_until_idle(self):
        await asyncio.sleep(0)  # for the handler of an interrupt
        assert await wait_until(lambda: self.kernel.is_idle, _TIMEOUT_S)

    async def change_card(self, what, slot):
        """Pull or insert a card, wait for pciehp to act, and return the functions that it has removed or added."""
        devices = self.kernel.devices.by_address
        before = set(devices)
        self.inject(what, slot)
        assert await wait_until(lambda: devices.keys() != before and not self.kernel.slots[slot].is_busy, _TIMEOUT_S)
        return frozenset(before ^ devices.keys())

    async def bind_driver(self, address, name):
        device = self.kernel.devices.by_address[address]
        device.function.spec = msgspec.structs.replace(device.function.spec, driver=DriverSpec(name=name))
        assert await self.kernel.driver_core.bind(device, name)

    @contextlib.asynccontextmanager
    async def recovering(self, address, *, contained=False):
        """Raise an error at an endpoint. The kernel's recovery waits for the driver until the block ends.

        Without `contained` the error is non-fatal, so that no register of the port shows the recovery.
        """
        await self.bind_driver(address, "nvme")
        async with self.kernel.devices.by_address[address].device_lock:
            if contained:
                self.inject(Injection.DPC, address)
            else:
                self.inject(Injection.ERROR, address, names=("CmpltTO",), severity="nonfatal")
            assert await wait_until(lambda: not self.kernel.recovery.is_idle, _TIMEOUT_S)
            yield
        assert await wait_until(lambda: self.kernel.recovery.is_idle, _TIMEOUT_S)

    @contextlib.asynccontextmanager
    async def pciehp_busy(self, slot):
        """Keep pciehp busy, as another program's bus reset does. An unbind completes only after the block."""
        async with self.kernel.slots[slot].ignoring_link_changes():
            yield
        await self.wait_until_idle()

    @contextlib.asynccontextmanager
    async def changes_blocked(self, slot):
        """Start a rescan of a slot that lasts until the block ends. Later changes of the slot wait for it."""
        async with self.kernel.devices._rescan_remove_lock:  # as a removal elsewhere that waits for a driver
            assert not await self.kernel.rescan(slot)
            yield
        await self.wait_until_idle()

    def drop_queued_change(self, slot):
        """Drop the last change of a slot, which waits for an earlier one. That queue dies with the fabric."""
        self.kernel._slot_changes[slot][1].cancel()

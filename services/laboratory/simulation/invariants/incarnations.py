"""Check that every action reaches the kernel device for which it was decided (P12).

A lease is decided for the devices that the kernel has when it is granted, and a second stage only for those that the
kernel has failed to recover. A hold decides anew whenever it continues after its tool. A device that Holdfast has had
enumerated belongs to the lease that asked for it.
"""

from collections.abc import Callable, Iterator
from typing import Final

from holdfast.services.laboratory.simulation.kernel.devices import KernelDeviceList, KernelPciDevice
from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Lease, Priority, Role
from holdfast.shared.protocol.requests import Cause

_BAR_ADDRESSES: Final = range(0x10, 0xFF00_0000)  # other values are written while a BAR is sized


class IncarnationMonitor:
    """Compares each action of Holdfast with the ground truth. It never reads the incarnations that a lease stores."""

    def __init__(self, devices: KernelDeviceList, list_leases: Callable[[], list[Lease]]) -> None:
        self.violations: dict[Violation, None] = {}
        self._devices = devices
        self._list_leases = list_leases
        self._decided: dict[str, set[KernelPciDevice]] = {}  # by lease id
        self._last_sequence: dict[str, tuple[int, int]] = {}

    def follow_leases(self, failpoint: str) -> None:
        """Record the devices of new leases. Call this at every failpoint."""
        for lease in self._list_leases():
            sequence = lease.token, lease.last_sequence
            has_procedure_started = lease.last_sequence and self._last_sequence.get(lease.id) != sequence
            self._last_sequence[lease.id] = sequence
            continues = lease.priority is Priority.HOLD and (has_procedure_started or failpoint == "recovery.started")
            if lease.id not in self._decided and lease.requested_by:  # a power-off: its card is meant to be removed
                for device in self._devices.devices_below(lease.port):
                    device.is_doomed = True
            if lease.id not in self._decided or continues:
                devices = self._devices.by_address.values()
                is_second_stage = lease.cause == Cause.SECOND_STAGE
                self._decided[lease.id] = {
                    item for item in devices if not is_second_stage or item.was_recovered or item.address == lease.port
                }

    def note_addition(self, device: KernelPciDevice) -> None:
        """Record a device that the kernel has just added."""
        if self._devices.own_scans:
            for decided in self._decided.values():
                decided.add(device)

    def check_action(self, action: str, device: KernelPciDevice, lease_id: str | None = None) -> None:
        """Record a violation if the lease of the action, or else one above the device, was decided for another one."""
        bridges = self._devices.path_to_root(device)
        if action == "a removal" and any(above.was_disturbed for above in bridges):
            return  # a switch that was pulled takes everything below it along
        path = {above.address for above in bridges}
        covering = [lease.id for lease in self._list_leases() if lease.port in path and lease.role is not Role.KERNEL]
        for lease in [lease_id] if lease_id in self._decided else covering:
            if device not in self._decided.get(lease or "", {device}):
                self.violations[
                    Violation(
                        Harm.WRONG_DEVICE,
                        f"P12: {action} has reached {device.address}, which the kernel had added since",
                    )
                ] = None

    def check_write(self, address: Address, offset: int, data: bytes) -> None:
        """Check a config write before the hardware applies it."""
        device = self._devices.by_address.get(address)
        if device is None or not self._devices.function_responds(address):
            return
        value = int.from_bytes(data, "little")
        before = int.from_bytes(self._devices.machine.read(address, offset, len(data)), "little")
        if device.function.spec.is_bridge:
            for action, target in self._list_bridge_actions(device, offset, value, before):
                self.check_action(action, target)
            return
        self.check_action("a write", device)
        is_address = offset == reg.BAR[0].offset and value in _BAR_ADDRESSES
        # Sizing puts back whatever the BAR had, which after a reset is its default.
        if is_address and value not in {self._devices.get_assigned_bar(address), *device.function.spec.bar_defaults}:
            self.violations[
                Violation(Harm.LOST_CARD, f"P12: {address} has got another address than the kernel had assigned")
            ] = None

    def _list_bridge_actions(
        self, bridge: KernelPciDevice, offset: int, value: int, before: int
    ) -> Iterator[tuple[str, KernelPciDevice]]:
        """Yield the devices that a write resets or restores. Masks and their undoing belong to the hardware."""
        express = bridge.function.caps.express
        link_down_bits = {
            reg.BRIDGE_CONTROL.offset: int(reg.BridgeControl.SECONDARY_BUS_RESET),
            express + reg.LINK_CONTROL.offset: int(reg.LinkControl.LINK_DISABLE),
            express + reg.SLOT_CONTROL.offset: int(reg.SlotControl.POWER_OFF),
        }
        if value & ~before & link_down_bits.get(offset, 0):
            yield from (("a reset", item) for item in (bridge, *self._devices.devices_below(bridge.address)))
        elif reg.BAR[0].offset <= offset < reg.BRIDGE_CONTROL.offset and value != before:
            yield "a restore", bridge

"""Check P1 and P8 at the registers, by inspecting every config write before the hardware applies it.

Neither events nor the ledger are consulted, only the Slot Control register of each slot at that instant.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.pcie import Address, Function, Topology
from holdfast.shared.pcie import registers as reg

ConfigReader = Callable[[Address, int, int], bytes]

_MASKED_ENABLES: Final = int(reg.MASKED_SLOT_ENABLES)


class ConfigWriteMonitor:
    """Inspects config writes and records violations. `reset_count` counts the writes that set a reset bit."""

    def __init__(
        self,
        topology: Topology,
        read: ConfigReader,
        find_pciehp: Callable[[Address], Collection[Address]] = lambda _: (),
    ) -> None:
        """Create a monitor. `read` accesses config space directly, bypassing the services.

        `find_pciehp` returns the slots at and below a port to which a kernel has pciehp bound.
        """
        self._find_pciehp = find_pciehp
        self.violations: list[Violation] = []
        self.reset_count = 0
        self.being_removed: set[Address] = set()  # ports losing their card faster than a service can notice
        # Slots without presence pins that an operator has escalated. Only a reset tells a dead link from no card.
        self.probed_slots: set[Address] = set()
        self._topology = topology
        self._read = read

    def __call__(self, address: Address, offset: int, data: bytes) -> None:
        """Check one write."""
        function = self._topology.find(address)
        if function is None or not self._is_reset_write(function, offset, int.from_bytes(data, "little")):
            return
        self.reset_count += 1
        may_be_empty = function.address in self.being_removed or function.address in self.probed_slots
        if not may_be_empty and self._is_reset_of_empty_slot(function, offset):
            self.violations.append(Violation(Harm.NONE, f"P8: {function.address} was reset although its slot is empty"))
        for slot in self._unmasked_slots(function):
            self.violations.append(
                Violation(Harm.LOST_CARD, f"P1: {function.address} was reset while slot {slot} was not masked")
            )

    def _is_reset_write(self, function: Function, offset: int, value: int) -> bool:
        """Return whether the write takes the link down, or releases a containment."""
        rising = [(reg.BRIDGE_CONTROL, int(reg.BridgeControl.SECONDARY_BUS_RESET))] if function.kind.is_bridge else []
        if function.is_port:
            rising.append((reg.LINK_CONTROL, int(reg.LinkControl.LINK_DISABLE)))
            if function.has_register(reg.DPC_STATUS) and offset == function.register_offset(reg.DPC_STATUS):
                return bool(value & reg.DpcStatus.TRIGGER and (self._read_register(function, reg.DPC_STATUS) or 0) & 1)
        return any(
            function.has_register(register)
            and offset == function.register_offset(register)
            and value & bit
            and not (self._read_register(function, register) or 0) & bit
            for register, bit in rising
        )

    def _is_reset_of_empty_slot(self, port: Function, offset: int) -> bool:
        """Return whether this is a bus reset of a slot without presence or a link, although it is not contained."""
        status = self._read_register(port, reg.SLOT_STATUS) if port.slot_capabilities is not None else None
        is_contained = (
            port.has_register(reg.DPC_STATUS)
            and (self._read_register(port, reg.DPC_STATUS) or 0) & reg.DpcStatus.TRIGGER
        )
        is_bus_reset = offset == port.register_offset(reg.BRIDGE_CONTROL) if port.kind.is_bridge else False
        if not is_bus_reset or status is None or is_contained:
            return False
        has_link = (self._read_register(port, reg.LINK_STATUS) or 0) & reg.LinkStatus.LINK_ACTIVE
        return not (status & reg.SlotStatus.PRESENCE or has_link)

    def _unmasked_slots(self, port: Function) -> Iterator[Address]:
        """Yield the responding slots at and below the port that would mistake the reset for a removal."""
        for slot in (below for below in self._topology.subtree(port.address) if below.hotplug_capable):
            control = self._read_register(slot, reg.SLOT_CONTROL)
            if control is not None and (control & _MASKED_ENABLES or slot.address in self._find_pciehp(port.address)):
                yield slot.address

    def _read_register(self, function: Function, register: reg.Register) -> int | None:
        """Read a register, or return None if the function does not respond."""
        data = self._read(function.address, function.register_offset(register), register.width)
        return None if data == b"\xff" * register.width else int.from_bytes(data, "little")

"""Check P2 at the registers: each error mask that Holdfast has set is gone at the end of a run, without exception."""

from collections.abc import Iterator
from typing import Final

from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.services.machine.machine import Machine
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg

_SURPRISE_DOWN: Final = int(reg.Uncorrectable.SURPRISE_DOWN)
# Each register of a port that a lease masks, the bits that it changes there, and their value while they are masked.
_MASKS: Final = (
    (reg.UNCORRECTABLE_MASK, _SURPRISE_DOWN, _SURPRISE_DOWN),
    (reg.DPC_CONTROL, int(reg.DpcControl.TRIGGER_ON_FATAL | reg.DpcControl.TRIGGER_ON_NONFATAL), 0),
    (reg.COMMAND, int(reg.Command.SERR), 0),
    (reg.BRIDGE_CONTROL, int(reg.BridgeControl.SERR), 0),
    (reg.DEVICE_CONTROL, int(reg.DeviceControl.NONFATAL_REPORTING | reg.DeviceControl.FATAL_REPORTING), 0),
)


class MaskMonitor:
    """Learns from the fabric's writes which bits it masks. It consults neither the ledger nor any event."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._originals: dict[tuple[Address, reg.Register, int], int] = {}

    def note_write(self, address: Address, offset: int, data: bytes) -> None:
        """Inspect a write before the hardware applies it."""
        port = self._machine.find_reachable(address)
        if port is None or not port.spec.is_port:
            return
        for register, bits, masked in _MASKS:
            base = getattr(port.caps, register.capability) if register.capability else 0
            if (register.capability and not base) or offset != base + register.offset:
                continue
            current = port.get_register(register) & bits
            if current != masked and int.from_bytes(data, "little") & bits == masked:
                self._originals.setdefault((address, register, bits), current)

    def list_remaining_masks(self) -> Iterator[Violation]:
        """Yield each of these bits that does not have its original value, on a port that responds."""
        responding = frozenset(self._machine.enumerate_addresses())
        for (address, register, bits), original in self._originals.items():
            port = self._machine.find_reachable(address) if address in responding else None
            if port is not None and (value := port.get_register(register) & bits) != original:
                yield Violation(
                    Harm.STUCK_MASK,
                    f"P2: the bits {bits:#x} of {register.name} of {address} are {value:#x}, and were {original:#x}",
                )

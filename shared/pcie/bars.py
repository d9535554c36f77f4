"""Decode Base Address Registers (PCIe r6.2 §7.5.1.2.1). No I/O."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from . import registers as reg

_IO = 0x1
_64_BIT = 0x4
_IO_TYPE_BITS = 0x3
_MEMORY_TYPE_BITS = 0xF
ROM_ADDRESS_BITS: Final = 0xFFFF_F800  # §7.5.1.2.4
MEMORY_WINDOW_REGISTERS: Final = (
    reg.MEMORY_BASE, reg.MEMORY_LIMIT,
    reg.PREFETCHABLE_BASE, reg.PREFETCHABLE_LIMIT, reg.PREFETCHABLE_BASE_UPPER, reg.PREFETCHABLE_LIMIT_UPPER,
)  # fmt: skip


class Bar(NamedTuple):
    """One BAR, with both halves if it has two."""

    address: int
    type_bits: int = 0

    @property
    def is_io(self) -> bool:
        """Whether it is in I/O space."""
        return bool(self.type_bits & _IO)

    @property
    def size(self) -> int:
        """Its size, if it was read after all ones had been written. 0: it is not implemented."""
        return self.address & -self.address


def decode_bars(values: Sequence[int]) -> dict[int, Bar]:
    """Decode consecutive registers, and return the BARs by number. An upper half has no entry."""
    bars = {}
    remaining = iter(enumerate(values))
    for index, value in remaining:
        type_bits = value & (_IO_TYPE_BITS if value & _IO else _MEMORY_TYPE_BITS)
        upper = next(remaining, (0, 0))[1] if type_bits & _64_BIT else 0
        bars[index] = Bar(upper << 32 | value ^ type_bits, type_bits)
    return bars

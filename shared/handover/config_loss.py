"""Decide whether a function has lost its configuration. The watchdog uses this, so it imports nothing of Holdfast.

A reset need not clear a BAR: Marvell's 88SE9125 starts with 0x00900000. So an address counts only if it is the one that
the kernel has assigned, or lies in a window of the port above. The windows are bus addresses like the BARs, and the
kernel's addresses are not on a host whose bridge translates them.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

_MEMORY_SPACE: Final = 0x2  # in Command
# PCIe r6.2 §7.5.1.2.1
_IO: Final = 0x1
_IO_TYPE_BITS: Final = 0x3
_MEMORY_TYPE_BITS: Final = 0xF
_64_BIT: Final = 0x4
_LOWER_DWORD: Final = 0xFFFF_FFFF


class ValidAddresses(NamedTuple):
    """The addresses that a function's memory BARs can have, as far as they are known. By default, any address."""

    assigned: Collection[int] = ()
    windows: Collection[range] = ()

    def includes(self, address: int) -> bool:
        """Return whether a memory BAR with this address is configured."""
        if not address or not (self.assigned or self.windows):
            return bool(address)
        is_assigned = any((address ^ start) & _LOWER_DWORD == 0 for start in self.assigned)
        return is_assigned or any(address in window for window in self.windows)


ANY_ADDRESS: Final = ValidAddresses()


def decode_memory_window(base: int, limit: int, upper_base: int = 0, upper_limit: int = 0) -> range:
    """Return the addresses that a bridge's Base and Limit registers describe (§7.5.1.3.8)."""
    return range(upper_base << 32 | (base & 0xFFF0) << 16, (upper_limit << 32 | limit << 16 | 0xF_FFFF) + 1)


def decode_windows(registers: Sequence[int]) -> tuple[range, ...]:
    """Return a port's memory windows from its six Base and Limit registers; none if they were never set."""
    windows = (decode_memory_window(*registers[:2]), decode_memory_window(*registers[2:]))
    return tuple(window for window in windows if window and window.start)


def iter_memory_addresses(bars: Sequence[int]) -> Iterator[int]:
    """Yield the address in each memory BAR among these consecutive registers."""
    remaining = iter(bars)
    for bar in remaining:
        if not bar & _IO:
            upper_half = next(remaining, 0) if bar & _64_BIT else 0
            yield upper_half << 32 | bar & ~_MEMORY_TYPE_BITS


def has_address(bars: Sequence[int], valid: ValidAddresses = ANY_ADDRESS) -> bool:
    """Return whether any of these consecutive BARs is configured. I/O BARs count only if no memory BAR shows."""
    addresses = list(iter_memory_addresses(bars))
    if any(map(valid.includes, addresses)):
        return True
    has_memory_bar = any(addresses) or any(bar and not bar & _IO for bar in bars)
    return not has_memory_bar and any(bar & ~_IO_TYPE_BITS for bar in bars)


def has_lost_config(
    command: int, bars: Sequence[int], valid: ValidAddresses = ANY_ADDRESS, *, must_decode: bool = False
) -> bool:
    """Return whether a function is as a reset leaves it. A driver may disable decoding, but does not clear the BARs.

    `must_decode`: its driver is known to keep decoding on, so the BARs prove nothing. If the kernel resets a function
    whose link is down, it cannot save its state, and may restore the one from before the driver's probe.
    """
    return not command & _MEMORY_SPACE and (must_decode or not has_address(bars, valid))

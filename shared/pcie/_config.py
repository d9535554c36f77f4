"""A model of a function's 4 KiB config space with per-bit access rules, and its `lspci -xxxx` text form."""

from collections.abc import Iterator
from typing import Final

from .registers import CONFIG_SPACE_SIZE, Register


class SimulatedConfigSpace:
    """A register file of 4096 bytes, little endian (§7.2).

    Software uses `write`, which changes only the bits that the register table makes writable. Hardware uses `set`,
    which may change any bit. Bits that belong to no register are read-only and read as zero.
    """

    __slots__ = ("_power_on", "_rw", "_rw1c", "_sticky", "_value", "reset_count")

    def __init__(self) -> None:
        self.reset_count = 0
        self._value = bytearray(CONFIG_SPACE_SIZE)
        self._power_on = bytearray(CONFIG_SPACE_SIZE)
        self._rw = bytearray(CONFIG_SPACE_SIZE)
        self._rw1c = bytearray(CONFIG_SPACE_SIZE)
        self._sticky = bytearray(CONFIG_SPACE_SIZE)

    def add_register(self, register: Register, value: int = 0, base: int = 0) -> None:
        """Add a register at `base` plus its offset, with its power-on value."""
        offset = base + register.offset
        width = register.width
        for array, bits in (
            (self._value, value),
            (self._power_on, value),
            (self._rw, register.rw),
            (self._rw1c, register.rw1c),
            (self._sticky, register.sticky),
        ):
            _put_field(array, offset, width, bits)

    def make_writable(self, offset: int, width: int, bits: int) -> None:
        """Make these bits writable by software too. They are zero at power-on and after a hot reset."""
        added = bits & ~_get_field(self._rw, offset, width)
        for array in (self._value, self._power_on):
            _put_field(array, offset, width, _get_field(array, offset, width) & ~added)
        _put_field(self._rw, offset, width, _get_field(self._rw, offset, width) | added)
        _put_field(self._sticky, offset, width, _get_field(self._sticky, offset, width) & ~bits)

    def resize_bar(self, offset: int, size: int) -> None:
        """Make a 32-bit BAR decode `size` bytes. The address bits below that size become read-only zeros."""
        address_bits = -size & 0xFFFF_FFFF
        _put_field(self._rw, offset, 4, address_bits)
        _put_field(self._value, offset, 4, _get_field(self._value, offset, 4) & address_bits)

    def read(self, offset: int, width: int) -> int:
        """Return `width` bytes as an integer."""
        assert 0 <= offset <= CONFIG_SPACE_SIZE - width, "the register leaves the config space"
        return int.from_bytes(self._value[offset : offset + width], "little")  # the most frequent call of a simulation

    def write_as_software(self, offset: int, width: int, value: int) -> None:
        """Write as software does: RW bits take the value, RW1C bits are cleared by a one, and others stay."""
        rw = _get_field(self._rw, offset, width)
        cleared = value & _get_field(self._rw1c, offset, width)
        before = _get_field(self._value, offset, width)
        _put_field(self._value, offset, width, (before & ~rw & ~cleared) | (value & rw))

    def set_as_hardware(self, offset: int, width: int, value: int) -> None:
        """Set every bit, as hardware does."""
        _put_field(self._value, offset, width, value)

    def hot_reset(self) -> None:
        """Reset the writable bits to their power-on values, except the sticky ones (§6.6.1)."""
        reset_bits = (_as_int(self._rw) | _as_int(self._rw1c)) & ~_as_int(self._sticky)
        value = (_as_int(self._value) & ~reset_bits) | (_as_int(self._power_on) & reset_bits)
        self._value[:] = value.to_bytes(CONFIG_SPACE_SIZE, "little")
        self.reset_count += 1

    def to_bytes(self, offset: int = 0, length: int = CONFIG_SPACE_SIZE) -> bytes:
        """Return a range of the config space as bytes; by default all 4096."""
        return bytes(self._value[offset : offset + length])


def _get_field(array: bytearray, offset: int, width: int) -> int:
    assert 0 <= offset <= CONFIG_SPACE_SIZE - width, f"offset {offset:#x} with {width} bytes leaves the config space"
    return int.from_bytes(array[offset : offset + width], "little")


def _put_field(array: bytearray, offset: int, width: int, value: int) -> None:
    assert 0 <= offset <= CONFIG_SPACE_SIZE - width, f"offset {offset:#x} with {width} bytes leaves the config space"
    array[offset : offset + width] = (value & ((1 << 8 * width) - 1)).to_bytes(width, "little")


def _as_int(array: bytearray) -> int:
    return int.from_bytes(array, "little")


# --- The format of `lspci -xxxx`: lines with an offset and up to sixteen bytes, in hexadecimal ---

_BYTES_PER_LINE: Final = 16


def format_hex_dump(image: bytes) -> Iterator[str]:
    """Yield the lines of a hex dump of the image."""
    return (
        f"{offset:02x}: {image[offset : offset + _BYTES_PER_LINE].hex(' ')}"
        for offset in range(0, len(image), _BYTES_PER_LINE)
    )


def parse_hex_dump(text: str) -> bytes:
    """Parse a hex dump into 4096 bytes, of which missing ones are zero. Raises ValueError for a bad line."""
    image = bytearray(CONFIG_SPACE_SIZE)
    for row in text.splitlines():
        offset_text, _, hex_bytes = row.partition(":")
        try:
            offset = int(offset_text, 16)
            values = bytes.fromhex(hex_bytes)
        except ValueError:
            raise ValueError(f"{row!r} is not a line of `lspci -xxxx` output") from None
        if not 0 <= offset <= CONFIG_SPACE_SIZE - len(values):
            raise ValueError(f"{row!r} is outside config space")
        image[offset : offset + len(values)] = values
    return bytes(image)

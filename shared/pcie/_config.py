"""A function's 4 KiB of configuration space: as hardware sees it, with what software may do to each bit, and as text."""

from collections.abc import Iterator
from typing import Final

from .registers import CONFIG_SPACE_SIZE, Register


class ConfigSpace:
    """A register file of 4096 bytes, little endian (§7.2).

    Software comes in through `write` and changes only what the register table lets it change; hardware comes in
    through `set` and may change anything. Bits that no register claims are read-only and read as zero.
    """

    __slots__ = ("_power_on", "_rw", "_rw1c", "_sticky", "_value")

    def __init__(self) -> None:
        self._value = bytearray(CONFIG_SPACE_SIZE)
        self._power_on = bytearray(CONFIG_SPACE_SIZE)
        self._rw = bytearray(CONFIG_SPACE_SIZE)
        self._rw1c = bytearray(CONFIG_SPACE_SIZE)
        self._sticky = bytearray(CONFIG_SPACE_SIZE)

    def place(self, register: Register, value: int = 0, base: int = 0) -> None:
        """Put a register at `base` + its offset, with its value at power-on."""
        offset, width = base + register.offset, register.width
        for store, bits in (
            (self._value, value),
            (self._power_on, value),
            (self._rw, register.rw),
            (self._rw1c, register.rw1c),
            (self._sticky, register.sticky),
        ):
            _put(store, offset, width, bits)

    def give(self, offset: int, width: int, bits: int) -> None:
        """Let software write these bits too. They are zero at power-on, and after a hot reset."""
        new = bits & ~_get(self._rw, offset, width)
        for store in (self._value, self._power_on):
            _put(store, offset, width, _get(store, offset, width) & ~new)
        _put(self._rw, offset, width, _get(self._rw, offset, width) | new)
        _put(self._sticky, offset, width, _get(self._sticky, offset, width) & ~bits)

    def read(self, offset: int, width: int) -> int:
        """Return `width` bytes as a number."""
        return _get(self._value, offset, width)

    def write(self, offset: int, width: int, value: int) -> None:
        """Write as software does: RW bits take the value, RW1C bits are cleared where it is one, others stay."""
        rw = _get(self._rw, offset, width)
        cleared = value & _get(self._rw1c, offset, width)
        before = _get(self._value, offset, width)
        _put(self._value, offset, width, (before & ~rw & ~cleared) | (value & rw))

    def set(self, offset: int, width: int, value: int) -> None:
        """Set every bit, as hardware does."""
        _put(self._value, offset, width, value)

    def hot_reset(self) -> None:
        """Give writable bits their power-on values; sticky ones stay (§6.6.1), and so do those hardware drives."""
        fall_back = (_all(self._rw) | _all(self._rw1c)) & ~_all(self._sticky)
        value = (_all(self._value) & ~fall_back) | (_all(self._power_on) & fall_back)
        self._value[:] = value.to_bytes(CONFIG_SPACE_SIZE, "little")

    def image(self, offset: int = 0, length: int = CONFIG_SPACE_SIZE) -> bytes:
        """Return these bytes, or all 4096."""
        return bytes(self._value[offset : offset + length])


def _get(store: bytearray, offset: int, width: int) -> int:
    assert 0 <= offset <= CONFIG_SPACE_SIZE - width, f"offset {offset:#x} with {width} bytes leaves the config space"
    return int.from_bytes(store[offset : offset + width], "little")


def _put(store: bytearray, offset: int, width: int, value: int) -> None:
    assert 0 <= offset <= CONFIG_SPACE_SIZE - width, f"offset {offset:#x} with {width} bytes leaves the config space"
    store[offset : offset + width] = (value & ((1 << 8 * width) - 1)).to_bytes(width, "little")


def _all(store: bytearray) -> int:
    return int.from_bytes(store, "little")


# --- As `lspci -xxxx` writes it: rows of an offset and up to sixteen bytes, in hexadecimal ---

_ROW: Final = 16  # bytes


def to_rows(image: bytes) -> Iterator[str]:
    """Yield all bytes, row by row."""
    return (f"{at:02x}: {image[at : at + _ROW].hex(' ')}" for at in range(0, len(image), _ROW))


def from_rows(text: str) -> bytes:
    """Return all 4096 bytes; those that no row has are zero. Raises ValueError, naming the row that is none."""
    image = bytearray(CONFIG_SPACE_SIZE)
    for row in text.splitlines():
        offset, _, held = row.partition(":")
        try:
            at, values = int(offset, 16), bytes.fromhex(held)
        except ValueError:
            raise ValueError(f"{row!r} is not a line of `lspci -xxxx` output") from None
        if not 0 <= at <= CONFIG_SPACE_SIZE - len(values):
            raise ValueError(f"{row!r} is outside config space")
        image[at : at + len(values)] = values
    return bytes(image)

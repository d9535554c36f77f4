"""Look up registers and bits by the names used in files, such as `slot_control.hotplug_interrupt_enable`."""

from enum import IntFlag
from typing import Final

from . import registers as reg

# Registers that share a flag class, so that it cannot be derived from their name.
_SHARED_FLAG_CLASSES: Final[dict[str, type[IntFlag]]] = {
    "uncorrectable_status": reg.Uncorrectable,
    "uncorrectable_mask": reg.Uncorrectable,
    "uncorrectable_severity": reg.Uncorrectable,
    "correctable_status": reg.Correctable,
    "correctable_mask": reg.Correctable,
}
REGISTERS_BY_NAME: Final = {name.lower(): value for name, value in vars(reg).items() if isinstance(value, reg.Register)}


def get_register_bits(register: str) -> dict[str, int]:
    """Return the bits of a register by lower-case name, or an empty dict if it has no named bits."""
    flags = _SHARED_FLAG_CLASSES.get(register) or getattr(
        reg, "".join(part.capitalize() for part in register.split("_")), None
    )
    if not isinstance(flags, type) or not issubclass(flags, IntFlag):
        return {}
    return {bit.name.lower(): int(bit) for bit in flags if bit.name is not None}

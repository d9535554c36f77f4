"""Decide whether an enumeration shows that a function is back."""

from enum import Enum, auto
from typing import Final

from holdfast.shared.kernel_log.logged import FunctionFound

_ALL_ONES_CLASS: Final = "ffffff"
_NO_CLASS: Final = "000000"
_PLACEHOLDER_IDS: Final = "1000:02b2"  # a Broadcom switch answers with these for a card that is absent
_BRIDGE_CLASS: Final = "0604"
# For a log that does not begin with the boot.
_BASE_CLASS_BY_DRIVER: Final = {"nvme": "01", "nvidia": "03"}


class Enumerated(Enum):
    """The result of comparing an enumerated device with the one that was lost at its address."""

    SAME = auto()  # or its replacement
    OTHER = auto()
    NOTHING_REAL = auto()


def compare_enumerations(
    found: FunctionFound, before: FunctionFound | None, driver: str, *, was_removed: bool
) -> Enumerated:
    """Compare an enumeration with the last one of the function that worked, or else with the driver that it had."""
    if found.class_code == _ALL_ONES_CLASS or found.ids == _PLACEHOLDER_IDS:
        return Enumerated.NOTHING_REAL
    if before is not None:
        # After a removal, a card of the same class is a replacement, or an FPGA with a new image.
        is_same = found.class_code == before.class_code and (was_removed or found.ids == before.ids)
        return Enumerated.SAME if is_same else Enumerated.OTHER
    if found.class_code == _NO_CLASS:
        return Enumerated.OTHER
    fits_driver = found.class_code.startswith(_BASE_CLASS_BY_DRIVER.get(driver, ""))
    is_new_bridge = bool(driver) and found.class_code.startswith(_BRIDGE_CLASS)
    return Enumerated.SAME if fits_driver and not is_new_bridge else Enumerated.OTHER

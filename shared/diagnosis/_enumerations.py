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
    """What the kernel has found at the address of a function."""

    SAME = auto()
    OTHER_MODEL = auto()  # of the same class, as after a replacement or an FPGA load
    OTHER_KIND = auto()
    NOTHING_REAL = auto()


def compare_enumerations(found: FunctionFound, before: FunctionFound | None, driver: str) -> Enumerated:
    """Compare an enumeration with the last one of the function that worked, or else with the driver that it had."""
    if before is not None and (found.ids, found.class_code) == (before.ids, before.class_code):
        return Enumerated.NOTHING_REAL if found.class_code == _ALL_ONES_CLASS else Enumerated.SAME
    if found.class_code in {_ALL_ONES_CLASS, _NO_CLASS} or found.ids == _PLACEHOLDER_IDS:
        return Enumerated.NOTHING_REAL
    if before is not None:
        return Enumerated.OTHER_MODEL if found.class_code == before.class_code else Enumerated.OTHER_KIND
    fits_driver = found.class_code.startswith(_BASE_CLASS_BY_DRIVER.get(driver, ""))
    is_new_bridge = bool(driver) and found.class_code.startswith(_BRIDGE_CLASS)
    return Enumerated.SAME if fits_driver and not is_new_bridge else Enumerated.OTHER_KIND

"""Name where the drives below a slot are, which decides how long its presence may be lost."""

from enum import Enum, auto


class DrivePlace(Enum):
    """Where the storage devices below a slot are."""

    NONE = auto()
    ON_CARD = auto()
    IN_BAYS = auto()  # of a switch in the slot

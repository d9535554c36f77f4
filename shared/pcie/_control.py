"""Who controls a port: Holdfast's services, or the host's kernel."""

from enum import Enum, auto
from typing import NamedTuple


class Owner(Enum):
    """The software that reacts to one kind of event of a port."""

    KERNEL = auto()
    HOLDFAST = auto()


class Control(NamedTuple):
    """Who decides on a port's hotplug events, and who recovers from its AER and DPC errors."""

    hotplug: Owner
    errors: Owner

    @property
    def is_protected(self) -> bool:
        """Whether this is the division of mode protect."""
        return self == (Owner.HOLDFAST, Owner.KERNEL)

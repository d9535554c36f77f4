"""What hotplug's facts carry: link, slot and device."""

from shared.pcie import Address, Identity
from shared.protocol.requests import Channel, SlotState

from ._fact import FactData, Ignored


class SlotData(FactData, frozen=True):
    """A slot by its number."""

    slot: int


class LinkDown(SlotData, frozen=True):
    """Hotplug observed the link of an occupied slot down. The card may still be kept. `presence`: present, absent or unknown."""

    presence: str


class LinkUp(FactData, frozen=True):
    """Hotplug observed the link of a slot up."""

    why: str


class SlotChanged(SlotData, frozen=True, rename={"before": "from"}):
    """A slot changed its state."""

    before: SlotState
    to: SlotState
    why: str


class SlotDeferred(SlotData, frozen=True):
    """Events that hotplug leaves latched (Slot Status bits), and by which row of its decision table."""

    why: str
    latched: int | None = None
    row: str | None = None
    fatal: bool = False  # a fatal error is pending, which aer may not have heard of


class SlotIgnored(SlotData, frozen=True):
    """Events (Slot Status bits) that changed nothing."""

    latched: int
    reason: Ignored
    why: str


class SlotButton(SlotData, frozen=True):
    """The attention button was pressed; `state` is that of the slot after it."""

    state: SlotState


class SlotPowerFault(SlotData, frozen=True):
    """A power fault, whether it asserted again when cleared, and whether the slot can be switched off."""

    lasts: bool
    power_controller: bool | None = None
    why: str | None = None


class SlotLatch(SlotData, frozen=True):
    """The slot's latch was opened or closed."""

    open: bool
    state: SlotState


class SlotNotReady(FactData, frozen=True):
    """A card failed to come up."""

    why: str


class SlotReconciled(SlotData, frozen=True):
    """Slot Control bits that were set again."""

    set: int
    why: str


class DeviceData(FactData, frozen=True):
    """A registered function; `generation` counts its registrations."""

    function: Address
    generation: int


class DeviceAdded(DeviceData, frozen=True):
    """A function was registered; `driver` is None where none was bound."""

    why: str
    identity: Identity
    driver: str | None


class DeviceRemoved(DeviceData, frozen=True):
    """A function was removed, or its slot was powered off."""

    why: str


class DeviceKept(DeviceData, frozen=True):
    """After a lease or a link flap, the same device still responds."""

    why: str


class DeviceRebound(DeviceData, frozen=True):
    """A function's driver was bound again."""

    driver: str | None


class DeviceChannel(DeviceData, frozen=True, rename={"before": "from"}):
    """The I/O channel state of a device changed."""

    why: str
    before: Channel
    to: Channel

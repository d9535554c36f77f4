"""Requests for a slot, which hotplug or the kernel service answers."""

from enum import StrEnum

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol._base import Message, Refused


class SlotState(StrEnum):
    """States of a slot (docs/design/architecture.md#hotplug)."""

    OFF = "off"
    BLINKING_ON = "blinking_on"
    POWER_ON = "power_on"
    ON = "on"
    BLINKING_OFF = "blinking_off"
    POWER_OFF = "power_off"


class SlotRequest(Message, frozen=True):
    """Power a slot on or off, or read its status. The subject selects the operation and the port.

    `overrides`: for a power-off, as in `fabric.Open`. `requested_by` names the user to those who have to wait.
    """

    overrides: tuple[str, ...] = msgspec.field(default=(), name="despite")
    requested_by: str = msgspec.field(default="operator", name="by")

    def __post_init__(self) -> None:
        self.confine_to_line("requested_by")


class SlotReport(Message, frozen=True, tag="slot"):
    """The state of a slot, as reported by the hotplug service."""

    port: Address
    slot_number: int
    state: SlotState
    devices: tuple[Address, ...] = ()
    lease: str | None = None


class SlotReports(Message, frozen=True, tag="slots"):
    """All slots of the replying service."""

    slots: tuple[SlotReport, ...]


SlotReply = SlotReport | Refused
SlotStatusReply = SlotReport | SlotReports | Refused

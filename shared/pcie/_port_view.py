"""What the registers of a port say, each question answered once for all who ask: services, recovery and the console.

Presence Detect State is in-band *or* out-of-band (PCIe r6.2 §7.5.3.11). In-band presence follows the link, so while the
port is contained, disabled, in reset or without power, PDS = 0 means nothing; unless in-band presence is disabled (Slot
Control bit 14, §7.5.3.10), when the bit is wired to the card itself and is always to be believed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from . import registers as r
from ._address import Address
from ._answer import Value, answered
from ._topology import Function

_LINK: Final = (r.BRIDGE_CONTROL, r.LINK_CONTROL, r.LINK_STATUS)
_SLOT: Final = (r.SLOT_CONTROL, r.SLOT_STATUS)
_DPC: Final = (r.DPC_CAPABILITIES, r.DPC_STATUS)
_ERRORS: Final = (r.UNCORRECTABLE_STATUS, r.UNCORRECTABLE_MASK, r.UNCORRECTABLE_SEVERITY)
GIGATRANSFERS: Final = {1: "2.5", 2: "5", 3: "8", 4: "16", 5: "32", 6: "64"}  # LINK_SPEED, in GT/s per lane (§7.5.3.6)
# Any of these tells hotplug that a card has come or gone. Linux enables the button instead of presence where there is one.
_TELLS: Final = r.SLOT_MASKED | r.SlotControl.ATTENTION_BUTTON_ENABLE
SLOT_CHANGES: Final = r.SlotStatus.PRESENCE_CHANGED | r.SlotStatus.LINK_STATE_CHANGED  # latched bits of Slot Status


class Presence(StrEnum):
    """Whether a card is in the slot."""

    PRESENT = "present"
    ABSENT = "absent"
    UNKNOWN = "unknown"  # there is no slot to ask, or no presence means nothing now


def port_registers(bridge: Function, *, errors: bool = False) -> tuple[r.Register, ...]:
    """Return what a PortView of `bridge` is made of; with `errors` also what says that a fatal error is pending."""
    registers = [register for register in _LINK if bridge.has(register)]
    registers += _SLOT if bridge.slot is not None else ()
    registers += _DPC if bridge.capabilities.dpc else ()
    if errors and bridge.capabilities.aer:
        registers += _ERRORS
        registers += (r.ROOT_ERROR_STATUS,) if bridge.kind.receives_errors else ()
    return tuple(registers)


class _Bit:
    """One bit of a register, as a property of the view."""

    def __init__(self, register: r.Register, bit: int) -> None:
        self._register, self._bit = register, bit

    def __get__(self, view: PortView, _: type[PortView]) -> bool:
        return bool(view.at(self._register) & self._bit)


class PortView(msgspec.Struct, frozen=True):
    """The registers of one port (or other bridge), read in one step. A register that it has not reads as zero."""

    port: Function
    held: Mapping[r.Register, int]

    # What holds the link down
    in_reset = _Bit(r.BRIDGE_CONTROL, r.BridgeControl.SECONDARY_BUS_RESET)
    disabled = _Bit(r.LINK_CONTROL, r.LinkControl.LINK_DISABLE)
    contained = _Bit(r.DPC_STATUS, r.DpcStatus.TRIGGER)
    busy = _Bit(r.DPC_STATUS, r.DpcStatus.RP_BUSY)  # containment may not be released yet
    # Link and card
    link_active = _Bit(r.LINK_STATUS, r.LinkStatus.LINK_ACTIVE)  # always false at a port that does not report it
    training = _Bit(r.LINK_STATUS, r.LinkStatus.LINK_TRAINING)  # for the first time, or anew while it stays active
    # The link has been up since the bit was cleared, whatever it is now; false where the port has no such bit.
    was_up = _Bit(r.LINK_STATUS, r.LinkStatus.BANDWIDTH_MANAGED)
    out_of_band = _Bit(r.SLOT_CONTROL, r.SlotControl.IN_BAND_PRESENCE_DISABLE)  # presence is the pins alone
    # Errors
    rp_pio = _Bit(r.DPC_CAPABILITIES, r.DpcCapabilities.RP_EXTENSIONS)  # the port has the RP PIO registers
    fatal_received = _Bit(r.ROOT_ERROR_STATUS, r.RootErrorStatus.FATAL_RECEIVED)  # a root port has received ERR_FATAL

    @classmethod
    def of(cls, port: Function, registers: Iterable[r.Register], values: Iterable[Value]) -> PortView | None:
        """Return the view, or None if the port did not answer (P9: all ones is no evidence)."""
        held = {register: value for register, value in zip(registers, values, strict=True) if answered(value)}
        return cls(port, held) if all(register in held for register in port_registers(port)) else None

    def at(self, register: r.Register) -> int:
        """Return what the register held."""
        return self.held.get(register, 0)

    @property
    def held_down(self) -> str | None:
        """What keeps the link down on purpose, in words; None if nothing does."""
        rows = (
            (self.contained, "DPC triggered"),
            (self.disabled, "link disabled"),
            (self.in_reset, "in reset"),
        )
        return ", ".join(why for holds, why in rows if holds) or None

    @property
    def link_up(self) -> bool:
        """The link is active; at a port that does not report it, a card that has power stands for it."""
        return self.link_active if self.port.link_active_reporting else bool(self.detected) and self.powered

    @property
    def powered(self) -> bool:
        """The slot has power, or no power controller that could take it away."""
        slot = self.port.slot
        controlled = slot is not None and r.SlotCapabilities.POWER_CONTROLLER in slot
        return not (controlled and self.at(r.SLOT_CONTROL) & r.SlotControl.POWER_OFF)

    @property
    def detected(self) -> bool | None:
        """Presence Detect State as it stands; None where there is no slot."""
        return None if self.port.slot is None else bool(self.at(r.SLOT_STATUS) & r.SlotStatus.PRESENCE)

    def presence(self, *, link_may_be_up: bool = True) -> Presence:
        """Judge Presence Detect State. `link_may_be_up`: nothing above keeps the link down."""
        if self.detected is None:
            return Presence.UNKNOWN
        if self.detected:
            return Presence.PRESENT
        meaningful = self.out_of_band or (link_may_be_up and self.powered and self.held_down is None)
        return Presence.ABSENT if meaningful else Presence.UNKNOWN

    @property
    def known_gone(self) -> bool:
        """No card can answer, whatever the link does (P8): the slot has no power, or the pins show none."""
        return not self.powered or (self.out_of_band and self.detected is False)

    @property
    def looks_gone(self) -> bool:
        """No link and no card, though nothing holds the link down. Certain once the link's bound has passed (P8)."""
        return self.known_gone or (self.presence() is Presence.ABSENT and not self.link_active)

    # --- What has latched ---

    @property
    def latched(self) -> int:
        """Presence Detect Changed and Data Link Layer State Changed, as far as they are latched."""
        return self.at(r.SLOT_STATUS) & SLOT_CHANGES

    @property
    def fatal_pending(self) -> int:
        """Unmasked uncorrectable errors of fatal severity, but Surprise Down, which alone decides nothing."""
        status, mask, severity = (self.at(register) for register in _ERRORS)
        return status & ~mask & severity & ~int(r.Uncorrectable.SURPRISE_DOWN)


class Rate(NamedTuple):
    """Speed and width, as Link Status and Link Capabilities have them in the same fields."""

    speed: int
    width: int

    @classmethod
    def of(cls, held: int) -> Rate:
        """Return what one of the two registers holds."""
        return cls(held & r.LINK_SPEED, (held & r.LINK_WIDTH) >> r.LINK_WIDTH_SHIFT)

    def __str__(self) -> str:
        return f"{GIGATRANSFERS.get(self.speed, '?')} GT/s x{self.width}"


class LinkRates(msgspec.Struct, frozen=True):
    """How a link runs now, and the best that its ends can do, as far as they are known."""

    now: Rate
    best: Rate
    port: Address | None = None  # None: only the device is known
    target: int = 0  # the highest speed that the port is allowed (Target Link Speed)
    display: bool = False  # it leads to a graphics card, whose driver lowers the speed while there is little to do

    def __str__(self) -> str:
        return (
            f"the link runs at {self.now}, {'the device supports' if self.port is None else 'both ends support'} "
            f"{self.best}"
        )

    @property
    def is_slower(self) -> bool:
        """Whether it could be faster, and nobody has lowered its speed."""
        return self.now.speed < self.best.speed and not self.is_lowered

    @property
    def is_lowered(self) -> bool:
        """Whether its speed is so on purpose, if it is low: its port is held at it, or a graphics card has little to do."""
        return self.display or self.now.speed == self.target

    @property
    def is_narrower(self) -> bool:
        """Whether both ends have more lanes."""
        return self.now.width < self.best.width


class Link(msgspec.Struct, frozen=True):
    """The link below a port. `could` is what both ends can do, where it runs slower or narrower than that."""

    text: str
    could: str | None = None


def link_of(port: PortView, partner: Value | None, *, display: bool = False) -> Link:
    """Say how a port's link runs. `partner`: Link Capabilities of the function at the other end, None if there is none.

    The view must hold Link Capabilities of the port. `display`: it leads to a graphics card.
    """
    own = port.at(r.LINK_CAPABILITIES)
    if not own & r.LinkCapabilities.LINK_ACTIVE_REPORTING:
        return Link("not reported")  # the bit is hardwired to 0, and speed and width mean nothing while it may be down
    if not port.link_active:
        return Link("down")
    now = Rate.of(port.at(r.LINK_STATUS))
    if partner is None or not answered(partner):
        return Link(str(now))
    best = Rate(*map(min, Rate.of(own), Rate.of(partner)))
    rates = LinkRates(now, best, port.port.address, port.at(r.LINK_CONTROL_2) & r.LINK_SPEED, display)
    return Link(str(now), str(best) if rates.is_slower or rates.is_narrower else None)


def slot_enables(port: Function) -> r.SlotControl:
    """Return the enables without which a hotplug slot misses a removal; none for a port without one.

    Link State Changed can be enabled only on ports with Link Active Reporting (§7.5.3.10).
    """
    if not port.hotplug_capable:
        return r.SlotControl(0)
    link = r.SlotControl.LINK_STATE_CHANGED_ENABLE if port.link_active_reporting else r.SlotControl(0)
    return r.SlotControl.PRESENCE_CHANGED_ENABLE | link


def is_masked(port: PortView) -> bool:
    """Tell whether a removal from the port's slot would go unnoticed."""
    return bool(slot_enables(port.port) & ~port.at(r.SLOT_CONTROL))


def is_orphan_mask(
    port: PortView | None, *, explained: bool, driven: bool | None = None, undriven: bool = False
) -> bool:
    """Tell whether a slot is masked as for a reset, and no lease and no quarantine has `explained` it.

    Holdfast leaves no such mask behind; a tool that masks by hand does, when it dies before it unmasks. `driven`: whether the
    host's kernel has its hotplug driver on the slot; None where it shares none, or nobody knows. `undriven`: it has taken that
    driver off. Nobody misses anything of a slot without power, or to which nobody listens, masked or not.

    A lease may begin or end between the look at it and that at the port. So an orphan is what is one at two looks.
    """
    if port is None or explained or not port.port.hotplug_capable or not port.powered:
        return False
    control = port.at(r.SLOT_CONTROL)
    masked = bool(control & r.SlotControl.HOTPLUG_INTERRUPT_ENABLE) and not control & _TELLS
    return undriven or (masked and driven is not False)

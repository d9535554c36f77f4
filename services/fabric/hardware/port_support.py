"""Describe the choice for a slot in the reply that `doctor` and `selftest` read. No I/O."""

from holdfast.shared.handover.protect_risks import REASON_NO_SLOT
from holdfast.shared.handover.slot_choice import Choice, SlotChoice
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import PortSupport


def make_port_support(port: Address, chosen: SlotChoice | None, *, guard: str = "", own: str = "") -> PortSupport:
    """Return what each mode can do at a port. `chosen` is None if it has no hotplug slot."""
    if chosen is None:
        return PortSupport(port=port, guard=guard, protect=REASON_NO_SLOT, own=own)
    return PortSupport(
        port=port,
        guard=guard,
        protect="" if chosen.choice is Choice.EMPTY else chosen.why_not,
        own=own,
        is_intended=chosen.choice.is_intended,
        gain=chosen.gain,
        holds_drives=chosen.holds_drives,
        loses_drive=chosen.loses_drive,
    )

"""Track one process's readings of the link below a bridge, and when it may send requests across it. No I/O.

A card must get no request in the first 100 ms of its link (PCIe r6.2 §6.6.1). No register holds the age of a link, so
that time counts from the first reading that shows the link up after an outage.

An outage between two readings shows only as Data Link Layer State Changed in Slot Status. That bit proves nothing if
the port has no slot, if it was set already, or if pciehp clears it. The link must then be watched for 100 ms.
"""

from enum import Enum, auto
from math import inf
from typing import Final

from .layout import DPC, EXPRESS, Layout

SETTLE_S: Final = 0.1
MAX_GAP_S: Final = 0.25  # between two readings of a link that counts as watched

BRIDGE_CONTROL: Final = 0x3E
SECONDARY_BUS_RESET: Final = 0x40
# In the PCI Express capability. One read covers the registers from Link Control to Slot Status.
LINK_CONTROL: Final = 0x10
LINK_STATUS: Final = 0x12
LINK_REGISTERS_SIZE: Final = 12
_SLOT_STATUS: Final = 0x1A
_LINK_DISABLE: Final = 0x10
_LINK_ACTIVE: Final = 0x2000
_LINK_STATE_CHANGED: Final = 0x100
_DPC_STATUS: Final = 0x08
_DPC_TRIGGER: Final = 0x1


class LinkState(Enum):
    """The state of a bridge's secondary side."""

    UP = auto()  # also if the bridge cannot report that
    DOWN = auto()
    HELD_DOWN = auto()  # by a bus reset, Link Disable or containment; or the bridge itself does not respond


def list_link_registers(layout: Layout) -> list[tuple[int, int]]:
    """Return the offset and the length of each read that `Link.add_reading` needs."""
    ranges = [(BRIDGE_CONTROL, 2)]
    if layout.has_link:
        ranges.append((layout.offsets[EXPRESS] + LINK_CONTROL, LINK_REGISTERS_SIZE))
        if DPC in layout.offsets:
            ranges.append((layout.offsets[DPC] + _DPC_STATUS, 2))
    return ranges


def _decode(layout: Layout, data: list[bytes]) -> tuple[LinkState, bool]:
    """Return the state of a link, and whether a change of it is latched."""
    bridge_control, link_registers, dpc_status, *_ = (int.from_bytes(item, "little") for item in (*data, b"", b""))
    link_status = link_registers >> 8 * (LINK_STATUS - LINK_CONTROL)
    slot_status = link_registers >> 8 * (_SLOT_STATUS - LINK_CONTROL)
    is_change_latched = layout.has_slot and bool(slot_status & _LINK_STATE_CHANGED)
    if bridge_control & SECONDARY_BUS_RESET or link_registers & _LINK_DISABLE or dpc_status & _DPC_TRIGGER:
        return LinkState.HELD_DOWN, is_change_latched
    is_down = layout.reports_link and not link_status & _LINK_ACTIVE
    return LinkState.DOWN if is_down else LinkState.UP, is_change_latched


class Link:
    """The readings of one link. Times are seconds of a monotonic clock."""

    def __init__(self) -> None:
        self.state = LinkState.UP
        self.outage_count = 0  # it may grow by more than one for an outage
        self.read_at = -inf
        self.registers = b""  # from Link Control to Slot Status, at that time
        self.can_hide_outage = True  # Slot Status would not show the next one
        self._is_change_latched = False
        self._up_since = -inf
        self._watched_since = -inf

    def add_reading(self, layout: Layout, data: list[bytes], now: float, *, is_watching: bool = False) -> None:
        """Record the result of `list_link_registers`. `is_watching`: this process has only slept since the last one."""
        state, is_change_latched = _decode(layout, data)
        has_new_change = is_change_latched and not self._is_change_latched
        if state is not LinkState.UP or self.state is not LinkState.UP or has_new_change:
            self.outage_count += 1
            self._up_since = now
        if now - self.read_at > MAX_GAP_S and not is_watching:
            self._watched_since = now
        self.state = state
        self.read_at = now
        self.registers = data[1] if layout.has_link else b""
        self.can_hide_outage = is_change_latched or not layout.has_slot
        self._is_change_latched = is_change_latched

    def note_reset_from_above(self, layout: Layout | None) -> None:
        """Record that the bridge itself may have been reset, which takes its link down unseen."""
        self.outage_count += 1
        self.read_at = -inf
        if layout is not None and layout.has_link:
            self.state = LinkState.HELD_DOWN

    def note_held_down(self) -> None:
        """Record that the bridge could not be read, or that this process has begun a bus reset."""
        self.outage_count += 1
        self.state = LinkState.HELD_DOWN

    def find_wait_s(self, now: float, *, must_be_watched: bool) -> float:
        """Return the time until a link that is up may be used."""
        since = max(self._up_since, self._watched_since) if must_be_watched else self._up_since
        return since + SETTLE_S - now

"""Decide what a slot's presence pins prove. No I/O.

A port that disables in-band presence declares pins, but they may never show a card, or only some time after its link.
The disabling itself then latches Presence Detect Changed, as after the restore of a switch. So a latched change proves
nothing if the pins did not show the card before.
"""

from typing import NamedTuple


class PinReading(NamedTuple):
    """One reading of a port (PCIe r6.2 §7.5.3.11)."""

    are_declared: bool  # In-Band PD Disable
    show_card: bool  # Presence Detect State
    have_changed: bool  # Presence Detect Changed
    is_link_active: bool

    def find_shown_card(self, earlier: bool | None) -> bool | None:
        """Return whether the pins showed a card at the last reading without a latched change; None if unknown."""
        if self.have_changed:
            return earlier
        if self.show_card and not self.are_declared:  # that may be in-band presence
            return None
        return self.show_card

    def was_reseated(self, has_shown_card: bool | None) -> bool:
        """Return whether the card has left the slot, even if the same one responds now."""
        is_plausible = self.show_card or not self.is_link_active
        return self.are_declared and self.have_changed and is_plausible and has_shown_card is not False

"""Guess whether a port belongs to a card's own switch, as on many GPUs and FPGAs.

Config space does not show where a card ends. So the guess may choose a message, a piece of advice, or whether an
escalation of that very switch has succeeded. It never widens a lease.
"""

from collections.abc import Iterable
from typing import NamedTuple

from . import Address, Function
from .registers import SlotCapabilities


class CardSwitch(NamedTuple):
    """A switch without a hotplug slot: its upstream port, the port above it, and the physical endpoints below it."""

    upstream: Address
    port_above: Function
    endpoints: tuple[Address, ...]

    @property
    def has_slot_power(self) -> bool:
        """Whether software can switch off the slot above."""
        capabilities = self.port_above.slot_capabilities or 0
        return self.port_above.hotplug_capable and bool(capabilities & SlotCapabilities.POWER_CONTROLLER)

    def list_others(self, port: Function) -> tuple[str, ...]:
        """Return the endpoints that are not below one of its ports."""
        return tuple(str(endpoint) for endpoint in self.endpoints if not port.routes_to(endpoint))


def find_card_switch(port: Function, functions: Iterable[Function]) -> CardSwitch | None:
    """Return the switch that has this downstream port, unless a hotplug slot shows that it belongs to a board."""
    by_address = {function.address: function for function in functions}
    upstream = None if port.parent is None or not port.is_port else by_address.get(port.parent)
    above = None if upstream is None or upstream.parent is None else by_address.get(upstream.parent)
    if upstream is None or above is None or not above.is_port:
        return None
    below = [function for function in by_address.values() if above.routes_to(function.address)]
    if any(function.hotplug_capable for function in below if function.parent == upstream.address):
        return None
    endpoints = (item.address for item in below if not item.kind.is_bridge and item.physical_function is None)
    return CardSwitch(upstream.address, above, tuple(sorted(endpoints)))

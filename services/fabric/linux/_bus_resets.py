"""Which functions may break in a reset of their bus.

The kernel has a list of them (linux drivers/pci/quirks.c, quirk_no_bus_reset), and shows how it resets each function. Of one that
shares its bus this says nothing: such a function is never reset by its bus.
"""

from collections import Counter
from collections.abc import Collection
from pathlib import Path
from typing import Final

from shared.pcie import Address
from shared.protocol.fabric import PortService
from shared.runtime.linux import PciFiles, address_in, read_text

from ._port_services import services

_BY_BUS: Final = "bus"


class BusResets:
    """Remembers what the kernel shows, and looks again only where something has changed."""

    def __init__(self, files: PciFiles) -> None:
        self._files = files
        self._spared: frozenset[Address] = frozenset()
        self._known: frozenset[Address] = frozenset()  # functions of which this holds until they change

    def look_again(self, changed: Collection[Address] | None = None) -> None:
        """Note that functions have come or gone; None: that anything may have changed."""
        buses = {(address.domain, address.bus) for address in changed or ()}
        kept = () if changed is None else self._known
        self._known = frozenset(address for address in kept if (address.domain, address.bus) not in buses)

    def spared(self, taken: Collection[Address]) -> tuple[Address, ...]:
        """Return the functions that the kernel would reset by their bus if they survived it.

        What was found earlier stands where a function has lost some of its ways: those in `taken` for a moment, others for as
        long as no hotplug driver, which resets what is in a slot, is on the port above.
        """
        functions = self._files.functions()
        on_bus = Counter((function.domain, function.bus) for function in functions)
        spared, known = self._spared & self._known, set(self._known)
        for function in (address for address in functions if address not in self._known):
            was_so = function in self._spared
            is_so = on_bus[function.domain, function.bus] == 1 and _is_spared(self._files.directory(function))
            if is_so is not was_so and (function in taken or self._slot_is_undriven(function)):
                is_so = was_so
            else:
                known.add(function)
            spared |= {function} if is_so else frozenset()
        self._spared, self._known = spared, frozenset(known)
        return tuple(sorted(spared))

    def _slot_is_undriven(self, function: Address) -> bool:
        port = address_in(self._files.directory(function).resolve().parent.name)
        return port is not None and PortService.HOTPLUG in services(self._files, port, driven=False)


def _is_spared(function: Path) -> bool:
    if (function / "secondary_bus_number").exists():
        return False  # a bridge is never reset by the bus that it is on
    if not (function / "reset").exists():
        return True  # it has no way at all, and would have this one
    ways = read_text(function / "reset_method")  # there is none before Linux 5.15
    return ways is not None and _BY_BUS not in ways.split()

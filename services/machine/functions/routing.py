"""Route config requests to functions by the current bus numbers of the bridges (§7.3.3)."""

from collections.abc import Iterable, Iterator
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg

from .function import SimulatedFunction
from .hang import HangSymptom
from .link import LinkState

_ARI_FORWARDING: Final = int(reg.DeviceControl2.ARI_FORWARDING_ENABLE)
_SECONDARY_BUS_RESET: Final = int(reg.BridgeControl.SECONDARY_BUS_RESET)


class ConfigRouter:
    """Routes config requests from the root complex. Root ports are indexed by bus, so large hosts are no slower."""

    def __init__(self, roots: Iterable[SimulatedFunction]) -> None:
        self._roots = {root.address: root for root in roots}
        self._by_bus: dict[tuple[int, int], SimulatedFunction] = {}
        self.rebuild_bus_index()

    def rebuild_bus_index(self) -> None:
        """Rebuild the index after a root port's bus numbers have changed. The first port that claims a bus wins."""
        self._by_bus.clear()
        for root in self._roots.values():
            secondary = root.get_register(reg.SECONDARY_BUS) if root.spec.is_bridge else 0
            for bus in range(secondary, root.get_register(reg.SUBORDINATE_BUS) + 1) if secondary else ():
                self._by_bus.setdefault((root.address.domain, bus), root)

    def find_function(self, address: Address) -> SimulatedFunction | None:
        """Return the function that a request for `address` reaches, or None."""
        if (root := self._roots.get(address)) is not None:
            return root
        above = self._by_bus.get((address.domain, address.bus))
        return None if above is None else _find_function_below(above, address)


def iter_reachable_addresses(roots: Iterable[SimulatedFunction]) -> Iterator[Address]:
    """Yield the address of every function that config requests can reach with the current bus numbers."""
    for root in roots:
        yield root.address
        yield from _iter_addresses_below(root)


def _iter_addresses_below(bridge: SimulatedFunction) -> Iterator[Address]:
    secondary = bridge.get_register(reg.SECONDARY_BUS) if bridge.spec.is_bridge else 0
    for child in _addressable_children(bridge) if secondary and _forwards_requests(bridge) else ():
        yield Address(child.address.domain, secondary, child.address.device, child.address.function)
        yield from _iter_addresses_below(child)


def _find_function_below(bridge: SimulatedFunction, address: Address) -> SimulatedFunction | None:
    secondary, subordinate = bridge.config_space.to_bytes(reg.SECONDARY_BUS.offset, 2)
    if not 0 < secondary <= address.bus <= subordinate or not bridge.spec.is_bridge or not _forwards_requests(bridge):
        return None
    if address.bus > secondary:
        for child in bridge.children:
            if found := _find_function_below(child, address):
                return found
        return None
    for child in _addressable_children(bridge):
        if child.address.device == address.device and child.address.function == address.function:
            return child
    return None


def _addressable_children(bridge: SimulatedFunction) -> Iterator[SimulatedFunction]:
    """Yield the functions on the secondary bus to which the bridge forwards requests.

    A link has only one device, so a port forwards requests for other device numbers only with ARI Forwarding
    (§7.5.3.16). A virtual function exists only while it is enabled.
    """
    all_devices = bridge.port is None or bool(bridge.get_register(reg.DEVICE_CONTROL_2) & _ARI_FORWARDING)
    return (child for child in bridge.children if child.exists and (all_devices or child.address.device == 0))


def _forwards_requests(bridge: SimulatedFunction) -> bool:
    """Return whether requests pass the bridge: its link is active, and the other end is neither in reset nor hung.

    A bridge that is not in D0 forwards nothing (§5.3.1). The kernel resumes one that it has suspended itself before
    each access below it, and suspends it again 100 ms later (pci_config_pm_runtime_get).
    """
    if bridge.get_register(reg.BRIDGE_CONTROL) & _SECONDARY_BUS_RESET:
        return False
    if bridge.get_register(reg.PM_CONTROL) & reg.PM_POWER_STATE and not bridge.is_runtime_suspended:
        return False
    port = bridge.port
    return port is None or (port.link.state is LinkState.ACTIVE and not port.is_hung(HangSymptom.ALL_ONES))

"""Find the port that manages a function: by its bus number, if the topology no longer has it."""

from collections.abc import Mapping
from typing import Final

import msgspec

from holdfast.shared.pcie import (
    Address,
    Function,
    Topology,
)
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import (
    LeaseList,
    RetiredLease,
)
from holdfast.shared.protocol.records import Device
from holdfast.shared.protocol.requests import Cause

_NEVER_REGISTERED_TYPES: Final = frozenset({reg.DeviceType.ROOT_PORT, reg.DeviceType.ROOT_COMPLEX_EVENT_COLLECTOR})


class RegistryView(msgspec.Struct, frozen=True):
    """A view of the device registry: every function that it has a record of, present or not.

    `missing_from_topology`: the registered functions that the topology no longer has.
    """

    devices: Mapping[Address, Device] = {}
    missing_from_topology: tuple[Address, ...] = ()

    def is_present(self, address: Address) -> bool:
        """Return whether a function is registered and has not been removed."""
        device = self.devices.get(address)
        return device is not None and device.present


def managing_port(address: Address, topology: Topology) -> Address | None:
    """Return the port that manages a function: the nearest hotplug slot above it, or else its root port.

    A function on a root bus manages itself. One that is no longer in the topology belongs to the bridge with the
    narrowest bus range that includes it.
    """
    if topology.find(address) is not None:
        ancestors = topology.ancestors(address)
        for bridge in ancestors:
            if _is_managing_port(bridge):
                return bridge.address
        return ancestors[-1].address if ancestors else address
    candidates = [bridge for bridge in topology if _is_managing_port(bridge) and bridge.routes_to(address)]
    return max(candidates, key=lambda bridge: bridge.secondary_bus).address if candidates else None


def _is_managing_port(bridge: Function) -> bool:
    return bridge.hotplug_capable or bridge.parent is None


def managed_functions(port: Function, topology: Topology) -> tuple[Function, ...]:
    """Return the functions that a slot or root port manages, down to the next slot, in address order.

    Root ports and event collectors are left out, because they are never registered.
    """
    managed = [port] if port.parent is None else []
    below = list(topology.children(port.address))
    while below:
        function = below.pop()
        managed.append(function)
        if not function.hotplug_capable:
            below += topology.children(function.address)
    registered = (function for function in managed if function.kind not in _NEVER_REGISTERED_TYPES)
    return tuple(sorted(registered, key=lambda function: function.address))


def managed_devices(port: Function, topology: Topology, known_devices: RegistryView) -> tuple[Device, ...]:
    """Return the present devices that the port manages, in address order."""
    listed = [function.address for function in managed_functions(port, topology)]
    lost = [
        address for address in known_devices.missing_from_topology if managing_port(address, topology) == port.address
    ]
    managed = sorted(listed + lost)
    return tuple(known_devices.devices[address] for address in managed if known_devices.is_present(address))


def path_to_root(address: Address, topology: Topology) -> tuple[Address, ...]:
    """Return the function and all bridges above it. A lease on any of them covers the function."""
    if topology.find(address) is not None:
        return topology.path_to_root(address)
    return (address, *(bridge.address for bridge in topology if bridge.routes_to(address)))


def list_closed_leases(address: Address, topology: Topology, lease_list: LeaseList) -> tuple[RetiredLease, ...]:
    """Return the recently closed leases that covered the function, newest first, without slot operations."""
    path = {str(bridge) for bridge in path_to_root(address, topology)}
    return tuple(
        retired
        for retired in lease_list.retired
        if retired.lease.port in path and retired.lease.cause != Cause.SLOT_OPERATION and retired.preempted_by is None
    )

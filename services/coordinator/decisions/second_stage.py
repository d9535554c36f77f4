"""Select the functions that need a second stage after a failed kernel recovery, and their reset."""

from collections.abc import Collection

from holdfast.shared.pcie import Address, Function, Incarnation, Topology, is_answered
from holdfast.shared.pcie.reset_bans import find_bus_reset_ban
from holdfast.shared.protocol.config_access import incarnation_op, read_port_view, run_operation_groups
from holdfast.shared.recovery import configuration_read_ops, is_unconfigured


async def find_unconfigured_functions(
    port: Address, topology: Topology, resumed: Collection[Address]
) -> dict[Address, Incarnation]:
    """Return the functions on the port's link that respond but were reset and never restored, with their incarnations.

    A function that has kept its configuration may be working: after a non-fatal error the kernel reports failure
    without having reset anything. One that does not respond is left to hotplug, and so is a card that was reseated.
    """
    slot = topology.find(port)
    view = await read_port_view(slot) if slot is not None and topology.control(port).is_protected else None
    if view is not None and view.have_pins_changed:
        return {}
    candidates = [function for function in _physical_children(port, topology) if function.address not in resumed]
    # The incarnation comes first, so that the registers of one device never condemn the next.
    values = await run_operation_groups(
        (incarnation_op(function.address), *configuration_read_ops(function, topology)) for function in candidates
    )
    return {
        function.address: incarnation
        for function, (incarnation, *registers) in zip(candidates, values, strict=True)
        if is_answered(incarnation) and is_unconfigured(registers)
    }


def is_bus_reset_safe(port: Address, topology: Topology, failed: Collection[Address]) -> bool:
    """Return whether a bus reset would hit only failed functions, all of which survive one, and is allowed."""
    affected = {function.address for function in _physical_children(port, topology)}
    is_allowed = not topology.locked_down and find_bus_reset_ban(port, topology) is None
    return is_allowed and bool(affected) and affected.issubset(failed)


def _physical_children(port: Address, topology: Topology) -> list[Function]:
    return [function for function in topology.children(port) if function.physical_function is None]

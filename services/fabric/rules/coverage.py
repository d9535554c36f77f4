"""Decide which ports a lease masks, and find the reactions to the loss of a link that stay armed.

Every lease that may take a link down masks the hotplug slots of its subtree. A hold also masks Surprise Down and
disables DPC on every port there. `shared/recovery/_reactions.py` has the rules for a single port.
"""

from collections.abc import Collection

import msgspec

from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import Address, Function
from holdfast.shared.protocol.config_access import read_port_view, run_in_lockstep
from holdfast.shared.protocol.fabric import Lease, Open, Priority, Reaction, ReactionKind, SavedSlot, Scope
from holdfast.shared.recovery import read_link_down_reactions

from .firmware import owns_error_registers
from .quarantine import functions_outside_quarantine, quarantined_ports_in


async def read_subtree_reactions(state: FabricState, port: Address) -> tuple[Reaction, ...]:
    """Return the armed reactions at and below a port. Quarantined links are down already."""
    topology = state.topology
    quarantined = quarantined_ports_in(topology, state.quarantines, port)
    outside = functions_outside_quarantine(topology, port, quarantined)
    return await read_link_down_reactions(
        topology,
        (function for function in outside if function.address not in quarantined),
        firmware_owned=not owns_error_registers(topology, state.open_edr_ports, port),
        parameter=state.blocking_parameter,
    )


async def find_link_down_reactions(state: FabricState, request: Open, port: Address) -> tuple[Reaction, ...]:
    """Return the armed reactions that concern a hold or a user's reset."""
    if request.scope is not Scope.LINK_RESET or request.priority not in {Priority.HOLD, Priority.USER}:
        return ()
    reactions = await read_subtree_reactions(state, port)
    if request.priority is Priority.HOLD:
        return reactions
    return tuple(reaction for reaction in reactions if reaction.kind is ReactionKind.HOTPLUG)


def is_firmware_first_at(state: FabricState, port: Address) -> bool:
    """Return whether the firmware handles a port's errors at present."""
    return state.topology.firmware_first and not owns_error_registers(state.topology, state.open_edr_ports, port)


def ports_to_mask(
    request: Open,
    subtree: tuple[Function, ...],
    inherited: Collection[Address],
    quarantined: Collection[Address],
    *,
    firmware_owned: bool,
) -> tuple[Function, ...]:
    """Return the ports whose settings the lease saves and restores. An inherited mask must be restored in any case."""

    def is_masked(port: Function) -> bool:
        if port.address in inherited:
            return True
        if port.hotplug_capable and request.scope is not Scope.NO_MASK:
            return True
        # Only a hold masks the errors of a port without a slot.
        if request.priority is not Priority.HOLD or firmware_owned or port.address in quarantined:
            return False
        return port.is_port and bool(port.capabilities.aer or port.capabilities.dpc)

    return tuple(filter(is_masked, subtree))


async def ports_to_disable_reporting(
    state: FabricState, request: Open, port: Address, reactions: tuple[Reaction, ...], saved: tuple[SavedSlot, ...]
) -> tuple[Address, ...]:
    """Return the ports whose error reporting the lease disables.

    A port without AER has no mask bit for Surprise Down. And while DPC is disabled, an error that it would have
    contained travels upstream: if DPC triggered there, the other devices behind the same switch would go down as well.
    """
    topology = state.topology
    ports = [port] if request.quiet_errors else []
    for reaction in reactions:
        must_mask_surprise_down = reaction.kind is ReactionKind.SURPRISE_DOWN and not reaction.why
        if must_mask_surprise_down and not topology.get(reaction.port).capabilities.aer:
            ports.append(reaction.port)
    if request.priority is Priority.HOLD and any(slot.dpc_triggers for slot in saved):
        above = await read_link_down_reactions(topology, topology.ancestors(port), firmware_owned=False)
        if any(reaction.kind is ReactionKind.DPC for reaction in above):
            ports.append(port)
    return tuple(dict.fromkeys(ports))


async def find_still_armed(state: FabricState, lease: Lease) -> tuple[Reaction, ...]:
    """Read the error masks of a hold back, and return those that a responding port has not accepted."""
    if lease.firmware_owned:
        return ()
    saved = (state.topology.find(slot.port) for slot in lease.slots if slot.port not in lease.quarantined)
    present = [port for port in saved if port is not None]
    views = await run_in_lockstep(*map(read_port_view, present))
    ports = [port for port, view in zip(present, views, strict=True) if view is not None]
    expected = {(reaction.port, reaction.kind) for reaction in lease.unmasked_reactions}
    expected |= {(port.address, ReactionKind.SURPRISE_DOWN) for port in ports if not port.capabilities.aer}
    return tuple(
        msgspec.structs.replace(reaction, why="the port ignored the write")
        for reaction in await read_link_down_reactions(state.topology, ports, firmware_owned=False)
        if reaction.kind is not ReactionKind.HOTPLUG and (reaction.port, reaction.kind) not in expected
    )

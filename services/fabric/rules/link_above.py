"""Say that a hold leaves out the link above a switch, and whether that link went down meanwhile.

A hold never widens itself. A mask above would leave the switch unrestored, and a lease above would affect devices that
the user has not named.
"""

from collections.abc import Iterable
from typing import Final

from holdfast.services.fabric.ledger.state import FabricState, OpenLeaseState
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.card_switch import find_card_switch
from holdfast.shared.protocol.fabric import FunctionOutcome, FunctionResult, Open, Priority, Role
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.recovery import read_link_down_reactions

_CAUSES_WITH_LINK_DOWN: Final = frozenset({Cause.DPC, Cause.EDR, Cause.AER_FATAL})


async def describe_unheld_link(state: FabricState, request: Open, port: Address) -> tuple[str, ...]:
    """Return a warning if the port above a card's own switch would react to the loss of its link."""
    topology = state.topology
    held = topology.find(port) if request.priority is Priority.HOLD else None
    switch = None if held is None else find_card_switch(held, topology)
    if held is None or switch is None:
        return ()
    reactions = await read_link_down_reactions(topology, (switch.port_above,), firmware_owned=topology.firmware_first)
    kinds = ", ".join(reaction.kind for reaction in reactions if not reaction.unlikely)
    if not kinds:
        return ()
    others = switch.list_others(held)
    also = f", which also affects {', '.join(others)}" if others else ""
    warning = (
        f"the link above the switch {switch.upstream} is not held, and {switch.port_above.address} would react "
        f"({kinds}); if your tool takes that link down, use `holdfast hold {switch.upstream}`{also}"
    )
    return (warning,)


def find_dropped_link_above(
    state: FabricState, lease_state: OpenLeaseState, outcomes: Iterable[FunctionOutcome]
) -> Address | None:
    """Return the port above the switch of a hold, if the kernel has recovered it, or the held port has not lasted."""
    lease = lease_state.lease
    # By bus numbers, because the kernel may have removed the switch.
    above = [function.address for function in state.topology if function.is_port and function.routes_to(lease.port)]
    if lease.priority is not Priority.HOLD or not above:
        return None
    first_token = min((lease.token, *lease_state.fenced_tokens))
    later = [(item.lease.token, item.lease.role, item.lease.port, item.lease.cause) for item in state.leases]
    later += [(item.token, item.role, item.port, item.retired.lease.cause) for item in state.ended_leases]
    was_recovered = any(
        token > first_token and role is Role.KERNEL and port in above and cause in _CAUSES_WITH_LINK_DOWN
        for token, role, port, cause in later
    )
    own = (outcome for outcome in outcomes if outcome.function == lease.port)
    is_lost = any(outcome.result is not FunctionResult.RECOVERED or outcome.was_added_again for outcome in own)
    return max(above) if was_recovered or is_lost else None

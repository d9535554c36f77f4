"""Find the card that a name stands for, even if it has left the kernel."""

import msgspec

from holdfast.shared.failures import ExitCode, Failure
from holdfast.shared.pcie import Address, Identity, Topology
from holdfast.shared.protocol.requests import (
    ResetMethod,
)

from ._names import parse_literal_address
from ._outcome import enclosing_leases
from ._session import Session


class Card(msgspec.Struct, frozen=True):
    """A card and its port. `function` is None if the user named a slot whose card was never seen.

    `port` is the function itself if it has none. `identity` is the last known one.
    """

    port: Address
    function: Address | None
    identity: Identity | None

    def __str__(self) -> str:
        return str(self.function or self.port)


async def find_card(session: Session, name: str, *, wait_s: float = 0.0) -> Card:
    """Return the card that a name stands for. A port stands for its card. Raises Failure."""
    try:
        address, topology = await session.resolve(name, wait_s=wait_s)
    except Failure as failure:
        # Without the services there is no registry, but the bus number still leads to the port.
        literal = parse_literal_address(name) if failure.code is ExitCode.ABSENT else None
        if literal is None or (port := _find_vacant_port(literal, await session.topology())) is None:
            raise
        return Card(port, literal, None)
    function = topology.find(address)
    if function is None:
        return await _find_removed_function(session, address, topology)
    if function.is_port and (below := topology.children(address)):
        function = below[0]
    if function.is_port:
        records = sorted((await session.devices()).values(), key=lambda device: device.function)
        last = next((item for item in records if item.port == address and item.function != address), None)
        return Card(address, None, None) if last is None else Card(address, last.function, last.identity)
    if function.kind.is_bridge:
        raise Failure(ExitCode.POLICY, f"{function.address} is a bridge: reset a function below it")
    return Card(topology.lease_address(function.address), function.address, function.identity)


async def find_lost_card(session: Session, name: str, *, method: str | None, wait_s: float = 0.0) -> Card | None:
    """Return the card that a name stands for, if its port is empty and `method` can reset that port. Raises Failure."""
    if method not in {None, ResetMethod.BUS, ResetMethod.SLOT} or enclosing_leases():
        return None
    try:
        address, topology = await session.resolve(name, wait_s=wait_s, nearby=True)
    except Failure as failure:
        if failure.code is not ExitCode.ABSENT:
            raise
    else:
        function = topology.find(address)
        if function is not None and (not function.is_port or topology.children(address)):
            return None
    card = await find_card(session, name)
    return None if (await session.topology()).children(card.port) else card


async def _find_removed_function(session: Session, address: Address, topology: Topology) -> Card:
    record = (await session.devices_at((address,))).get(address)
    identity = None if record is None else record.identity
    if (port := _find_vacant_port(address, topology)) is not None:
        return Card(port, address, identity)
    # One function of a card is missing, unless the record is that of an earlier card or of a virtual function.
    for sibling in topology:
        if identity is not None and sibling.address.shares_device(address) and sibling.parent is not None:
            is_physical = not sibling.capabilities.sriov or sibling.identity.device == identity.device
            if is_physical and (sibling.identity.vendor, sibling.identity.serial) == (identity.vendor, identity.serial):
                return Card(topology.lease_address(sibling.address), address, identity)
    raise Failure(
        ExitCode.ABSENT, f"{address} has been removed, and its port has no lost card; see `holdfast topology`"
    )


def _find_vacant_port(address: Address, topology: Topology) -> Address | None:
    ports = (function for function in topology if function.is_port and function.routes_to(address))
    return next((port.address for port in ports if not topology.children(port.address)), None)

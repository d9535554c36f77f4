"""`python -m services.dpc`: containment on the hosts' ports."""

from collections.abc import Iterable

from shared.pcie import Address, Topology
from shared.runtime.pci import FabricReader, PortActors
from shared.runtime.service import Context, run

from ._actor import ContainmentActor


def wanted(topology: Topology) -> Iterable[Address]:
    """Return the ports that can contain."""
    found = (function for function in topology if function.is_port and function.capabilities.dpc)
    return (port.address for port in found if topology.handles_errors(port.address))


async def host(context: Context) -> None:
    """Serve one host until the service stops."""
    await PortActors(context, FabricReader(context.bus, context.host), wanted, ContainmentActor).run()


if __name__ == "__main__":
    run("dpc", host)

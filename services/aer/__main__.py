"""`python -m services.aer`: error reporting of the hosts' root ports and event collectors."""

from collections.abc import Iterable
from functools import partial

from shared.pcie import Address, Topology
from shared.protocol.fabric import Role
from shared.runtime.findings import findings_from_facts
from shared.runtime.pci import FabricClient, PortActors
from shared.runtime.service import Context, run

from ._actor import RootPortActor


def wanted(topology: Topology) -> Iterable[Address]:
    """Return the root ports and event collectors: those that error messages arrive at."""
    found = (function for function in topology if function.kind.receives_errors and function.capabilities.aer)
    return (function.address for function in found if topology.handles_errors(function.address))


async def host(context: Context) -> None:
    """Serve one host until the service stops."""
    fabric = FabricClient(context.bus, context.host, Role.AER, context.settings.instance)
    async with findings_from_facts(context):
        await PortActors(context, fabric, wanted, partial(RootPortActor, fabric=fabric)).run()


if __name__ == "__main__":
    run("aer", host)

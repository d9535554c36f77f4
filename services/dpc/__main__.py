"""Entry point of the DPC service: `python -m holdfast.services.dpc`."""

import holdfast.shared.base.lean_structlog  # noqa: F401

# isort: split

from collections.abc import Iterable

from holdfast.services.dpc.actor import ContainmentActor
from holdfast.shared.pcie import Address, Owner, Topology
from holdfast.shared.runtime.ports import FabricReader, PortActorSupervisor
from holdfast.shared.runtime.service import ServiceContext, run_service


def select_dpc_ports(topology: Topology) -> Iterable[Address]:
    """Return the ports that have a DPC capability and whose errors Holdfast handles."""
    ports = (function for function in topology if function.is_port and function.capabilities.dpc)
    return (port.address for port in ports if topology.control(port.address).errors is Owner.HOLDFAST)


async def serve_host(context: ServiceContext) -> None:
    """Serve one host until the service stops."""
    await PortActorSupervisor(
        context, FabricReader(context.bus, context.host), select_dpc_ports, ContainmentActor
    ).run()


if __name__ == "__main__":
    run_service("dpc", serve_host)

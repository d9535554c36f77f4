"""Entry point of the AER service: `python -m holdfast.services.aer`."""

import holdfast.shared.base.lean_structlog  # noqa: F401

# isort: split

from collections.abc import Iterable
from functools import partial

from holdfast.services.aer.actor import RootPortActor
from holdfast.shared.pcie import Address, Owner, Topology
from holdfast.shared.protocol.fabric import Role
from holdfast.shared.runtime.findings import diagnose_service_events
from holdfast.shared.runtime.ports import FabricClient, PortActorSupervisor
from holdfast.shared.runtime.service import ServiceContext, run_service


def select_root_ports(topology: Topology) -> Iterable[Address]:
    """Return the root ports and event collectors that receive the error messages Holdfast handles."""
    receivers = (function for function in topology if function.kind.receives_errors and function.capabilities.aer)
    return (function.address for function in receivers if topology.control(function.address).errors is Owner.HOLDFAST)


async def serve_host(context: ServiceContext) -> None:
    """Serve one host until the service stops."""
    fabric = FabricClient(context.bus, context.host, Role.AER, context.settings.instance)
    async with diagnose_service_events(context):
        await PortActorSupervisor(context, fabric, select_root_ports, partial(RootPortActor, fabric=fabric)).run()


if __name__ == "__main__":
    run_service("aer", serve_host)

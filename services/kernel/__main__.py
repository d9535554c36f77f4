"""Entry point of the kernel service: `python -m holdfast.services.kernel`."""

import asyncio
import contextlib
from typing import Final

from holdfast.services.kernel.endpoints import SERVICE_NAME, KernelEndpoints
from holdfast.services.kernel.findings import LogForwarder
from holdfast.services.kernel.interface import DriverBinder, HostKernel
from holdfast.services.kernel.link_monitor import LinkMonitor
from holdfast.services.kernel.linux_host import LinuxHost
from holdfast.services.kernel.router import KernelEventRouter
from holdfast.shared.linux import PciSysfs
from holdfast.shared.protocol.fabric import Role
from holdfast.shared.protocol.requests import DriverCall, DriverStep
from holdfast.shared.runtime import (
    EXIT_USAGE,
    BusError,
    FatalError,
    HardwareKind,
    Settings,
    cancel_and_wait,
    wait_for_first,
)
from holdfast.shared.runtime.ports import FabricReader, RefusedError
from holdfast.shared.runtime.service import ServiceContext, run_service

_LEASE_POLL_S: Final = 1.0


def check_real_host(settings: Settings) -> None:
    """Raise FatalError unless the settings describe exactly one real Linux host."""
    if settings.hardware is not HardwareKind.LINUX:
        raise FatalError(
            "the kernel service does not run on the simulator; set HOLDFAST_HARDWARE=linux on a real host", EXIT_USAGE
        )
    if len(settings.hosts) != 1:
        raise FatalError(
            f"the kernel service serves exactly one host, but HOLDFAST_HOSTS lists {len(settings.hosts)}", EXIT_USAGE
        )


async def rebind_drivers_after_leases_close(context: ServiceContext, drivers: DriverBinder) -> None:
    """Rebind the drivers that an earlier process has unbound, once no lease is left, except in quarantine.

    The coordinator may have given up waiting for this service, or may not be running.
    """
    fabric = FabricReader(context.bus, context.host)
    leftovers = list(drivers.unbound_functions)
    while leftovers := [function for function in leftovers if function in drivers.unbound_functions]:
        await asyncio.sleep(_LEASE_POLL_S)
        with contextlib.suppress(BusError, RefusedError):
            lease_list = await fabric.list_leases()
            if all(lease.role is Role.KERNEL for lease in lease_list.leases):
                function = leftovers.pop(0)
                quarantined = (saved.address for entry in lease_list.quarantines for saved in entry.functions)
                if function not in quarantined:
                    await drivers.handle_call(DriverCall(function=function, step=DriverStep.BIND))


async def serve_host(context: ServiceContext) -> None:
    """Serve this Linux host until the service stops."""
    await serve_kernel(context, LinuxHost(context.settings, PciSysfs()))


async def serve_kernel(context: ServiceContext, kernel: HostKernel) -> None:
    """Follow a kernel, and execute driver calls on it, until the service stops."""
    findings = LogForwarder(context)
    links = LinkMonitor(context, kernel, findings.add_line)
    router = KernelEventRouter(context, kernel, links, findings.add_line)
    endpoints = KernelEndpoints(context, router, kernel)
    coroutines = [
        router.run(),
        links.run(),
        findings.run(),
        rebind_drivers_after_leases_close(context, kernel.drivers),
    ]
    # None may outlive this call: the next one follows the same kernel, and a trace pipe has only one reader.
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        subscription = await endpoints.serve()
        try:
            with context.metrics.temporary_gauge_source(endpoints.driver_calls.read_gauges):
                await wait_for_first(asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION), context.stopping.wait())
            for task in (task for task in tasks if task.done()):
                task.result()  # an error restarts the host
        finally:
            await subscription.close()
    finally:
        await cancel_and_wait(*tasks)
        await endpoints.close()


if __name__ == "__main__":
    run_service(SERVICE_NAME, serve_host, owned=True, check=check_real_host)

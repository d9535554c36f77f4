"""Entry point of the kernel service: `python -m holdfast.services.kernel`."""

import holdfast.shared.base.lean_structlog  # noqa: F401

# isort: split

import asyncio

from holdfast.services.kernel.endpoints import SERVICE_NAME, KernelEndpoints
from holdfast.services.kernel.findings import LogForwarder
from holdfast.services.kernel.interface import HostKernel
from holdfast.services.kernel.link_monitor import LinkMonitor
from holdfast.services.kernel.linux_host import LinuxHost
from holdfast.services.kernel.rebinds import PendingRebinds
from holdfast.services.kernel.router import KernelEventRouter
from holdfast.shared.linux import PciSysfs
from holdfast.shared.runtime import (
    EXIT_USAGE,
    FatalError,
    HardwareKind,
    Settings,
    cancel_and_wait,
    wait_for_first,
)
from holdfast.shared.runtime.ports import FabricReader
from holdfast.shared.runtime.service import ServiceContext, run_service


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


async def serve_host(context: ServiceContext) -> None:
    """Serve this Linux host until the service stops."""
    await serve_kernel(context, LinuxHost(context.settings, PciSysfs()))


async def serve_kernel(context: ServiceContext, kernel: HostKernel, rebinds: PendingRebinds | None = None) -> None:
    """Follow a kernel, and execute driver calls on it, until the service stops. `rebinds`: for a caller to watch."""
    rebinds = rebinds or PendingRebinds(kernel.drivers)
    findings = LogForwarder(context)
    links = LinkMonitor(context, kernel, findings.add_line)
    router = KernelEventRouter(context, kernel, links, findings.add_line)
    endpoints = KernelEndpoints(context, router, kernel, rebinds)
    coroutines = [
        router.run(),
        links.run(),
        findings.run(),
        router.traces.follow(),
        rebinds.run(FabricReader(context.bus, context.host), router.record_call),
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

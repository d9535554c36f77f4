"""`python -m services.kernel`: what the kernel of this host does by itself, and its drivers."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final, TypeAlias

from shared.protocol.fabric import Mode, Role
from shared.protocol.requests import DriverCall, DriverStep
from shared.runtime import EXIT_USAGE, BusError, Fatal, HardwareKind, Settings, cancel_and_wait, first_of
from shared.runtime.findings import FindingTeller
from shared.runtime.linux import PciFiles
from shared.runtime.pci import FabricReader, RefusedError
from shared.runtime.service import Context, run

from ._drivers import HostDrivers
from ._endpoints import SERVICE, KernelEndpoints
from ._events import KernelEvent, Seen
from ._host import KernelHost
from ._sources import Hear, Read, listen
from .links import LinkWatch

_LOOK_S: Final = 1.0  # between two looks whether the leases of another mode have ended

Listen: TypeAlias = Callable[[Hear, Read, Path], Coroutine[Any, Any, None]]


def of_this_host(settings: Settings) -> None:
    """Raise Fatal where there is no kernel to speak for."""
    if settings.hardware is not HardwareKind.LINUX:
        raise Fatal(
            "the kernel service does not run on the simulator; set HOLDFAST_HARDWARE=linux on a real host", EXIT_USAGE
        )
    if len(settings.hosts) != 1:
        raise Fatal(
            f"the kernel service serves exactly one host, but HOLDFAST_HOSTS lists {len(settings.hosts)}", EXIT_USAGE
        )


async def give_back(context: Context, drivers: HostDrivers) -> None:
    """In mode observe no coordinator goes on with what a hold in another mode has begun: bind drivers when it has ended."""
    fabric = FabricReader(context.bus, context.host)
    while drivers.taken:
        await asyncio.sleep(_LOOK_S)
        with contextlib.suppress(BusError, RefusedError):
            if all(lease.role is Role.KERNEL for lease in (await fabric.leases()).leases):
                for function in drivers.taken:
                    await drivers.call(DriverCall(function=function, step=DriverStep.BIND))


async def host(context: Context, files: PciFiles | None = None, listen: Listen = listen) -> None:
    """Serve until the service stops. `files` and `listen` are those of the running kernel, but in tests."""
    settings, files = context.settings, PciFiles() if files is None else files
    kernel = KernelHost(context, files)
    drivers = HostDrivers(settings.mode, settings.run_dir, settings.driver_s, files)
    endpoints = KernelEndpoints(context, kernel, drivers)
    findings = FindingTeller(context, of_linux=True)
    links = LinkWatch(context, files, lambda line: findings.hear((line,)))

    def hear(event: KernelEvent) -> None:
        if event.seen is Seen.LINK:
            links.changed()
        else:
            kernel.tell(event)

    works = [kernel.run(), links.run(), listen(hear, lambda line: findings.hear((line,)), files.root)]
    if settings.mode is Mode.OBSERVE:
        works.append(give_back(context, drivers))

    async def work() -> None:  # a task: asyncio complains of a cancelled `gather` whose result nobody asks for
        await asyncio.gather(*works)

    working = asyncio.create_task(work())
    serving = await endpoints.serve()
    try:
        await first_of(working, context.stopping.wait())
        if working.done():
            working.result()  # neither ends by itself but with an error: begin anew
    finally:
        await serving.close()
        await cancel_and_wait(working)
        findings.close()
        await endpoints.close()


if __name__ == "__main__":
    run(SERVICE, host, owned=True, check=of_this_host)

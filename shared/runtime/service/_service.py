"""The skeleton of every service on the bus: one tenure per host after another, and an orderly end.

When the process is to stop, each host's runner is told so and given time to finish what must not be left half done;
then ownership is released, facts are flushed, the connection is drained, and the process exits with 0. A host whose
ownership is lost has its runner cancelled and stands by; a runner that fails is started again, and reads the
registers again. After a fatal error the process exits with a code, for its supervisor to restart it.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, NoReturn

import structlog

from shared.backoff import Backoff
from shared.protocol import subjects
from shared.runtime import timeouts
from shared.runtime._exit_codes import EXIT_BUS_UNREACHABLE, EXIT_OK, Fatal
from shared.runtime._tasks import cancel_and_wait, first_of, unless
from shared.runtime.bus import Bus, BusError, BusUnreachable, NotPermitted

from ._context import Context
from ._health import ServedHost
from ._ownership import Ownership
from ._program import Check, Program, launch

_STEADY_S: Final = 60.0  # a runner that lived as long is restarted without a pause

HostRunner = Callable[[Context], Coroutine[Any, Any, None]]
_log = structlog.get_logger()


def run(
    service: str,
    host_runner: HostRunner,
    *,
    owned: bool = True,
    needs_bus: bool = True,
    check: Check | None = None,
    argv: Sequence[str] | None = None,
) -> NoReturn:
    """Run a service until it is told to stop, and exit.

    `host_runner` is called for each host of HOLDFAST_HOSTS; with `owned`, only while this instance owns the host. It
    calls `context.ready()` when it has read the registers and answers, and returns soon after `context.stopping` is
    set. Without `needs_bus` it is called at once, and the bus is connected when there is one. `check` looks, before anything is begun, for what the service cannot do without, and raises Fatal.
    """

    async def main(program: Program) -> int:
        async with program.bus() as bus:
            return await serve(program, bus, host_runner, owned=owned, needs_bus=needs_bus)

    launch(service, main, check=check, argv=argv)


async def serve(
    program: Program, bus: Bus, host_runner: HostRunner, *, owned: bool = True, needs_bus: bool = True
) -> int:
    """Do what `run` does, on a given bus and without a process around it. Return the code to exit with.

    Raises Fatal.
    """
    try:
        if needs_bus and not await program.connected(bus, timeouts.BUS_SOUGHT_S):
            return EXIT_OK
    except BusUnreachable as missing:
        raise Fatal(str(missing), EXIT_BUS_UNREACHABLE) from missing
    return await _Hosts(program, bus, host_runner, owned=owned).serve(connected=needs_bus)


class _Hosts:
    """The hosts that one process serves over one connection."""

    def __init__(self, program: Program, bus: Bus, host_runner: HostRunner, *, owned: bool) -> None:
        self._program = program
        self._bus = bus
        self._settings = program.settings
        self._stopping = program.stopping
        self._host_runner = host_runner
        self._owned = owned
        self._served = program.health.hosts = {host: ServedHost(owned=owned) for host in program.settings.hosts}

    async def serve(self, *, connected: bool) -> int:
        """Serve all hosts until told to stop, or until the connection is closed for good.

        Connect beside it where that is not done yet. Raises Fatal.
        """
        hosts: list[asyncio.Task[Any]] = [
            asyncio.create_task(self._host(host), name=host) for host in self._settings.hosts
        ]
        if not connected:
            hosts.append(asyncio.create_task(self._program.connected(self._bus)))
        all_hosts = asyncio.gather(*hosts)
        try:
            await first_of(all_hosts, self._bus.closed.wait())
            if all_hosts.done():
                all_hosts.result()
                return EXIT_OK
        finally:
            await cancel_and_wait(*hosts, timeout_s=timeouts.SERVICE_CANCELLED_S)
        _log.critical("the NATS connection was closed permanently", url=self._settings.nats_url_shown)
        return EXIT_BUS_UNREACHABLE

    async def _host(self, host: str) -> None:
        """Serve one host, tenure after tenure, until told to stop."""
        loop = asyncio.get_running_loop()
        pauses = Backoff(longest_s=timeouts.RESTART_MAX_S)
        while not self._stopping.is_set():
            started = loop.time()
            try:
                await self._tenure(host)
            except Fatal:
                raise
            except NotPermitted as denied:
                if not self._served[host].was_ready:
                    raise self._program.wrong_credential(denied) from denied
                _log.error("NATS permission denied, restarting", host=host, error=str(denied))
            except BusError as trouble:
                _log.warning("service interrupted, restarting", host=host, error=str(trouble))
            except Exception as crash:  # noqa: BLE001 - the supervisor's job: log every crash, start over
                _log.error("service crashed, restarting", host=host, exc_info=crash)
            if loop.time() - started > _STEADY_S:
                pauses.reset()
            await self._program.pause(pauses.next())

    async def _tenure(self, host: str) -> None:
        """Own the host (if it is to be owned) and run its runner, until stopping or deposed."""
        if not self._owned:
            await self._run_runner(host, None)
            return
        key = subjects.owner_key(host, self._program.service)
        last = self._served[host].ownership
        ownership = Ownership(
            self._bus,
            key,
            self._settings.instance,
            self._settings.owner_s,
            preferred=host == self._settings.hosts[0],
            before=None if last is None else last.owner,
        )
        self._served[host].ownership = ownership
        acquiring = await unless(self._stopping.wait(), ownership.acquire())
        if acquiring.cancelled():
            return
        acquiring.result()
        keeping = asyncio.create_task(ownership.keep(), name=f"keep {key}")
        try:
            await self._run_runner(host, ownership)
        finally:
            await ownership.release()
            await cancel_and_wait(keeping)

    async def _run_runner(self, host: str, ownership: Ownership | None) -> None:
        """Run the runner until it ends; told to stop it is given time, deposed it has none."""
        context = Context(
            self._program.service,
            host,
            self._bus,
            self._settings,
            ownership,
            self._stopping,
            self._program.metrics,
        )
        self._served[host].context = context
        running = asyncio.create_task(self._host_runner(context), name=host)
        deposed = asyncio.Event() if ownership is None else ownership.lost
        try:
            await first_of(running, self._stopping.wait(), deposed.wait())
            if self._stopping.is_set():
                await first_of(running, deposed.wait(), timeout_s=timeouts.SERVICE_END_S)
            if running.done():
                running.result()
                return
            context.log.warning("cancelling", why="shutdown timed out" if self._stopping.is_set() else "ownership lost")
        finally:
            self._served[host].leave()
            running.cancel()
            await self._ended(running)

    async def _ended(self, running: asyncio.Future[None]) -> None:
        """Wait until a cancelled runner has ended: no second one beside it; but once stopping, in bounded time."""
        await first_of(running, self._stopping.wait())
        await asyncio.wait({running}, timeout=timeouts.SERVICE_CANCELLED_S)

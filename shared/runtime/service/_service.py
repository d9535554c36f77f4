"""The main loop of every service: own each host, run the service for it, and shut down in order.

At shutdown each host's runner is notified and gets time to finish the work that must not be interrupted. Then ownership
is released, events are flushed, the connection is drained, and the process exits with 0. If the ownership of a host is
lost, its runner is cancelled and the instance stands by. A runner that fails is restarted and reads the registers
again. After a fatal error the process exits with an error code, for its supervisor to restart it.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, NoReturn

import structlog

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.protocol import subjects
from holdfast.shared.runtime import timeouts
from holdfast.shared.runtime._crashes import report_crash, start_crash_history
from holdfast.shared.runtime._exit_codes import EXIT_BUS_UNREACHABLE, EXIT_OK, FatalError
from holdfast.shared.runtime._tasks import cancel_and_wait, run_until_stopped, wait_for_first
from holdfast.shared.runtime.bus import Bus, BusError, BusUnreachable, NotPermitted

from ._context import ServiceContext
from ._health import ServedHost
from ._ownership import HostOwnership
from ._process import PrerequisiteCheck, ServiceMain, ServiceProcess, launch_process

_BACKOFF_RESET_AFTER_S: Final = 60.0  # a runner that ran this long restarts with the shortest delay

HostRunner = Callable[[ServiceContext], Coroutine[Any, Any, None]]
_log = structlog.get_logger()


def run_service(
    service: str,
    host_runner: HostRunner,
    *,
    owned: bool = True,
    needs_bus: bool = True,
    check: PrerequisiteCheck | None = None,
    argv: Sequence[str] | None = None,
    before_retry: ServiceMain | None = None,
) -> NoReturn:
    """Run a service until it is stopped, and exit the process.

    `host_runner` is called for each host of HOLDFAST_HOSTS; with `owned`, only while this instance owns the host. It
    calls `context.set_ready()` once it has read the registers and serves requests, and returns soon after
    `context.stopping` is set. Without `needs_bus` it is called at once, and NATS is connected in the background.
    For `check` and `before_retry`, see `launch_process`.
    """

    async def main(process: ServiceProcess) -> int:
        async with process.unconnected_bus() as bus:
            return await serve_hosts(process, bus, host_runner, owned=owned, needs_bus=needs_bus)

    launch_process(service, main, check=check, argv=argv, before_retry=before_retry)


async def serve_hosts(
    process: ServiceProcess, bus: Bus, host_runner: HostRunner, *, owned: bool = True, needs_bus: bool = True
) -> int:
    """Like `run_service`, but on a given bus and without managing the process. Return the exit code.

    Raises FatalError.
    """
    try:
        if needs_bus and not await process.connect(bus, timeouts.NATS_FIRST_CONNECT_S):
            return EXIT_OK
    except BusUnreachable as error:
        raise FatalError(str(error), EXIT_BUS_UNREACHABLE) from error
    return await _HostSupervisor(process, bus, host_runner, owned=owned).serve(connected=needs_bus)


class _HostSupervisor:
    """Supervises the runners of all hosts that one process serves over one connection."""

    def __init__(self, process: ServiceProcess, bus: Bus, host_runner: HostRunner, *, owned: bool) -> None:
        self._process = process
        self._bus = bus
        self._settings = process.settings
        self._stopping = process.stopping
        self._host_runner = host_runner
        self._owned = owned
        self._served_host_by_name = process.health.hosts = {
            host: ServedHost(needs_ownership=owned) for host in process.settings.hosts
        }

    async def serve(self, *, connected: bool) -> int:
        """Serve all hosts until the process stops, or the connection is closed permanently.

        Unless already `connected`, connect in the background. Raises FatalError.
        """
        hosts: list[asyncio.Task[Any]] = [
            asyncio.create_task(self._supervise_host(host), name=host) for host in self._settings.hosts
        ]
        if not connected:
            hosts.append(asyncio.create_task(self._process.connect(self._bus)))
        all_hosts = asyncio.gather(*hosts)
        try:
            await wait_for_first(all_hosts, self._bus.closed.wait())
            if all_hosts.done():
                all_hosts.result()
                return EXIT_OK
        finally:
            await cancel_and_wait(*hosts, timeout_s=timeouts.SERVICE_CANCEL_S)
        _log.critical("the NATS connection was closed permanently", url=self._settings.nats_url_shown)
        return EXIT_BUS_UNREACHABLE

    async def _supervise_host(self, host: str) -> None:
        """Serve one host until the process stops, restarting after errors and after a loss of ownership."""
        self._served_host_by_name[host].crashes = start_crash_history(self._settings.reconcile_s)
        loop = asyncio.get_running_loop()
        backoff = Backoff(max_s=timeouts.MAX_RESTART_DELAY_S)
        while not self._stopping.is_set():
            started = loop.time()
            try:
                await self._own_and_run(host)
            except FatalError:
                raise
            except NotPermitted as denied:
                if not self._served_host_by_name[host].was_ready:
                    raise self._process.wrong_credential_error(denied) from denied
                _log.error("NATS permission denied, restarting", host=host, error=str(denied))
            except BusError as error:
                _log.warning("service interrupted, restarting", host=host, error=str(error))
            except Exception as crash:  # noqa: BLE001 - a supervisor logs every crash and restarts
                report_crash("service crashed, restarting", crash, host=host)
            if loop.time() - started > _BACKOFF_RESET_AFTER_S:
                backoff.reset()
            await self._process.sleep_unless_stopping(backoff.next_delay_s())

    async def _own_and_run(self, host: str) -> None:
        """Acquire the host if that is required, and run its runner until shutdown or loss of ownership."""
        if not self._owned:
            await self._run_runner(host, None)
            return
        key = subjects.owner_key(host, self._process.service)
        last = self._served_host_by_name[host].ownership
        ownership = HostOwnership(
            self._bus,
            key,
            self._settings.instance,
            self._settings.owner_s,
            preferred=host == self._settings.hosts[0],
            previous_owner=None if last is None else last.owner,
            may_renew_by_reading=self._settings.renews_by_reading if last is None else last.may_renew_by_reading,
        )
        ownership.store_error = self._served_host_by_name[host].store_error  # until a write succeeds
        self._served_host_by_name[host].ownership = ownership
        announcing = asyncio.create_task(self._announce_standby(ownership), name=f"standby {key}")
        try:
            acquiring = await run_until_stopped(self._stopping.wait(), ownership.acquire())
        finally:
            announcing.cancel()
        if acquiring.cancelled():
            return
        acquiring.result()
        heartbeats = asyncio.create_task(ownership.send_heartbeats(), name=f"keep {key}")
        try:
            await self._run_runner(host, ownership)
        finally:
            await ownership.release()
            await cancel_and_wait(heartbeats)

    async def _announce_standby(self, ownership: HostOwnership) -> None:
        """Answer pings under the name for standbys, until cancelled.

        NATS reports at once if no process listens to a subject. So a client need not wait to learn that there is none.
        """
        await ownership.is_standing_by.wait()
        backoff = Backoff()
        while True:
            try:
                subscription = await self._bus.serve(subjects.standby_name(self._process.service), {})
            except BusError:
                await asyncio.sleep(backoff.next_delay_s())
            else:
                break
        try:
            await asyncio.Event().wait()
        finally:
            await subscription.close()

    async def _run_runner(self, host: str, ownership: HostOwnership | None) -> None:
        """Run the host's runner. It gets a grace period at shutdown, but none when the ownership is lost."""
        context = ServiceContext(
            self._process.service,
            host,
            self._bus,
            self._settings,
            ownership,
            self._stopping,
            self._process.metrics,
        )
        self._served_host_by_name[host].context = context
        running = asyncio.create_task(self._host_runner(context), name=host)
        ownership_lost = asyncio.Event() if ownership is None else ownership.lost
        try:
            await wait_for_first(running, self._stopping.wait(), ownership_lost.wait())
            if self._stopping.is_set():
                await wait_for_first(running, ownership_lost.wait(), timeout_s=timeouts.SERVICE_SHUTDOWN_S)
            if running.done():
                running.result()
                return
            context.log.warning("cancelling", why="shutdown timed out" if self._stopping.is_set() else "ownership lost")
        finally:
            self._served_host_by_name[host].on_runner_ended()
            running.cancel()
            await self._wait_for_cancelled_runner(running)

    async def _wait_for_cancelled_runner(self, running: asyncio.Future[None]) -> None:
        """Wait for a cancelled runner, so that two never overlap. At shutdown the wait is bounded."""
        await wait_for_first(running, self._stopping.wait())
        await asyncio.wait({running}, timeout=timeouts.SERVICE_CANCEL_S)

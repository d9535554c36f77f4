"""`python -m holdfast.services.machine`: simulated hardware for one host.

Like real hardware, the simulator does not depend on NATS: it serves its socket at once, and connects to NATS when that
is available. So it has its own main function instead of a runner for each host.
"""

import holdfast.shared.base.lean_structlog  # noqa: F401

# isort: split

import contextlib
from pathlib import Path

import structlog

from holdfast.services.machine.endpoints import SERVICE_NAME, MachineEndpoints
from holdfast.services.machine.machine import Machine, make_boot_id
from holdfast.services.machine.server import MachineServer
from holdfast.services.machine.topology.loader import load_topology
from holdfast.services.machine.topology.specs import InvalidHardwareError, TopologyFile
from holdfast.shared.base.backoff import Backoff
from holdfast.shared.runtime import (
    EXIT_FAILED,
    EXIT_OK,
    EXIT_UNWRITABLE,
    EXIT_USAGE,
    BusAuthError,
    BusError,
    FatalError,
    NatsBus,
    NotPermitted,
    Settings,
    start_crash_history,
    wait_for_first,
)
from holdfast.shared.runtime.service import ServedHost, ServiceContext, ServiceProcess, launch_process

_log = structlog.get_logger()


def load_configured_topology(settings: Settings) -> TopologyFile:
    """Read the topology file. Raises FatalError if it is invalid."""
    if len(settings.hosts) != 1:
        raise FatalError(f"the simulator serves one host; HOLDFAST_HOSTS names {len(settings.hosts)}", EXIT_USAGE)
    try:
        return load_topology(settings.topology)
    except InvalidHardwareError as error:
        text = str(error).replace(str(settings.topology), _name_file(settings.topology), 1)
        raise FatalError(text, EXIT_USAGE) from error


def _name_file(path: Path) -> str:
    """Add the source of a bind mount, because that is the name by which a container's user knows the file."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n")[:-1]:
            source, target = line.decode(errors="replace").split(" ")[3:5]
            if target == str(path):
                return f"{source} (mounted at {path})".replace(r"\040", " ")
    return str(path)


async def run_simulator(program: ServiceProcess) -> int:
    """Run the simulator until the process is asked to stop."""
    settings = program.settings
    topology = load_configured_topology(settings)
    try:
        machine = Machine(topology, make_boot_id(topology))
    except InvalidHardwareError as error:
        raise FatalError(f"topology file {_name_file(settings.topology)}: {error}", EXIT_USAGE) from error
    program.health.hosts = {settings.hosts[0]: ServedHost(needs_ownership=False)}
    socket = MachineServer(machine, settings.machine_socket)
    try:
        await socket.start()
    except InvalidHardwareError as error:
        raise FatalError(str(error), EXIT_FAILED) from error
    except OSError as error:
        raise FatalError(
            f"the socket {settings.machine_socket} cannot be created ({error.strerror or error}): set "
            "HOLDFAST_MACHINE_SOCKET to a path in a writable directory",
            EXIT_UNWRITABLE,
        ) from error
    functions = len(machine.enumerate_addresses())
    _log.info("powered on", host=settings.hosts[0], socket=str(settings.machine_socket), function_count=functions)
    try:
        await _serve_with_reconnect(program, machine)
    finally:
        await socket.close()
    return EXIT_OK


async def _serve_with_reconnect(program: ServiceProcess, machine: Machine) -> None:
    """Serve NATS requests until the process stops, and reconnect if the connection closes permanently."""
    (served,) = program.health.hosts.values()
    served.crashes = start_crash_history(program.settings.reconcile_s)
    backoff = Backoff()
    while not program.stopping.is_set():
        try:
            async with program.connected_bus() as bus:
                if bus is not None:
                    await _serve_connection(program, machine, bus)
        except BusError as error:
            if not served.was_ready and isinstance(error, BusAuthError):
                raise
            if not served.was_ready and isinstance(error, NotPermitted):
                raise program.wrong_credential_error(error) from error
            _log.warning(
                "NATS is unavailable; the simulated hardware keeps running",
                host=program.settings.hosts[0],
                error=str(error),
            )
        await program.sleep_unless_stopping(backoff.next_delay_s())


async def _serve_connection(program: ServiceProcess, machine: Machine, bus: NatsBus) -> None:
    """Serve requests until this connection closes or the process stops."""
    (host,) = program.settings.hosts
    served = program.health.hosts[host]
    served.context = ServiceContext(SERVICE_NAME, host, bus, program.settings, None, program.stopping, program.metrics)
    endpoints = MachineEndpoints(machine, host, program.settings.driver_s)
    try:
        subscription = await endpoints.serve(bus)
        served.context.set_ready()
        with program.metrics.temporary_gauge_source(endpoints.driver_calls.read_gauges):
            await wait_for_first(bus.closed.wait(), program.stopping.wait())
        await subscription.close()
    finally:
        served.on_runner_ended()
        await endpoints.close()


if __name__ == "__main__":
    launch_process(SERVICE_NAME, run_simulator, check=load_configured_topology)

"""All of Holdfast on one machine: an embedded NATS server and the six services, each in its own process.

No child outlives the parent, however the parent exits.
"""

import asyncio
import contextlib
import os
import secrets
import signal
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, Self

import msgspec

from holdfast.services.nats_supervisor.store_guard import StoreGuard
from holdfast.shared.base.errors import Failure
from holdfast.shared.processes.process import ChildProcess, OutputLineHandler, ProcessError
from holdfast.shared.processes.scratch import ScratchDirectory
from holdfast.shared.protocol import routes
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.routes import REAL_HOST_SERVICES, User, port_drivers_for_mode
from holdfast.shared.runtime import HardwareKind, cancel_and_wait

from . import nats_server
from .state_dir import LEDGER_FILE_NAME, lock_state_dir, validate_ledger

# The order in which services are stopped: each one before those that it sends requests to.
SERVICE_STOP_PHASES: Final = (("coordinator",), ("hotplug", "aer", "dpc", "kernel"), ("fabric",), ("machine",))
_ALL_SERVICES: Final = tuple(service for phase in SERVICE_STOP_PHASES for service in phase)
SIMULATOR_SERVICES: Final = tuple(service for service in _ALL_SERVICES if service in routes.SIMULATOR_SERVICES)
NATS_PROCESS_NAME: Final = "nats"
WEB_UI_PROCESS: Final = "page"

_READY_TIMEOUT_S: Final = 300.0  # thousands of functions on a loaded machine; 2 to 3 s is usual
_STOP_GRACE_S: Final = 10.0  # above a service's worst case: 6 s to finish, 2 s to cancel, and the drain
_COMMAND_STOP_GRACE_S: Final = 5.0  # for a command whose caller was cancelled
_RUN_MODULE_FLAGS: Final = ("-P", "-m")  # -P: ignore modules in the current directory
_ANY_HEALTH_ADDRESS: Final = "127.0.0.1:0"  # several stacks may run here; each service logs its address
# These variables configure the command, and must not reach the services.
_NOT_INHERITED_ENV: Final = frozenset(
    {
        "HOLDFAST_LEASE",
        "HOLDFAST_LEASE_KEY",
        "HOLDFAST_LEASE_SESSION",
        "HOLDFAST_HOST",
        "HOLDFAST_NATS_CREDENTIAL",
        "HOLDFAST_NATS_CA",
        "HOLDFAST_TLS",
        "HOLDFAST_LOG_FORMAT",  # their output is parsed here, so it must stay JSON
        "HOLDFAST_MODE",  # a shell may have these two for the host's own services
        "HOLDFAST_OWN",
    }
)


class CliCommandResult(msgspec.Struct, frozen=True):
    """The exit code and the combined output of a finished command."""

    exit_code: int
    output: str


class _LogLine(msgspec.Struct):
    event: str = ""


def _is_ready_line(line: str) -> bool:
    try:
        return msgspec.json.decode(line, type=_LogLine).event == "ready"
    except msgspec.MsgspecError:
        return False


class SubprocessStack:
    """An async context manager that starts NATS and all services on entry, and stops them on exit.

    With `keys`, a directory made by `keys init`, NATS uses TLS and each service connects as its own user. `environment`
    applies to every service and `service_environments` to single ones, by name, on top of the caller's own environment.
    `on_line` receives every line of output. Without `state_dir`, state is kept in a temporary directory. Without a
    `topology` there is no simulator: the fabric drives this host's hardware, alongside its kernel.
    """

    def __init__(
        self,
        topology: Path | None,
        *,
        state_dir: Path | None = None,
        port: int | None = None,
        host: str = "lab",
        keys: Path | None = None,
        environment: Mapping[str, str] | None = None,
        service_environments: Mapping[str, Mapping[str, str]] | None = None,
        on_line: OutputLineHandler = lambda _name, _line: None,
    ) -> None:
        self.host = host
        self.topology = topology
        self.environment = dict(environment or {})
        mode = Mode(self.environment.get("HOLDFAST_MODE", Mode.OBSERVE))
        needed = routes.SIMULATOR_SERVICES if topology else REAL_HOST_SERVICES | port_drivers_for_mode(mode)
        self.services = tuple(service for service in _ALL_SERVICES if service in needed)
        self.processes: dict[str, ChildProcess] = {}
        self._port = port
        self._keys = keys
        self.service_environments = {name: dict(values) for name, values in (service_environments or {}).items()}
        self._on_line = on_line
        self._scratch = ScratchDirectory()
        self.state_dir = state_dir or self._scratch.path
        self._state_lock_fd: int | None = None
        self._store_guard = StoreGuard(self.state_dir / "jetstream")
        self._store_watch: asyncio.Task[None] | None = None
        self._service_user = ""  # of a server without keys that this stack has started
        self.url = ""

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Start NATS, then all services in parallel, and wait until they are ready. Raises ProcessError or Failure."""
        self._state_lock_fd = lock_state_dir(self.state_dir)
        await validate_ledger(self.state_dir)
        await self.start_nats()
        self._store_watch = asyncio.create_task(self._watch_nats_store(), name="NATS store")
        # The simulator and the fabric are spawned first, but not awaited: each service waits for its dependencies.
        for service in reversed(self.services):
            await self.spawn(service)
        try:
            async with asyncio.TaskGroup() as group:
                for service in self.services:
                    group.create_task(self.processes[service].wait_ready(_READY_TIMEOUT_S))
        except* ProcessError as failed:
            raise _pick_root_cause(failed.exceptions) from None

    async def start_nats(self) -> None:
        """Start the NATS server. After a restart it listens on the same port."""
        if self._keys is None:
            self._service_user = self._service_user or f"services{secrets.token_hex()}"
        guard_arguments = self._store_guard.prepare_start()
        command = (
            *nats_server.write_config_and_build_command(self.state_dir, self._port, self._keys, protects_events=True),
            *guard_arguments,
        )
        server = await ChildProcess.start(
            NATS_PROCESS_NAME,
            command,
            nats_server.server_environment(self._service_user),
            on_line=self._on_nats_line,
            is_ready=nats_server.is_ready_line,
        )
        self.processes[NATS_PROCESS_NAME] = server
        self.url = nats_server.parse_listen_url(await server.wait_ready(_READY_TIMEOUT_S))
        self._port = int(self.url.rpartition(":")[2])

    def _on_nats_line(self, name: str, line: str) -> None:
        self._store_guard.on_line(line)
        if (shown := line if self._keys else nats_server.explain_keyless_line(line)) is not None:
            self._on_line(name, shown)

    async def _watch_nats_store(self) -> None:
        """Restart a running NATS server whenever that makes its store writable."""
        while True:
            reason = await self._store_guard.wait_until_restart_helps()
            if self.processes[NATS_PROCESS_NAME].exit_code is None:
                self._on_line(NATS_PROCESS_NAME, f"[WRN] restarting nats-server: {reason}")
                try:
                    await self.restart(NATS_PROCESS_NAME)
                except (ProcessError, Failure, OSError) as error:
                    self._on_line(NATS_PROCESS_NAME, f"[ERR] cannot restart nats-server: {error}")

    async def spawn(self, service: str, name: str | None = None) -> ChildProcess:
        """Start one service without waiting for it. With another `name`, start a standby instance."""
        name = name or service
        process = await ChildProcess.start(
            name,
            (self.python_executable(name), *_RUN_MODULE_FLAGS, f"holdfast.services.{service}"),
            self._process_environment(service, name),
            on_line=self._on_line,
            is_ready=_is_ready_line,
        )
        self.processes[name] = process
        return process

    def python_executable(self, name: str) -> str:
        """Return the interpreter for a process. A subclass overrides this to run another release."""
        del name
        return sys.executable

    def kill(self, name: str, signal_number: int = signal.SIGKILL) -> None:
        """Send a signal to a process of the stack."""
        self.processes[name].send_signal(signal_number)

    async def wait_exited(self, name: str) -> int:
        """Wait until a process has exited. Return its exit code, negative for a signal."""
        return await self.processes[name].wait_exited()

    async def restart(self, name: str) -> None:
        """Stop a process, start it again, and wait until it is ready."""
        await self.processes[name].stop(_STOP_GRACE_S)
        if name == NATS_PROCESS_NAME:
            await self.start_nats()
        else:
            await (await self.spawn(name)).wait_ready(_READY_TIMEOUT_S)

    async def run_command(self, *argv: str) -> CliCommandResult:
        """Run a `holdfast` command against this stack, as an operator would, until it exits."""
        output: list[str] = []
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
        process = await ChildProcess.start(
            "holdfast",
            (sys.executable, *_RUN_MODULE_FLAGS, "holdfast.services.console", *argv),
            {
                **inherited,
                "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', os.defpath)}",
                "HOLDFAST_NATS_URL": self.url,
                "HOLDFAST_HOST": self.host,
            },
            on_line=lambda _, line: output.append(line),
            is_ready=lambda _: False,
        )
        try:
            return CliCommandResult(await process.wait_exited(), "\n".join(output))
        finally:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.shield(process.stop(_COMMAND_STOP_GRACE_S))

    async def stop(self, grace_s: float = _STOP_GRACE_S) -> None:
        """Stop all processes in order. Those of each phase are killed after `grace_s`."""
        if self._store_watch is not None:
            await cancel_and_wait(self._store_watch)
        regular = {*self.services, NATS_PROCESS_NAME}
        standbys = tuple(name for name in self.processes if name not in regular)
        for phase in (standbys, *SERVICE_STOP_PHASES, (NATS_PROCESS_NAME,)):
            await asyncio.gather(*(self.processes[name].stop(grace_s) for name in phase if name in self.processes))
        if self._state_lock_fd is not None:
            os.close(self._state_lock_fd)
            self._state_lock_fd = None
        self._store_guard.close()
        self._scratch.remove()

    def credential_environment(self, user: str) -> dict[str, str]:
        """Return the variables with which `user` (a service or role) connects to NATS. The web UI is a viewer."""
        if self._keys is None:
            return {}
        if user in _ALL_SERVICES:
            name = f"{user}-{self.host}"
        elif user == WEB_UI_PROCESS:
            name = User.VIEWER
        else:
            name = user
        return {
            "HOLDFAST_NATS_CREDENTIAL": str(self._keys.absolute() / f"{name}.nk"),
            "HOLDFAST_NATS_CA": str(self._keys.absolute() / "ca.pem"),
            "HOLDFAST_TLS": "on",
        }

    @property
    def service_url(self) -> str:
        """The URL with which a service connects. Without keys, only it allows publishing events."""
        return self.url.replace("//", f"//{self._service_user}:@", 1) if self._service_user else self.url

    @property
    def machine_socket(self) -> Path:
        """The socket on which the simulator serves its hardware."""
        return self._scratch.path / "machine.sock"

    def _process_environment(self, service: str, name: str) -> dict[str, str]:
        inherited = {key: value for key, value in os.environ.items() if key not in _NOT_INHERITED_ENV}
        return {
            **inherited,
            "PYTHONUNBUFFERED": "1",
            "HOLDFAST_NATS_URL": self.service_url,
            "HOLDFAST_HOSTS": self.host,
            **({"HOLDFAST_TOPOLOGY": str(self.topology.absolute())} if self.topology else {}),
            "HOLDFAST_LEDGER": str(self.state_dir / LEDGER_FILE_NAME),
            "HOLDFAST_MACHINE_SOCKET": str(self.machine_socket),
            "HOLDFAST_HEALTH": _ANY_HEALTH_ADDRESS,
            **self.credential_environment(service),
            **self.environment,
            **self.service_environments.get(service, {}),
            **self.service_environments.get(name, {}),
            "HOLDFAST_HARDWARE": HardwareKind.SIMULATOR if self.topology else HardwareKind.LINUX,
        }


def _pick_root_cause(failures: Iterable[Exception]) -> ProcessError:
    """Choose the failure to report: a process that exited, rather than those that timed out waiting for it."""
    causes = [error for error in failures if isinstance(error, ProcessError)]
    return next((error for error in causes if error.code is not None), causes[0])

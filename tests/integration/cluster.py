"""A multi-host deployment for tests: a NATS cluster, several hosts, and two coordinators.

Each host has its own simulator and fabric; hotplug, AER and DPC serve all hosts. The two coordinators list the hosts in
opposite orders, so that each owns some of them.
"""

import asyncio
import contextlib
import json
import os
import shutil
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import nats
from nats.js.api import StreamInfo

from holdfast.services.laboratory.stack import nats_server
from holdfast.services.laboratory.stack.subprocess_stack import SIMULATOR_SERVICES, SubprocessStack
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.protocol import decode, subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.records import OwnershipRecord
from holdfast.shared.runtime import BusError
from tests.integration.bench import LONG_TIMEOUTS, Bench
from tests.integration.invariants import verdicts
from tests.integration.network import Network
from tests.topologies import slot

HOSTS: Final = ("east", "west")
COORDINATORS: Final = ("coordinator-1", "coordinator-2")
BUCKET: Final = "KV_PCIE"
TIMEOUT_S: Final = 60.0
_STOP_GRACE_S: Final = 10.0
_REQUEST_TIMEOUT_S: Final = 3.0
_POLL_INTERVAL_S: Final = 0.05
_ADDRESS: Final = "127.0.0.1"
_PORT_SERVICES: Final = ("hotplug", "aer", "dpc")
_SHORT_TIMEOUTS: Final = {f"HOLDFAST_{name}_S": "1" for name in ("OWNER", "ALLOWED", "GRACE")}
_STORE_MB: Final = 4096  # more than any test writes

_CONF: Final = """
server_name: {name}
listen: "{address}:{port}"
jetstream {{ store_dir: "{store}", sync_interval: always, max_file_store: {limit} }}
"""
_ROUTES: Final = """
cluster {{ name: holdfast, listen: "{address}:{port}", routes: [{routes}] }}
"""

PORTS: Final = "".join(map(slot, range(1, 5)))  # so that tests need not share one


class NatsCluster:
    """One or three nats-servers. They keep their ports and their storage across `kill` and `restart`."""

    def __init__(
        self, directory: Path, size: int, *, store_mb: int = _STORE_MB, network: Network | None = None
    ) -> None:
        """With a `network`, each server runs on the network node of the same name."""
        self.names = tuple(f"nats-{number}" for number in range(1, size + 1))
        self._network = network
        clients, routes = _free_ports(size), _free_ports(size)
        addresses = [_ADDRESS if network is None else network.address(name) for name in self.names]
        self.urls = [f"nats://{address}:{port}" for address, port in zip(addresses, clients, strict=True)]
        self.url = ",".join(self.urls)
        self.processes: dict[str, ChildProcess] = {}
        self._confs: dict[str, Path] = {}
        self._stores = [directory / name for name in self.names]
        route_urls = ", ".join(f'"nats://{at}:{port}"' for at, port in zip(addresses, routes, strict=True))
        for name, address, client, route in zip(self.names, addresses, clients, routes, strict=True):
            store = directory / name
            text = _CONF.format(name=name, address=address, port=client, store=store, limit=f"{store_mb}MB")
            if size > 1:
                text += _ROUTES.format(address=address, port=route, routes=route_urls)
            self._confs[name] = directory / f"{name}.conf"
            self._confs[name].write_text(text)

    async def restart(self, name: str) -> None:
        """Start a server that does not run, and wait until it accepts connections."""
        command = (nats_server.find_nats_binary(), "--config", str(self._confs[name]))
        with _on_node(self._network, name):
            process = await ChildProcess.start(
                name, command, os.environ, on_line=_ignore, is_ready=nats_server.is_ready_line
            )
        self.processes[name] = process
        await process.wait_ready(TIMEOUT_S)

    async def kill(self, name: str) -> None:
        """Kill a server as a crash would: leadership is not handed over, and no connection is closed."""
        await self.processes[name].stop(0.0)

    async def restart_all(self, *, emptied: bool) -> None:
        """Let all servers crash at once, and start them again; `emptied`: with new disks."""
        await asyncio.gather(*map(self.kill, self.names))
        for store in self._stores if emptied else ():
            shutil.rmtree(store)
        await asyncio.gather(*map(self.restart, self.names))

    async def stream_info(self, name: str) -> StreamInfo:
        """Request a stream's state from JetStream."""
        client = await nats.connect(self.url.split(","))
        try:
            return await client.jetstream().stream_info(name)
        finally:
            await client.close()

    async def leader(self, stream: str) -> str:
        """Return the name of the server that leads a stream."""
        cluster = (await self.stream_info(stream)).cluster
        assert cluster is not None
        assert cluster.leader
        return cluster.leader

    async def move_leader(self, stream: str, name: str) -> None:
        """Make this server the leader of a stream."""
        placement = json.dumps({"placement": {"preferred": name}}).encode()

        async def is_leader() -> bool:
            cluster = (await self.stream_info(stream)).cluster
            if cluster is None or cluster.leader != name:
                client = await nats.connect(self.url.split(","))
                try:
                    await client.request(f"$JS.API.STREAM.LEADER.STEPDOWN.{stream}", placement)
                finally:
                    await client.close()
                return False
            return True

        await _poll_until(is_leader)

    async def wait_until_replicated(self) -> None:
        """Wait until every replica of every stream is there and up to date."""

        async def is_replicated() -> bool:
            infos = [await self.stream_info(name) for name in (BUCKET, subjects.EVENT_STREAM_NAME)]
            followers = [peer for info in infos if info.cluster for peer in info.cluster.replicas or ()]
            return len(followers) == len(infos) * (len(self._confs) - 1) and all(peer.current for peer in followers)

        await _poll_until(is_replicated)

    async def stop(self) -> None:
        await asyncio.gather(*(process.stop(_STOP_GRACE_S) for process in self.processes.values()))


class PartialStack(SubprocessStack):
    """Some services, by process name, on an existing NATS server. They are started but not awaited.

    With a `network`, each process runs on the network node of the same name.
    """

    def __init__(
        self, url: str, topology: Path, services: Mapping[str, str], *, network: Network | None = None, **options: Any
    ) -> None:
        super().__init__(topology, on_line=self._record_line, **options)
        self.lines: list[tuple[str, str]] = []  # process name and output line
        self.url = url
        self._services = services
        self._network = network

    async def spawn(self, service: str, name: str | None = None) -> ChildProcess:
        with _on_node(self._network, name or service):
            return await super().spawn(service, name)

    def credential_environment(self, user: str) -> dict[str, str]:
        return {
            **super().credential_environment(user),
            **({"HOLDFAST_TLS": "off"} if self._network else {}),
        }  # an isolated network

    async def start(self) -> None:
        self.state_dir.mkdir(parents=True, exist_ok=True)
        for name, service in self._services.items():
            await self.spawn(service, name)

    def _record_line(self, name: str, line: str) -> None:
        """Keep the line, and print it for pytest to show if the test fails."""
        self.lines.append((name, line))
        print(f"{name}: {line}")  # noqa: T201 - captured by pytest

    async def wait_for_log(self, name: str, event: str, since: int, times: int = 1, about: str = "") -> None:
        """Wait until a process has logged `event` (mentioning `about`) `times` times after the first `since` lines."""

        async def is_logged() -> bool:
            lines = (line for process_name, line in self.lines[since:] if process_name == name and about in line)
            return sum(f'"event":"{event}"' in line for line in lines) >= times

        await _poll_until(is_logged)

    async def restart(self, name: str) -> None:
        """Stop a process if it still runs, and start it again."""
        await self.processes[name].stop(_STOP_GRACE_S)
        await self.spawn(self._services[name], name)


class SingleHostDeployment:
    """An async context manager that runs all services of one host on a NATS cluster.

    The timeouts are short: with one server, a silent process is considered dead after a second.
    """

    def __init__(self, directory: Path, bus: NatsCluster, **options: Any) -> None:
        topology = directory / "topology.toml"
        topology.write_text("".join(map(slot, range(1, 6))))
        environment = {"HOLDFAST_HEALTH": f"{_ADDRESS}:0", **_SHORT_TIMEOUTS, **options.pop("environment", {})}
        services = dict(zip(SIMULATOR_SERVICES, SIMULATOR_SERVICES, strict=True))
        self.nats = bus
        self.stack = PartialStack(
            bus.url, topology, services, state_dir=directory / "state", environment=environment, **options
        )
        self.bench = Bench(self.stack)
        self._exit_stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with self._exit_stack:
            self._exit_stack.push_async_callback(self.nats.stop)
            for name in self.nats.names:  # one at a time: a thread can be on only one network node
                await self.nats.restart(name)
            await self._exit_stack.enter_async_context(self.bench)
            await self.bench.await_startup_events()
            self._exit_stack = self._exit_stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._exit_stack.aclose()

    def are_all_running(self) -> bool:
        """Return whether no service has exited."""
        return all(process.exit_code is None for process in self.stack.processes.values())


class Cluster:
    """An async context manager that runs both hosts until they are idle. `benches` has a Bench for each host.

    The shared services start when only the first NATS server is up, and must wait for the others.
    """

    def __init__(self, directory: Path, *, servers: int, environment: Mapping[str, str]) -> None:
        self.nats = NatsCluster(directory, servers)
        self.benches: dict[str, Bench] = {}
        self._topology = directory / "topology.toml"
        self._topology.write_text(PORTS)
        self._directory = directory
        # The other coordinator must take over before the fabric expires a lease, however busy the machine is.
        long_grace = {"HOLDFAST_GRACE_S": LONG_TIMEOUTS["HOLDFAST_GRACE_S"]}
        self._environment = {"HOLDFAST_HEALTH": f"{_ADDRESS}:0", **long_grace, **environment}
        self._exit_stack = AsyncExitStack()
        self.shared = PartialStack(
            self.nats.url,
            self._topology,
            {name: name for name in _PORT_SERVICES} | dict.fromkeys(COORDINATORS, "coordinator"),
            state_dir=directory / "shared",
            environment=self._environment | {"HOLDFAST_HOSTS": ",".join(HOSTS)},
            service_environments={
                COORDINATORS[0]: {"HOLDFAST_INSTANCE": COORDINATORS[0]},
                COORDINATORS[1]: {"HOLDFAST_INSTANCE": COORDINATORS[1], "HOLDFAST_HOSTS": ",".join(reversed(HOSTS))},
            },
        )

    async def __aenter__(self) -> Self:
        try:
            self._exit_stack.push_async_callback(self.nats.stop)
            first, *others = self.nats.names
            await self.nats.restart(first)
            await self._exit_stack.enter_async_context(self.shared)
            if others:
                for name in self.shared.processes:
                    await self.shared.wait_for_log(name, "streams not ready, retrying", since=0)
            await asyncio.gather(*map(self.nats.restart, others))
            await self.nats.wait_until_replicated()
            for host in HOSTS:
                self.benches[host] = await self._exit_stack.enter_async_context(Bench(self._make_host_stack(host)))
        except BaseException:
            await self._exit_stack.aclose()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._exit_stack.aclose()

    def _make_host_stack(self, host: str) -> PartialStack:
        services = {"machine": "machine", "fabric": "fabric"}
        state = self._directory / host
        return PartialStack(
            self.nats.url, self._topology, services, host=host, state_dir=state, environment=self._environment
        )

    async def owner(self, host: str) -> str | None:
        """Return the name of the coordinator that owns a host, or None if none does."""
        entry = await self.benches[host].bus.get(subjects.owner_key(host, "coordinator"))
        if entry is None:
            return None
        record: OwnershipRecord = decode(entry.value, OwnershipRecord)
        return None if record.released else record.owner.rpartition(":")[0]

    async def wait_for_owner(self, host: str, name: str) -> None:
        """Wait until a coordinator owns a host."""

        async def is_owner() -> bool:
            return await self.owner(host) == name

        await _poll_until(is_owner)


def other_coordinator(coordinator: str) -> str:
    """Return the name of the other coordinator."""
    return next(name for name in COORDINATORS if name != coordinator)


async def start_hung_recovery(bench: Bench, port: int, step: str = "error_detected") -> str:
    """Trigger DPC on a port whose driver hangs in `step`, and wait until it does. Return the lease."""
    since = bench.mark()
    address = f"00:{port:02x}.0"
    await bench.hang_driver(f"{port:02x}:00.0", step)
    await bench.inject("dpc", address, reason="uncorrectable")
    started = await bench.wait_event(EventType.RECOVERY_STARTED, address, since=since)

    async def entered() -> bool | None:
        steps = {event.data["step"] for event in bench.events(EventType.RECOVERY_STEP, address, since)}
        return step in steps or None

    await bench.eventually(entered, "the driver is called")
    assert started.lease is not None
    return started.lease


async def finish_hung_recovery(bench: Bench, port: int, lease: str | None = None) -> None:
    """Release the hung driver once NATS is available, and wait until the recovery has kept the device.

    `lease` is the lease that it must end with. If the fabric has expired the first one, the callbacks run under
    another.
    """

    async def answered() -> bool | None:
        with contextlib.suppress(TimeoutError):  # a frozen server may have lost the reply
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                await bench.unhang_driver(f"{port:02x}:00.0")
                return True
        return None

    await bench.eventually(answered, "the driver answers")
    record = await bench.wait_closed(f"00:{port:02x}.0", lease, timeout_s=TIMEOUT_S)
    assert verdicts(record) == {f"0000:{port:02x}:00.0": "kept"}


async def _poll_until(condition: Callable[[], Awaitable[bool]]) -> None:
    """Poll until `condition` is true. Errors are ignored, because NATS may have no leader for a moment."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(BusError, nats.errors.Error, OSError):
                if await condition():
                    return
            await asyncio.sleep(_POLL_INTERVAL_S)


def _on_node(network: Network | None, node: str) -> AbstractContextManager[None]:
    return contextlib.nullcontext() if network is None else network.inside(node)


def _free_ports(count: int) -> list[int]:
    """Reserve ports by binding all of them before releasing any."""
    probes = [socket.create_server((_ADDRESS, 0)) for _ in range(count)]
    ports = [probe.getsockname()[1] for probe in probes]
    for probe in probes:
        probe.close()
    return ports


def _ignore(_name: str, _line: str) -> None:
    pass

"""A hub and its hosts on 127.0.0.1, set up with the commands that an operator uses."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import nats

import holdfast
from holdfast.services.laboratory.stack.monitor import pin_metrics_address
from holdfast.services.laboratory.stack.nats_server import find_nats_binary
from holdfast.shared.health import Health
from holdfast.shared.keys.link import HubLink, JoinCredential
from holdfast.shared.keys.users import render_config
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import encode, subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.hosts import HostSummary
from holdfast.shared.runtime import wall_clock
from tests.docs.blocks import commands_that_need
from tests.integration.bench import LONG_TIMEOUTS, ForkedStack
from tests.integration.cli import Cli
from tests.topologies import slot

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
TIMEOUT_S: Final = 180.0  # JetStream retries a source at least every two minutes
_HUB_PORTS: Final = 3
MANUAL = Path(__file__).parents[3] / "docs/fleet.md"


def free_ports(count=_HUB_PORTS):
    """Return the first of some consecutive free ports, below the range that the kernel assigns by itself."""
    while True:
        first = 20000 + int.from_bytes(os.urandom(2)) % 12000
        with contextlib.ExitStack() as probes, contextlib.suppress(OSError):
            for port in range(first, first + count):
                probes.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return first


async def eventually(probe, what, timeout_s=TIMEOUT_S):
    """Return the first true result of `probe`."""
    deadline = asyncio.get_running_loop().time() + timeout_s
    while not (result := await probe()):
        assert asyncio.get_running_loop().time() < deadline, f"not seen: {what}"
        await asyncio.sleep(0.2)
    return result


async def run(*arguments, code=0, **environment):
    """Run `holdfast`, check its exit code, and return its stdout and stderr."""
    actual, out, err = await Cli(environment=environment).run(*map(str, arguments))
    assert code in {actual, None}, f"holdfast {arguments} ended with {actual}: {out}{err}"
    return out, err


def follow_manual(action, directory, backup):
    """Run the manual's command to "back up" or to "restore" a hub that is in another place, without systemd."""
    (command,) = commands_that_need(f"a hub to {action}", MANUAL)
    line = command.line.replace("/etc/holdfast/hub", str(directory)).replace("/root/holdfast-hub", str(backup))
    subprocess.run(("sh", "-c", line.replace("systemctl", "true")), check=True)


async def stored_sequences(fleet, host, count, key="operator"):
    """Wait until the hub has `count` events of a host, and return their sequence numbers."""

    async def probe():
        sequences = [event.seq for event in await fleet.events(host, on_hub=True, key=key)]
        return len(sequences) >= count and sequences

    return await eventually(probe, f"{count} events of {host}")


class HubServer:
    """One server of a hub, started as `hub init` says."""

    def __init__(self, directory: Path, port: int):
        self.directory, self.port = directory, port
        self.process = None
        self.log = directory.with_suffix(".log")
        self.store, self.is_supervised = directory.with_suffix(".store"), False

    async def start(self):
        command = (find_nats_binary(), "-c", "nats.conf", "-sd", str(self.store))
        if self.is_supervised:
            command = (sys.executable, "-m", "holdfast.services.nats_supervisor", str(self.store), *command)
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self.directory / "server", stdout=log, stderr=log)  # noqa: ASYNC220

        async def listens():
            assert self.process.poll() is None, self.log.read_text()[-2000:]
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0

        await eventually(listens, "the hub's port")

    def kill(self):
        if self.process is not None:
            self.process.send_signal(signal.SIGTERM if self.is_supervised else signal.SIGKILL)
            self.process.wait()


class Cable:
    """Forwards the ports of a hub. While `connected` is clear, nothing passes and nothing is closed."""

    def __init__(self, hub_port):
        self.port, self._hub_port = free_ports(), hub_port
        self.connected = asyncio.Event()
        self.connections_to_drop = 0
        self._servers, self._tasks = [], set()

    async def __aenter__(self):
        self.connected.set()
        for offset in (0, 1):
            forward = partial(self._forward, self._hub_port + offset)
            self._servers.append(await asyncio.start_server(forward, "127.0.0.1", self.port + offset))
        return self

    async def __aexit__(self, *_):
        for item in self._servers:
            item.close()
        for task in self._tasks:
            task.cancel()

    def reroute(self, credential):
        """Make a credential use this cable."""
        fields = json.loads(credential.read_text())
        fields["servers"][0]["port"] = self.port
        credential.write_text(json.dumps(fields))
        return credential

    async def _forward(self, port, reader, writer):
        self._tasks.add(asyncio.current_task())
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            if self.connections_to_drop:
                self.connections_to_drop -= 1
                return
            await self.connected.wait()
            hub_reader, hub_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(self._copy(reader, hub_writer), self._copy(hub_reader, writer))

    async def _copy(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while await self.connected.wait() and (data := await reader.read(1 << 16)):
                await self.connected.wait()
                writer.write(data)
                await writer.drain()


class Fleet:
    """`servers` are those of the hub; `stacks` the running hosts, by name."""

    def __init__(self, directory: Path, size=1):
        self.directory = directory
        self.servers = [HubServer(directory / f"hub{number}", free_ports()) for number in range(1, size + 1)]
        self.stacks = {}
        self._topology = directory / "topology.toml"
        self._topology.write_text(slot(1))

    async def __aenter__(self):
        first = self.servers[0].directory
        names = ",".join(f"127.0.0.1:{server.port}" for server in self.servers)
        await run("hub", "init", names, "--member", 1, "--directory", first)
        for number, server in enumerate(self.servers[1:], start=2):
            subprocess.run(("cp", "-a", first, server.directory), check=True)  # noqa: ASYNC221
            await run("hub", "init", "--member", number, "--directory", server.directory)
        try:
            for server in self.servers:
                await server.start()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_):
        await asyncio.gather(*(stack.stop() for stack in self.stacks.values()))
        for server in self.servers:
            server.kill()

    def keys(self, machine):
        return self.directory / machine / "keys"

    async def add(self, name, *options):
        """Add a host on every server, and return the file with its credential."""
        printed = {(await run("hub", "add", name, *options, "--directory", item.directory))[0] for item in self.servers}
        assert len(printed) == 1, "all servers issue the same credential"
        file = self.directory / f"{name}.json"
        file.write_text(printed.pop())
        return file

    async def join(self, credential, host, machine=None, code=0):
        return await run(
            "join", credential, "--keys", self.keys(machine or host), "--json", code=code, HOLDFAST_HOST=host
        )

    async def start_host(self, host, machine=None, *, is_linked=True, make_stack=ForkedStack):
        """Start the NATS server and the services of a host that has joined, and wait until the hub reaches them."""
        machine = machine or host
        self.stacks[host] = stack = make_stack(
            self._topology,
            state_dir=self.directory / machine / "state",
            host=host,
            keys=self.keys(machine),
            environment=LONG_TIMEOUTS,
            on_line=lambda name, line: pin_metrics_address(self.stacks[host], name, line),  # for `start_monitor`
        )
        await stack.start()

        async def responds():
            return (await Cli(environment=self.environment()).run("status", "--host", host))[0] == 0

        if is_linked:
            await eventually(responds, f"{host} through the hub")

    async def add_and_start(self, host):
        await self.join(await self.add(host), host)
        await self.start_host(host)

    def environment(self, host=None, key="operator"):
        """Return the settings of a client of the hub, or of a host's own server."""
        if host is not None:
            stack = self.stacks[host]
            return {"HOLDFAST_NATS_URL": stack.url, "HOLDFAST_HOST": host, **stack.credential_environment(key)}
        return {
            "HOLDFAST_NATS_URL": ",".join(f"tls://127.0.0.1:{server.port}" for server in self.servers),
            "HOLDFAST_NATS_CREDENTIAL": str(self.servers[0].directory / f"{key}.nk"),
            "HOLDFAST_NATS_CA": str(self.servers[0].directory / "ca.pem"),
        }

    def connect(self, host, *, on_hub=True, key="operator"):
        settings = self.environment(None if on_hub else host, key)
        url, credential, ca = (settings[f"HOLDFAST_NATS_{name}"] for name in ("URL", "CREDENTIAL", "CA"))
        return holdfast.connect(url, host, credential=credential, ca=ca)

    async def on_hub(self, *arguments, code=0, key="operator"):
        return await run(*arguments, code=code, **self.environment(key=key))

    async def hosts(self):
        out, _ = await self.on_hub("hosts", "--json", code=None)
        return {row["host"]: row for row in map(json.loads, out.splitlines())}

    async def events(self, host, *, on_hub, key="operator"):
        async with self.connect(host, on_hub=on_hub, key=key) as session:
            return [event async for event in session.events()]

    async def assert_hub_has_every_event_once(self, host, earlier=()):
        async def is_complete():
            with contextlib.suppress(holdfast.Failure):
                return await self.events(host, on_hub=True) == [*earlier, *await self.events(host, on_hub=False)]

        await eventually(is_complete, f"the events of {host} on the hub")


class BareHost:
    """A NATS server that uses a host's credential and restricts nothing, as the root user of that host could run it."""

    def __init__(self, directory: Path, credential: Path):
        self.port, self._directory = free_ports(1), directory
        self.credential = msgspec.json.decode(credential.read_bytes(), type=JoinCredential)
        directory.mkdir()
        (directory / "ca.pem").write_text(self.credential.ca)
        link = HubLink(credential=self.credential, ca_file=str(directory / "ca.pem"), machine="")
        account = {"jetstream": "enabled", "users": [{"user": "root", "password": "root"}], "mappings": link.mappings}
        options = {
            **link.server_options,
            "listen": f"127.0.0.1:{self.port}",
            "jetstream": {"store_dir": str(directory)},
            "accounts": {"SERVICES": account},
        }
        (directory / "nats.conf").write_text(render_config(options))

    async def __aenter__(self):
        with (self._directory / "log").open("ab") as log:
            command = (find_nats_binary(), "-c", str(self._directory / "nats.conf"))
            environment = os.environ | {"GOMAXPROCS": "1"}  # the benchmark runs hundreds of these
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)  # noqa: ASYNC220

        async def ignore(_error):
            pass

        self.client = await nats.connect(
            f"nats://root:root@127.0.0.1:{self.port}",
            reconnect_time_wait=0.05,
            max_reconnect_attempts=2000,
            error_cb=ignore,
        )
        return self

    async def __aexit__(self, *_):
        await self.client.close()
        self.process.kill()
        self.process.wait()

    async def create_stream(self):
        await self.client.jetstream().add_stream(
            name=subjects.EVENT_STREAM_NAME, subjects=list(subjects.EVENT_SUBJECTS)
        )

    async def store_event(self, sequence, *, subject_host=None, claimed_host=None):
        own = self.credential.host
        event = Event(
            what=EventType.LINK_UP,
            host=claimed_host or own,
            port=Address.parse(PORT),
            service="hotplug",
            seq=sequence,
            at=wall_clock(),
        )
        await self.client.jetstream().publish(
            subjects.event(subject_host or own, event.port, event.what), encode(event)
        )

    async def publish_summary(self, host=None, **fields):
        summary = HostSummary(
            **{"at": wall_clock(), "health": Health.HEALTHY, "version": "0.4.0", "mode": "protect"} | fields
        )
        await self.client.publish(subjects.summary(host or self.credential.host), encode(summary))
        await self.client.flush()


async def heard(fleet, host, **summary):
    """Publish a host's summary until the hub has it, and return the host's row."""

    async def probe():
        await host.publish_summary(**summary)
        row = (await fleet.hosts()).get(host.credential.host, {})
        return row.get("last_heard") and row

    return await eventually(probe, "the summary")

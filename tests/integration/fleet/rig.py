"""A hub and its hosts on 127.0.0.1, set up with the commands that an operator uses."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
from pathlib import Path
from typing import Final

import holdfast
from holdfast.services.laboratory.stack.nats_server import find_nats_binary
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from tests.integration.bench import LONG_TIMEOUTS
from tests.integration.cli import Cli
from tests.topologies import slot

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
TIMEOUT_S: Final = 120.0
_HUB_PORTS: Final = 3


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


class HubServer:
    """One server of a hub, started as `hub init` says."""

    def __init__(self, directory: Path, port: int):
        self.directory, self.port = directory, port
        self.process = None
        self.log = directory.with_suffix(".log")

    async def start(self):
        command = (find_nats_binary(), "-c", "nats.conf", "-sd", str(self.directory.with_suffix(".store")))
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self.directory / "server", stdout=log, stderr=log)  # noqa: ASYNC220

        async def listens():
            assert self.process.poll() is None, self.log.read_text()[-2000:]
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0

        await eventually(listens, "the hub's port")

    def kill(self):
        if self.process is not None:
            self.process.send_signal(signal.SIGKILL)
            self.process.wait()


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

    async def start_host(self, host, machine=None):
        """Start the NATS server and the services of a host that has joined, and wait until the hub reaches them."""
        machine = machine or host
        self.stacks[host] = stack = SubprocessStack(
            self._topology,
            state_dir=self.directory / machine / "state",
            host=host,
            keys=self.keys(machine),
            environment=LONG_TIMEOUTS,
        )
        await stack.start()

        async def responds():
            return (await Cli(environment=self.environment()).run("status", "--host", host))[0] == 0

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

    async def events(self, host, *, on_hub):
        async with self.connect(host, on_hub=on_hub) as session:
            return [event async for event in session.events()]

    async def assert_hub_has_every_event_once(self, host, earlier=()):
        async def is_complete():
            with contextlib.suppress(holdfast.Failure):
                return await self.events(host, on_hub=True) == [*earlier, *await self.events(host, on_hub=False)]

        await eventually(is_complete, f"the events of {host} on the hub")

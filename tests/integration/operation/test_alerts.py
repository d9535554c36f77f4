"""One cause, one page: each process is killed and the disk is filled, while two Prometheus servers watch.

One scrapes each service, and the other the monitor. Four hosts fail at the same time, which also shows that one host's
outage does not suppress the alert of another.
"""

import asyncio
import contextlib
import json
import signal
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from holdfast.services.laboratory.stack import monitor, web_ui
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from tests.integration.bench import LONG_TIMEOUTS
from tests.integration.fleet.rig import eventually
from tests.integration.prometheus import run_prometheus
from tests.topologies import slot

# An outage suppresses its consequences for another minute, so it comes after those that it could hide.
CAUSES_BY_HOST = {
    "a": ("aer", "fabric", "host"),
    "b": ("dpc", "machine", "monitor"),
    "c": ("hotplug", "coordinator", "nats"),
    "d": ("page", "disk"),
}
WAYS = ("services", "monitor")
SETTLE_S = 6  # the other services notice an outage at their next reconcile, and Prometheus at its next scrape


def expected_alerts(cause, way):
    """Return the critical alerts for a cause, each as its name and the component that it names."""
    if cause == "monitor" and way == "services":
        return set()  # the monitor is no target there
    if cause == "disk":
        return {("HoldfastDiskFault", "")}
    special = {
        "nats": ("HoldfastCannotRecover", "NATS"),
        "host": ("HoldfastServiceDown", "all" if way == "services" else "monitor"),
    }
    return {special.get(cause, ("HoldfastServiceDown", cause))}


class TextfileHandler(SimpleHTTPRequestHandler):
    """Serves the file of `check --textfile`, as node_exporter does."""

    def do_GET(self):
        self.path = "/holdfast.prom"
        super().do_GET()

    def guess_type(self, _path):
        return "text/plain"

    def log_message(self, *_):
        pass


class Host:
    """The processes of `holdfast up`, without its restarts."""

    def __init__(self, name, directory, disk):
        self.name, self.directory, self.disk = name, directory, disk
        directory.mkdir()
        (topology := directory / "topology.toml").write_text(slot(1))
        self.stack = SubprocessStack(
            topology,
            host=name,
            state_dir=disk and disk.path,
            environment={**LONG_TIMEOUTS, "HOLDFAST_RECONCILE_S": "2"},
            on_line=lambda name, line: monitor.pin_metrics_address(self.stack, name, line),
        )

    async def start(self, cleanup):
        await cleanup.enter_async_context(self.stack)
        assert await web_ui.start_web_ui(self.stack, any_port=True)
        self.monitor = await monitor.start_monitor(self.stack, any_port=True)
        self.addresses = {
            name: self.stack.service_environments[name]["HOLDFAST_HEALTH"] for name in (*self.stack.services, "page")
        }
        (self.directory / "lspci").write_text((await self.stack.run_command("dump")).output + "\n")
        assert await self.check() == 0
        server = ThreadingHTTPServer(("127.0.0.1", 0), partial(TextfileHandler, directory=self.directory))
        threading.Thread(target=cleanup.enter_context(server).serve_forever, daemon=True).start()
        cleanup.callback(server.shutdown)
        self.node_exporter = f"127.0.0.1:{server.server_port}"

    def list_targets(self, way):
        if way == "monitor":
            return [(self.monitor, {"service": "monitor", "host": self.name})]
        # The rules must find the host of a service by themselves. All hosts have the web UI's address.
        return [
            (address, {"service": name} | ({"host": self.name} if name == "page" else {}))
            for name, address in self.addresses.items()
        ]

    async def check(self):
        sources = ("--lspci", self.directory / "lspci", "--nats", self.stack.url)
        return (await self.stack.run_command("check", *map(str, sources), "--textfile", str(self.directory))).exit_code

    async def read_problem(self):
        """Return the first problem of `holdfast hosts` as it prints it, or its error. Empty for a healthy host."""
        result = await self.stack.run_command("hosts", "--json")
        if not result.output.startswith("{"):
            return result.output
        return next((f"{item['component']}: {item['reason']}" for item in json.loads(result.output)["problems"]), "")

    async def has_problem(self, text):
        return text in await self.read_problem()

    async def list_alerts(self, prometheus, expression):
        return [
            (labels["alertname"], labels.get("service", labels.get("component", "")))
            for labels in await prometheus.query(expression)
            if labels.get("host") == self.name or labels.get("instance") in self.addresses.values()
        ]

    def list_victims(self, cause):
        return list(self.stack.processes) if cause == "host" else [cause]

    async def fail(self, cause, signal_number):
        if cause == "disk":
            self.disk.fill()
            await eventually(lambda: self.has_problem("NATS: its disk is full"), "NATS runs on its reserve")
            self.disk.fill()
            await eventually(lambda: self.has_problem("NATS: cannot store records"), "the reserve is used up")
        else:
            for name in self.list_victims(cause):
                self.stack.kill(name, signal_number)

    async def repair(self, cause, signal_number):
        if cause == "disk":
            self.disk.free()
        elif signal_number == signal.SIGSTOP:
            for name in self.list_victims(cause):
                self.stack.kill(name, signal.SIGCONT)
        else:
            await asyncio.gather(*map(self.stack.restart, self.list_victims(cause)))


async def assert_names_the_cause(host, cause, servers):
    problem = await host.read_problem()
    if cause in {"page", "monitor"}:
        assert not problem  # no recovery needs them
    elif cause in {"nats", "host"}:
        assert "NATS" in problem
    else:
        component = "NATS" if cause == "disk" else cause
        assert problem.startswith(f"{component}: ")
        assert cause != "disk" or "disk" in problem
    if cause not in {"page", "monitor", "host"}:
        component = "NATS" if cause in {"nats", "disk"} else cause
        health = f'holdfast_host_health{{host="{host.name}", component="{component}"}}'
        await eventually(lambda: servers["monitor"].query(health), health)


async def run_outage(host, cause, signal_number, servers):
    async def has_alerts(state, *, of_cause):
        for way, server in servers.items():
            alerts = await host.list_alerts(server, f'ALERTS{{severity="critical", alertstate=~"{state}"}}')
            if sorted(alerts) != sorted(expected_alerts(cause, way) if of_cause else ()):
                return False
        return True

    await host.fail(cause, signal_number)
    await eventually(lambda: has_alerts("firing", of_cause=True), f"only the alert for {cause}")
    assert await host.check() == (0 if cause in {"page", "monitor"} else 7)
    await asyncio.gather(assert_names_the_cause(host, cause, servers), asyncio.sleep(SETTLE_S))
    # An alert that is not even pending would not fire in a longer outage either.
    await eventually(lambda: has_alerts("pending|firing", of_cause=True), f"no other pending alert for {cause}")
    await host.repair(cause, signal_number)

    async def is_healthy():
        await asyncio.sleep(2)
        return await host.check() == 0

    await eventually(lambda: has_alerts("pending|firing", of_cause=False), f"the end of the alert for {cause}")
    await eventually(is_healthy, f"a healthy host after {cause}")


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "signal_number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.campaign)], ids=["dead", "frozen"]
)
async def test_each_cause_fires_one_critical_alert(tmp_path, disk, signal_number):
    hosts = [Host(name, tmp_path / name, disk if "disk" in causes else None) for name, causes in CAUSES_BY_HOST.items()]
    async with contextlib.AsyncExitStack() as cleanup:
        await asyncio.gather(*(host.start(cleanup) for host in hosts))
        servers, node_exporters = {}, [(host.node_exporter, {"host": host.name}) for host in hosts]
        for way in WAYS:
            targets = [target for host in hosts for target in host.list_targets(way)]
            servers[way] = await cleanup.enter_async_context(run_prometheus(tmp_path / way, targets, node_exporters))
        for way, server in servers.items():
            count = sum(len(host.list_targets(way)) + 1 for host in hosts)
            await eventually(partial(server.query, f"count(holdfast:target_host) == {count}"), "every target")

        async def run_outages(host):
            for cause in CAUSES_BY_HOST[host.name]:
                await run_outage(host, cause, signal_number, servers)

        async with asyncio.TaskGroup() as group:
            for host in hosts:
                group.create_task(run_outages(host))

        # No other alert has fired at any time, however briefly.
        for way, server in servers.items():
            for host in hosts:
                fired = await host.list_alerts(
                    server, 'max_over_time(ALERTS{severity="critical", alertstate="firing"}[1h])'
                )
                expected = [alert for cause in CAUSES_BY_HOST[host.name] for alert in expected_alerts(cause, way)]
                assert sorted(fired) == sorted(expected), (way, host.name)

"""Benchmark of a hub by number of hosts: `python -m tests.integration.fleet.bench [HOSTS...]`.

Each host is a real NATS server that is joined as a leaf node. In place of its services, one client subscribes to their
subjects and publishes the summary. An idle host sends nothing else to its hub. 500 hosts need about 8 GB.
"""

# ruff: noqa: T201

import asyncio
import contextlib
import json
import os
import resource
import ssl
import statistics
import sys
import tempfile
import time
from pathlib import Path

import msgspec
import psutil

from holdfast.services.console.commands.hub.server import apply_configuration
from holdfast.shared.client import list_hosts
from holdfast.shared.keys import hub_store
from holdfast.shared.keys.hub import SYSTEM_ACCOUNT, JoinedHost
from holdfast.shared.protocol import permissions
from holdfast.shared.protocol.hosts import SUMMARY_INTERVAL_S
from holdfast.shared.protocol.routes import ROUTES, SERVICE_USERS
from holdfast.shared.runtime import wall_clock
from holdfast.shared.runtime.bus import connect_admin

from .rig import BareHost, Fleet, eventually, free_ports

WINDOW_S = 2 * SUMMARY_INTERVAL_S


async def add_hosts(fleet, names):
    """Add all hosts with one reload, and return their credential files."""
    directory = fleet.servers[0].directory
    hosts = {name: JoinedHost(full_name=name) for name in names}
    hub, ca = msgspec.structs.replace(hub_store.read_hub(directory), hosts=hosts), (directory / "ca.pem").read_bytes()
    hub_store.write_hub(directory, hub, wall_clock())
    await apply_configuration(hub, ca.decode(), wait_s=60)
    for name in names:
        (fleet.directory / f"{name}.json").write_bytes(msgspec.json.encode(hub.make_credential(name, ca)))
    return [fleet.directory / f"{name}.json" for name in names]


async def act_as_services(host, phase_s):
    for route in ROUTES:
        if route.receivers & SERVICE_USERS:
            await host.client.subscribe(permissions.fill_subject(route, host.credential.host, "*"))
    await host.create_stream()
    await host.store_event(1)
    await asyncio.sleep(phase_s)
    while True:
        await host.publish_summary()
        await asyncio.sleep(SUMMARY_INTERVAL_S)


async def sample(server):
    hub, tls = hub_store.read_hub(server.directory), ssl.create_default_context(cafile=server.directory / "ca.pem")
    async with connect_admin(f"tls://127.0.0.1:{server.port}", tls, hub.derive_seed(SYSTEM_ACCOUNT)) as admin:
        counters = json.loads(await admin.request(f"$SYS.REQ.SERVER.{admin.server_id}.VARZ"))["data"]
    process = psutil.Process(server.process.pid)
    return counters["in_msgs"] + counters["out_msgs"], sum(process.cpu_times()[:2]), process.memory_info().rss


async def measure_window(server):
    before = await sample(server)
    await asyncio.sleep(WINDOW_S)
    messages, cpu_s, rss = await sample(server)
    return {
        "messages/s": (messages - before[0]) / WINDOW_S,
        "CPU %": 100 * (cpu_s - before[1]) / WINDOW_S,
        "MB": rss / 1e6,
    }


@contextlib.asynccontextmanager
async def open_web_ui(fleet):
    port = free_ports(1)
    settings = fleet.environment(key="viewer") | {"HOLDFAST_PAGE": f"127.0.0.1:{port}", "HOLDFAST_HEALTH": "off"}
    page = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "holdfast.services.page", env=os.environ | settings, stdout=asyncio.subprocess.PIPE
    )
    try:
        while b'"ready"' not in (line := await page.stdout.readline()):
            assert line, "the web UI has exited"
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(f"GET /events HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n\r\n".encode())
        assert b" 200 " in await reader.readline()
        reading = asyncio.create_task(reader.read())
        yield
        reading.cancel()
        writer.close()
    finally:
        page.terminate()
        await page.wait()


async def time_of(command):
    """Return the elapsed time of a command, and its CPU time, which other work on the machine does not change."""
    started, cpu_s = time.monotonic(), sum(os.times()[2:4])
    await command
    return time.monotonic() - started, sum(os.times()[2:4]) - cpu_s


async def measure(directory, count):
    names = [f"host-{number}" for number in range(count)]
    async with Fleet(directory) as fleet, contextlib.AsyncExitStack() as hosts:
        for number, credential in enumerate(await add_hosts(fleet, names)):
            host = await hosts.enter_async_context(BareHost(directory / names[number], credential))
            hosts.callback(asyncio.create_task(act_as_services(host, SUMMARY_INTERVAL_S * number / count)).cancel)
        async with fleet.connect("host-0") as session:

            async def is_complete():
                rows, events = await list_hosts(session.bus), [event async for event in session.bus.read_events()]
                await asyncio.sleep(5)
                return {row.health for row in rows} == {"healthy"} and len(events) == count

            await eventually(is_complete, "the summary and the event of every host", timeout_s=600)
        results = await measure_window(fleet.servers[0])
        async with open_web_ui(fleet):
            results |= {f"{name}, web UI": value for name, value in (await measure_window(fleet.servers[0])).items()}
            times = [await time_of(fleet.on_hub("hosts")) for _ in range(5)]
            results["`hosts`, s"], results["`hosts`, CPU s"] = map(statistics.median, zip(*times, strict=True))
        results["`hub add`, s"], _ = await time_of(fleet.add("one-more"))
        return results


async def main(counts):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    baseline = None
    for count in counts:
        with tempfile.TemporaryDirectory() as directory:
            results = await measure(Path(directory), count)
        baseline = baseline or results
        print(f"{count} hosts ({count / counts[0]:g} times the baseline)")
        for name, value in results.items():
            print(f"  {name:<22}{value:9.2f}  {value / baseline[name]:6.1f} times", flush=True)


if __name__ == "__main__":
    asyncio.run(main([int(count) for count in sys.argv[1:]] or [10, 100, 500]))

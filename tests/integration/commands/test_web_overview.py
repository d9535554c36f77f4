"""The web UI's overview in Chromium, on a real hub with 500 hosts. One host runs; the others are only summaries.

With SCREENSHOTS=DIR, each state is also saved as images.
"""

import asyncio
import json
import signal
import ssl

import msgspec
import nats
import pytest
import pytest_asyncio

from holdfast.services.console.commands.hub.commands import write_and_apply
from holdfast.services.laboratory.stack.subprocess_stack import WEB_UI_PROCESS
from holdfast.shared.health import Assessment, Health
from holdfast.shared.keys import hub_store
from holdfast.shared.keys.hub import SUMMARIES_ACCOUNT, JoinedHost
from holdfast.shared.protocol import encode, subjects
from holdfast.shared.protocol.hosts import SUMMARY_INTERVAL_S, HostSummary
from holdfast.shared.runtime import cancel_and_wait, wall_clock
from tests.browser import chromium, needs_chromium
from tests.integration.bench import READY_TIMEOUT_S
from tests.integration.commands.web_console import MARKUP, Console, count_of, text_of
from tests.integration.fleet.rig import PORT, Fleet, run
from tests.simulated import on_processes

pytestmark = [on_processes("module"), needs_chromium]

RUNNING, SILENT, LONG_NAME = "lab-1", "node-250", "storage" * 9
NAMES = [LONG_NAME, *(f"node-{number}" for number in range(1, 499))]
PROBLEMS = {
    "node-498": (
        Assessment("0000:3b:00.0", Health.FAILED, "Slot 3 is quarantined: 4 recoveries in 60 s"),
        Assessment("0000:5e:00.0", Health.DEGRADED, "link is 2.5 GT/s x4, capable of 16 GT/s x4"),
    ),
    "node-30": (Assessment("0000:5e:00.0", Health.DEGRADED, f"{MARKUP}{'x' * 200}"),),
    "node-4": (Assessment("NATS", Health.DEGRADED, "its disk is full"),),
}
SHOWN_HOSTS = "[...document.querySelectorAll('.host a')].map((link) => link.textContent)"
HOSTS_OF_ITEMS = "import('/state.js').then(({items}) => [...new Set([...items.keys()].map((n) => n.split('/')[1]))])"


async def publish_summaries(hub, ca):
    """Store summaries as if the hosts had sent them."""
    url, seed = f"tls://{hub.servers[0].address()}", hub.derive_seed(SUMMARIES_ACCOUNT).decode()
    async with await nats.connect(url, nkeys_seed_str=seed, tls=ssl.create_default_context(cadata=ca)) as client:
        for host in set(NAMES) - {SILENT}:
            problems = PROBLEMS.get(host, ())
            health = problems[0].health if problems else Health.HEALTHY
            summary = HostSummary(wall_clock(), health, problems, "protect", "0.4.0", int(host == "node-4"))
            await client.publish(subjects.summary(host), encode(summary))
        await client.flush()


async def repeat_summaries(hub, ca):
    while True:
        await asyncio.sleep(SUMMARY_INTERVAL_S)
        await publish_summaries(hub, ca)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory):
    async with Fleet(tmp_path_factory.mktemp("overview")) as fleet:
        await fleet.add_and_start(RUNNING)
        fleet.stacks[RUNNING].service_environments["monitor"] = {"HOLDFAST_METRICS": "off"}
        await fleet.stacks[RUNNING].spawn("monitor")
        directory = fleet.servers[0].directory
        hub = hub_store.read_hub(directory)
        hub = msgspec.structs.replace(hub, hosts=hub.hosts | {name: JoinedHost(full_name=name) for name in NAMES})
        await asyncio.to_thread(write_and_apply, directory, hub)
        ca = (directory / "ca.pem").read_text()
        await publish_summaries(hub, ca)
        publisher = asyncio.create_task(repeat_summaries(hub, ca))
        yield fleet
        await cancel_and_wait(publisher)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def console(fleet):
    stack = fleet.stacks[RUNNING]  # only to start and stop the process, which connects to the hub
    settings = {"HOLDFAST_PAGE": "127.0.0.1:0", "HOLDFAST_HOSTS": "unused"}
    stack.service_environments[WEB_UI_PROCESS] = fleet.environment(key="viewer") | settings
    line = await (await stack.spawn(WEB_UI_PROCESS)).wait_ready(READY_TIMEOUT_S)
    async with chromium() as tab:
        yield Console(None, tab, json.loads(line)["url"])


async def open_overview(console):
    await console.open("")
    await console.wait_banner("failed", "500 hosts: 1 failed, 1 unknown, 2 degraded, 496 healthy")


async def test_hosts_are_listed_worst_first_at_every_width(console):
    await open_overview(console)
    hosts = await console.tab.evaluate(SHOWN_HOSTS)
    assert (len(hosts), hosts[:7]) == (500, ["node-498", SILENT, "node-4", "node-30", RUNNING, "node-1", "node-2"])
    assert await console.tab.evaluate("document.title") == "Failed: 1 of 500 hosts - Holdfast"
    row = await console.tab.evaluate(text_of(".host"))
    assert all(part in row for part in ("Failed", "protect", "0.4.0", " ago", "Slot 3 is quarantined", "and 1 more"))
    assert await console.tab.evaluate(count_of("img")) == 0
    assert await console.tab.evaluate(HOSTS_OF_ITEMS) == [""]
    await console.check_layouts("500-hosts", full_page=False)


async def test_hosts_can_be_searched(console):
    await open_overview(console)
    for text, hosts in (("NODE-497", "node-497"), ("degraded disk", "node-4"), ("simulator", RUNNING), ("[", "")):
        await console.enter("#host-filter", text)
        await console.tab.wait_until(f"{SHOWN_HOSTS}.join() === '{hosts}'")
    await console.enter("#host-filter", "")
    await console.enter("#only-unhealthy", value=True)
    await console.tab.wait_until(f"{count_of('.host')} === 4 && {text_of('#hosts-note')} === '4 of 500 hosts'")


async def test_host_opens_from_the_overview_and_back_returns_to_the_search(console):
    tab = console.tab
    await open_overview(console)
    await console.enter("#host-filter", RUNNING)
    await tab.wait_until(f"{count_of('.host')} === 1 && (document.querySelector('.host a').click(), true)")
    await console.wait_banner("healthy", f"{RUNNING}: Healthy")
    assert await tab.evaluate("document.title") == f"Healthy: {RUNNING} (1 other host failed) - Holdfast"
    assert sorted(await tab.evaluate(HOSTS_OF_ITEMS)) == ["", RUNNING]
    assert "another device" not in await tab.evaluate("document.body.innerText")  # there are no buttons
    await console.check_layouts("host-of-500")
    await tab.evaluate("history.back()")
    await console.wait_banner("failed", "500 hosts")
    assert await tab.evaluate(SHOWN_HOSTS) == [RUNNING]
    await tab.wait_until(f"{HOSTS_OF_ITEMS}.then((hosts) => hosts.length === 1)")


@pytest.mark.campaign
async def test_deep_links(fleet, console):
    await fleet.on_hub("inject", "dpc", PORT, "--host", RUNNING)
    await console.open(f"{RUNNING}/{PORT}")
    await console.tab.wait_until(f"{count_of('.port.selected')} && {count_of('.lane.mask')}")
    await console.open(f"{SILENT}/")
    await console.tab.wait_until(f"{count_of('#services li')} > 0")
    await console.wait_banner("unknown", "no summary has arrived")
    await console.open(f"{LONG_NAME}/")
    await console.wait_banner("unknown", "is not connected to the hub")  # although its last summary is healthy
    await console.check_layouts("disconnected-host")
    await console.open("nowhere/")
    await console.tab.wait_until(f"{text_of('#not-found')}.includes('nowhere') && {count_of('.host')} === 500")


@pytest.mark.campaign
async def test_added_and_revoked_hosts_appear_without_a_restart(fleet, console):
    await open_overview(console)
    await fleet.add("new")
    await console.wait_banner("failed", "501 hosts: 1 failed, 2 unknown")
    await run("hub", "revoke", "new", "--directory", fleet.servers[0].directory)
    await console.wait_banner("failed", "500 hosts")


@pytest.mark.campaign
async def test_every_host_is_unknown_while_the_hub_is_frozen(fleet, console):
    await open_overview(console)
    fleet.servers[0].process.send_signal(signal.SIGSTOP)
    try:
        await console.wait_banner("unknown", "500 hosts: 500 unknown")
        assert await console.tab.evaluate(count_of(".host.unknown")) == 500
        await console.check_layouts("hub-frozen", full_page=False)
    finally:
        fleet.servers[0].process.send_signal(signal.SIGCONT)
    await console.wait_banner("failed", "node-498")

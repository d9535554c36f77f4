"""A browser tab on the web UI, and JavaScript expressions that read it."""

import asyncio
import contextlib
import json
import os
from pathlib import Path

from holdfast.services.laboratory.stack.subprocess_stack import WEB_UI_PROCESS
from tests.integration.bench import READY_TIMEOUT_S, make_bench

STORM_RECOVERIES = 3
MARKUP = "<img src=x onerror=document.title='owned'>"


def port(slot):
    return f"0000:00:{slot:02x}.0"


def text_of(selector):
    return f"document.querySelector('{selector}')?.textContent"


def count_of(selector):
    return f"document.querySelectorAll('{selector}').length"


def port_row(slot):
    return f"""document.querySelector('.port:has(a[href*="/{port(slot) if isinstance(slot, int) else slot}"])')"""


def texts_of(selector):
    return f"[...document.querySelectorAll('{selector}')].map((item) => item.textContent)"


def is_uncovered(selector):
    """Return an expression for whether an element is scrolled into view, with no header on top of it."""
    return (
        "((item) => { const box = item?.getBoundingClientRect();"
        "return box && item.contains(document.elementFromPoint(box.x + 5, box.y + box.height / 2)); })"
        f"(document.querySelector('{selector}'))"
    )


class Console:
    """A stack, and a browser tab that shows its web UI."""

    def __init__(self, bench, tab, url):
        self.bench, self.tab, self.url = bench, tab, url

    async def open(self, fragment="lab/"):
        await self.tab.open("about:blank")
        await self.tab.open(f"{self.url}/#{fragment}")

    async def wait_banner(self, health, mentions=""):
        await self.tab.wait_until(
            f"document.querySelector('#banner.{health}')?.textContent.replaceAll('\\u00a0', ' ')"
            f".includes({json.dumps(mentions)})"
        )

    async def wait_status(self, slot, label):
        await self.tab.wait_until(f"{port_row(slot)}?.querySelector('.badge').textContent === '{label}'")

    async def press(self, label):
        button = f"[...document.querySelectorAll('button')].find((item) => item.textContent === '{label}')"
        await self.tab.wait_until(
            f"{button}?.checkVisibility() && !{button}.disabled && ({button}.focus(), {button}.click(), true)"
        )

    async def click(self, link):
        await self.tab.wait_until(f"{link} && ({link}.click(), true)")

    async def stop_server(self):
        await self.bench.stack.processes[WEB_UI_PROCESS].stop(READY_TIMEOUT_S)

    async def restart_server(self, **environment):
        stack = self.bench.stack
        stack.service_environments[WEB_UI_PROCESS] |= {"HOLDFAST_PAGE": self.url.removeprefix("http://"), **environment}
        await stack.restart(WEB_UI_PROCESS)

    async def enter(self, selector, value):
        await self.tab.evaluate(
            f"{{ const field = document.querySelector('{selector}');"
            f"field[field.type === 'checkbox' ? 'checked' : 'value'] = {json.dumps(value)};"
            "field.dispatchEvent(new Event('input')); }"
        )

    async def check_layouts(self, name, *, full_page=True):
        """Check that the page never scrolls sideways, on a phone and on a desktop, light and dark."""
        for width, scheme in ((400, "light"), (400, "dark"), (1400, "dark"), (1400, "light")):
            await self.tab.set_viewport(width, dark=scheme == "dark")
            overflow = "[document.documentElement, ...document.querySelectorAll('.scroll')]"
            assert not await self.tab.evaluate(f"{overflow}.some((box) => box.scrollWidth > box.clientWidth)"), width
            if directory := os.environ.get("SCREENSHOTS"):
                await self.tab.screenshot(Path(directory, f"{name}-{width}-{scheme}.png"), full_page=full_page)
        assert not self.tab.problems


@contextlib.asynccontextmanager
async def start_console(topology, directory, tab, hosts="lab", storm_recoveries=STORM_RECOVERIES, **options):
    page = {"HOLDFAST_PAGE": "127.0.0.1:0", "HOLDFAST_PAGE_BUTTONS": "on", "HOLDFAST_HOSTS": hosts}
    environment = {"HOLDFAST_STORM_RECOVERIES": str(storm_recoveries), "HOLDFAST_STORM_S": "3600"}
    environment["HOLDFAST_UNSTABLE_OUTAGES"] = "1000"  # the tests share their cards
    async with make_bench(
        topology, directory, environment=environment, service_environments={WEB_UI_PROCESS: page}, **options
    ) as bench:
        line = await (await bench.stack.spawn(WEB_UI_PROCESS)).wait_ready(READY_TIMEOUT_S)
        yield Console(bench, tab, json.loads(line)["url"])


@contextlib.asynccontextmanager
async def delayed_nats(console, delay_s):
    """Connect the web UI to NATS through a relay that delays all data in each direction."""
    host, _, number = console.bench.stack.url.removeprefix("nats://").rpartition(":")

    async def copy(reader, writer):
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                asyncio.get_running_loop().call_later(delay_s, writer.write, data)

    async def relay(reader, writer):
        server_reader, server_writer = await asyncio.open_connection(host, int(number))
        await asyncio.gather(copy(reader, server_writer), copy(server_reader, writer))

    with contextlib.closing(await asyncio.start_server(relay, "127.0.0.1", 0)) as server:
        await console.stop_server()
        await console.restart_server(HOLDFAST_NATS_URL=f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        yield
        await console.stop_server()

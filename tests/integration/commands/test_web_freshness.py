"""The web UI is never confidently out of date, and each of its messages ends with its cause."""

import asyncio
import os
import signal
import time

import pytest
import pytest_asyncio

from holdfast.services.laboratory.stack.subprocess_stack import WEB_UI_PROCESS
from holdfast.shared.examples import DATA_DIRECTORY
from tests import topologies
from tests.browser import chromium, needs_chromium
from tests.integration.commands.web_console import (
    MARKUP,
    count_of,
    delayed_nats,
    port,
    port_row,
    start_console,
    text_of,
)
from tests.large_host.stack import read_cpu_s
from tests.simulated import on_processes

pytestmark = [on_processes("module"), needs_chromium]

CARD = "0000:01:00.0"
RESULT, EXPLAIN_ERROR = text_of("#button-result"), text_of("#upload-error")
LOG = (DATA_DIRECTORY / "03.txt").read_text()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tab():
    async with chromium() as opened:
        yield opened


@pytest_asyncio.fixture(loop_scope="module")
async def console(tmp_path, tab):
    async with start_console(topologies.slot(1) + topologies.slot(2), tmp_path, tab) as started:
        await started.open()
        await started.wait_banner("healthy")
        yield started


async def hang_and_cure(console):
    """Return the seconds until the banner is no longer green, and until it is again. No event shows a hang."""
    started = time.monotonic()
    await console.bench.inject("hang", CARD, reason="all_ones")
    await console.wait_banner("failed, #banner.unknown")
    hang_s = time.monotonic() - started
    await console.wait_banner("failed", CARD)
    assert (await console.bench.stack.run_command("reset", CARD, "--escalate", "--yes")).exit_code == 0
    started = time.monotonic()
    await console.wait_banner("healthy")
    return hang_s, time.monotonic() - started


async def test_a_hang_and_its_cure_are_shown_although_readings_are_slow(console):
    async with delayed_nats(console, 0.04):
        await console.wait_banner("healthy")
        await hang_and_cure(console)


@pytest.mark.campaign
async def test_time_until_a_hang_and_its_cure_are_shown(console, record_property):
    times = []
    async with delayed_nats(console, float(os.environ.get("DELAY_S", "0.04"))):  # a reading then takes 1 s
        await console.wait_banner("healthy")
        for pause_s in range(10):
            await asyncio.sleep(2 + pause_s)
            times.append([round(seconds, 1) for seconds in await hang_and_cure(console)])
    record_property("seconds", times)


@pytest.mark.campaign
async def test_cpu_time_of_an_open_page(tmp_path, tab, record_property):
    async def measure_share():
        pids = [process.pid for process in console.bench.stack.processes.values()]
        await asyncio.sleep(10)
        before = sum(map(read_cpu_s, pids))
        await asyncio.sleep(90)
        return (sum(map(read_cpu_s, pids)) - before) / 90

    async with start_console((DATA_DIRECTORY / "lab.toml").read_text(), tmp_path, tab) as console:
        await tab.open("about:blank")
        closed = await measure_share()
        await console.open()
        opened = await measure_share()
        await console.wait_banner("healthy")
    record_property("percent of a core", round(100 * (opened - closed), 2))


async def test_an_old_reading_shows_no_green_even_if_the_server_says_nothing(console):
    tab = console.tab
    console.bench.stack.kill(WEB_UI_PROCESS, signal.SIGSTOP)
    try:
        await tab.evaluate("import('/state.js').then((state) => state.setServerTime(state.serverTime() + 10))")
        await console.wait_banner("unknown")
        assert await tab.evaluate(count_of("#host-view .healthy") + " + " + count_of("#buttons :enabled")) == 0
    finally:
        console.bench.stack.kill(WEB_UI_PROCESS, signal.SIGCONT)
    await console.wait_banner("healthy")


async def test_a_host_that_is_too_slow_to_read_is_stale_in_between(console):
    async with delayed_nats(console, 0.15):
        await console.wait_banner("unknown", "Stale: the last complete reading")
        assert await console.tab.evaluate(count_of(".port.healthy")) == 0


@pytest.mark.parametrize("offset_ms", [-3_600_000, 3_600_000])
async def test_a_wrong_clock_in_the_browser_changes_no_age(console, offset_ms):
    source = f"{{ const now = Date.now; Date.now = () => now() + {offset_ms}; }}"
    script = await console.tab.call("Page.addScriptToEvaluateOnNewDocument", source=source)
    await console.open()
    await console.tab.call("Page.removeScriptToEvaluateOnNewDocument", **script)
    await console.wait_banner("healthy")
    await console.bench.hang_driver(CARD, "slot_reset")
    await console.bench.inject("dpc", port(1), reason="uncorrectable")
    await console.tab.wait_until(rf"/\d\.\d s, by /.test({port_row(1)}.textContent)")
    await console.bench.unhang_driver(CARD)


async def test_a_lost_server_disables_the_buttons_and_its_messages_end_with_its_return(console):
    tab = console.tab
    await console.press("Link down, held")
    await tab.wait_until(f"{RESULT}.includes('running')")
    console.bench.stack.kill(WEB_UI_PROCESS)
    await console.enter("#log", LOG)
    await console.press("Explain")
    await tab.wait_until(f"[{RESULT}, {EXPLAIN_ERROR}].every((text) => text.includes('cannot be reached'))")
    await tab.wait_until(f"!{count_of('#buttons :enabled')}")
    await console.restart_server()
    await tab.wait_until(f"!{RESULT} && !{EXPLAIN_ERROR} && {count_of('#buttons :enabled')}")


async def test_a_refusal_is_shown_until_its_cause_is_gone(console):
    tab = console.tab
    await tab.wait_until("window.oldButton = document.querySelector('#buttons [name=hold]')")
    await console.bench.hang_driver(CARD, "slot_reset")
    await console.bench.inject("dpc", port(1), reason="uncorrectable")
    await tab.wait_until("document.querySelector('#buttons [name=hold]').disabled")
    await tab.evaluate("oldButton.onclick()")  # as if it had been pressed just before the page changed
    await tab.wait_until(f"{text_of('#button-result .error-text')}?.includes('exit code')")
    await console.bench.unhang_driver(CARD)
    await tab.wait_until(f"!{RESULT}")


async def test_explain_shows_its_progress_and_only_the_report_of_the_latest_input(console):
    tab = console.tab
    entries = await tab.evaluate("history.length")
    await console.enter("#log", MARKUP)
    await console.press("Explain")
    await tab.wait_until(f"{EXPLAIN_ERROR}.includes('not a kernel log')")
    await tab.evaluate(
        f"{{ const chosen = new DataTransfer(); chosen.items.add(new File([{LOG!r}], '{MARKUP.replace(chr(39), '')}'));"
        "const field = document.querySelector('#file'); field.files = chosen.files;"
        "field.dispatchEvent(new Event('input')); }"
    )
    tab.problems.clear()  # Chromium logs a response that is not successful
    for _ in range(2):
        console.bench.stack.kill(WEB_UI_PROCESS, signal.SIGSTOP)
        await console.press("Explain")
        await tab.wait_until(f"{text_of('#explain-progress')} && !{count_of('iframe')} && !{EXPLAIN_ERROR}")
        console.bench.stack.kill(WEB_UI_PROCESS, signal.SIGCONT)
        await tab.wait_until(f"{count_of('iframe')} && !{text_of('#explain-progress')}")
    assert await tab.evaluate("history.length") == entries
    assert not tab.problems


async def test_a_report_fits_the_window_and_shows_its_commands_as_code(console, tmp_path):
    page = tmp_path / "report.html"
    await console.bench.stack.run_command("explain", str(DATA_DIRECTORY / "03.txt"), "--html", str(page))
    await console.tab.open(page.as_uri())
    for width in (400, 1280):
        await console.tab.set_viewport(width)
        boxes = "[document.documentElement, ...document.querySelectorAll('pre')]"
        assert not await console.tab.evaluate(f"{boxes}.some((box) => box.scrollWidth > box.clientWidth)")
    assert await console.tab.evaluate(f"{count_of('code')} && !document.body.innerText.includes('`')")

"""The web UI names each operation and its cause, and shows no final state before there is one."""

import asyncio
import json
import shlex
import signal

import pytest_asyncio

from holdfast.services.laboratory.stack.subprocess_stack import WEB_UI_PROCESS
from holdfast.shared.protocol.events import EventType
from tests import topologies
from tests.browser import chromium, needs_chromium
from tests.integration.commands.web_console import (
    STORM_RECOVERIES,
    count_of,
    delayed_nats,
    port,
    port_row,
    start_console,
    text_of,
    texts_of,
)
from tests.simulated import on_processes

pytestmark = [on_processes("module"), needs_chromium]

WITHOUT_DPC, SWITCHABLE = 2, 3
TOPOLOGY = (
    topologies.slot(1)
    + topologies.slot(WITHOUT_DPC, dpc=False)
    + topologies.slot(SWITCHABLE, slot={"number": SWITCHABLE, "power_controller": True, "button": True})
    + "".join(topologies.slot(number) for number in range(4, 10))
)
BANNER, TARGET, NEWEST = text_of("#banner"), text_of("#simulator-title"), text_of(".event")
TIMELINE = text_of("#timeline")
RECORD_FRAMES = f"""window.frames_ = new Set(); new MutationObserver(() => frames_.add(JSON.stringify(
    [{BANNER}, {NEWEST} ?? "", {texts_of(".port .badge")}]
))).observe(document, {{subtree: true, childList: true}})"""


def card(slot):
    return f"0000:{slot:02x}:00.0"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tab():
    async with chromium() as opened:
        await opened.set_viewport(1280)
        yield opened


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def console(tmp_path_factory, tab):
    async with start_console(TOPOLOGY, tmp_path_factory.mktemp("operations"), tab) as started:
        yield started


async def open_slot(console, slot):
    await console.open(f"lab/{port(slot)}")
    await console.wait_banner("healthy")


async def recover(console, slot, what="dpc", **fields):
    since = console.bench.mark()
    await console.bench.inject(what, port(slot) if what == "dpc" else card(slot), **fields)
    return await console.bench.wait_event(EventType.RECOVERY_CLOSED, port(slot), since=since)


async def run(console, *arguments):
    result = await console.bench.stack.run_command(*arguments)
    assert result.exit_code == 0, result


async def list_frames(tab):
    """Return the banner, the newest event and the badges of the ports, as they were after each change of the page."""
    return [json.loads(frame) for frame in await tab.evaluate("[...frames_]")]


async def wait_newest(tab, *parts):
    return await tab.wait_until(f"{json.dumps(parts)}.every((part) => {NEWEST}?.includes(part)) && {NEWEST}")


async def count_matches(console, text):
    await console.enter("#event-filter", text)
    return await console.tab.evaluate(f"new Promise(requestAnimationFrame).then(() => {count_of('.event')})")


async def click_at(tab, element):
    """Click the middle of an element with the mouse."""
    x, y = await tab.evaluate(
        f"{{ const item = {element}; item.scrollIntoView({{block: 'center'}});"
        "const box = item.getBoundingClientRect(); [box.x + box.width / 2, box.y + box.height / 2] }"
    )
    for kind in ("mousePressed", "mouseReleased"):
        await tab.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)


async def test_the_first_button_shows_a_reset_and_a_command_for_its_host(console):
    await console.open()
    await console.press("Inject fatal error")
    output = await console.tab.wait_until(text_of("#button-result pre"))
    assert shlex.split(output.splitlines()[0])[1:7] == ["holdfast", "inject", "--host", "lab", "error", card(2)]
    await console.tab.wait_until(f"['Secondary Bus Reset', 'Device kept'].every((text) => {TIMELINE}.includes(text))")


async def test_a_failed_card_has_no_remedy_during_its_reset(console):
    await console.bench.inject("hang", card(4), reason="all_ones")
    await console.open(f"lab/{port(4)}")
    await console.wait_banner("failed", "holdfast reset")
    await console.tab.evaluate(RECORD_FRAMES)
    await console.press("Reset")
    await console.tab.wait_until(text_of("#button-result pre"))
    await console.wait_banner("healthy")
    banners = [banner for banner, event, _ in await list_frames(console.tab) if "escalation" in event]
    assert any("Slot 4: reset in progress" in banner for banner in banners)
    assert not [banner for banner in banners if "Failed" in banner or "holdfast reset" in banner]
    assert await count_matches(console, "reset") == 1


async def test_a_held_port_is_not_called_healthy(console, tmp_path):
    done = tmp_path / "done"
    await open_slot(console, 5)
    holding = asyncio.create_task(
        run(console, "hold", card(5), "--", "sh", "-c", f"until [ -e {done} ]; do sleep 0.1; done")
    )
    try:
        await console.wait_banner("busy", "Slot 5: hold in progress")
        assert await console.tab.evaluate("document.title") == "In progress: lab - Holdfast"
    finally:
        done.touch()
        await holding
    await console.wait_banner("healthy")


async def test_a_slow_reading_does_not_outlast_an_operation(tab, tmp_path):
    async with start_console(topologies.slot(1), tmp_path, tab) as console:
        for _ in range(STORM_RECOVERIES + 1):
            await recover(console, 1)
        async with delayed_nats(console, 0.02):
            await console.open()
            await console.wait_banner("failed", "quarantine release")
            await tab.evaluate(RECORD_FRAMES)
            await run(console, "quarantine", "release", port(1), "--yes")
            await wait_newest(tab, "Release from quarantine", "Device kept")
            await console.wait_banner("healthy")
            frames = await list_frames(tab)
            assert not [banner for banner, event, _ in frames if "Release" in event and "holdfast" in banner]

            await console.bench.inject("remove", port(1))
            await tab.wait_until(f"{texts_of('#buttons button')}.join() === 'Insert the card'")
            await console.wait_banner("healthy, #banner.failed, #banner.degraded")
            assert all(all(badges) for _, _, badges in await list_frames(tab))


async def test_the_filter_finds_an_error_by_its_own_severity(console):
    await recover(console, 6, reason="err_nonfatal")
    await recover(console, 6, reason="err_fatal")
    await open_slot(console, 6)
    for text, shown in {"nonfatal": "a non-fatal", "non-fatal": "a non-fatal", "err_fatal": "a fatal"}.items():
        assert await count_matches(console, text) == 1, text
        await wait_newest(console.tab, f"DPC recovery for {shown} error")
    assert [await count_matches(console, text) for text in ("fatal", "uncorrectable")] == [1, 2]


async def test_a_requested_removal_is_no_surprise(console):
    tab = console.tab
    await open_slot(console, SWITCHABLE)
    await run(console, "power", "off", port(SWITCHABLE), "--yes")
    await wait_newest(tab, "Info", "Requested power-off", "Device removed on request")
    assert await tab.evaluate(count_of(".outcome.bad, #milestones .bad")) == 0
    await console.press("Power on")
    await wait_newest(tab, "Info", "Requested power-on", "Device added")
    await console.bench.inject("button", port(SWITCHABLE))
    await wait_newest(tab, "Info", "Power-off by the attention button", "Device removed on request")
    await console.press("Power on")
    await wait_newest(tab, "Device added")
    await console.press("Link down, not held")
    await tab.wait_until(f"{texts_of('.event')}.some((row) => row.includes('Device removed by hotplug'))")
    await wait_newest(tab, "Slot operation", "Device added")
    assert await count_matches(console, "power off") == 2


async def test_an_unknown_id_or_device_leaves_the_buttons(console):
    for fragment, message in {"ab" * 16: "has the trace id", "error-1": "recent events", "99:00.0": "no port"}.items():
        await console.open(f"lab/{fragment}")
        await console.tab.wait_until(f"document.body.innerText.includes('{message}') && {count_of('#buttons button')}")


async def test_the_id_of_a_fault_leads_to_the_recovery_with_its_result(console):
    bench = console.bench
    since = bench.mark()
    await bench.hang_driver(card(7), "slot_reset")
    await bench.inject("dpc", port(7))
    await bench.wait_event(EventType.CONTAINMENT_RELEASED, port(7), since=since)
    await console.open(f"lab/{port(7)}")
    await console.tab.wait_until(f"{TIMELINE}.includes('Link up')")
    await bench.inject("dpc", port(7))
    await bench.unhang_driver(card(7))
    first = await bench.wait_event(EventType.RECOVERY_CLOSED, port(7), since=since)
    await wait_newest(console.tab, "Device kept")
    last = bench.events(EventType.RECOVERY_CLOSED, port(7), since=since)[-1]
    assert first.data["next_fault"] == last.trace_id != first.trace_id
    for name, lease in ((first.trace_id, last.lease), (first.lease, first.lease)):
        await console.open(f"lab/{name}")
        await console.tab.wait_until(f"{TIMELINE}.includes('lease {lease}') && {count_of('.event.selected')}")
        assert ("Device kept" in await console.tab.evaluate(text_of(".event.selected"))) == (lease == last.lease)


async def test_a_waiting_error_has_no_result_and_then_leads_to_the_recovery_that_clears_it(console):
    bench = console.bench
    await open_slot(console, WITHOUT_DPC)
    since = bench.mark()
    bench.stack.kill("coordinator", signal.SIGSTOP)
    try:
        await bench.inject("error", card(WITHOUT_DPC), names=["UnsupReq"], severity="nonfatal")
        assert "No result yet" in await wait_newest(console.tab, "UnsupReq")
        await bench.inject("error", card(WITHOUT_DPC), names=["MalfTLP"])
    finally:
        bench.stack.kill("coordinator", signal.SIGCONT)

    async def find_merge():
        closings = bench.events(EventType.RECOVERY_CLOSED, port(WITHOUT_DPC), since=since)
        return next((event for event in closings if event.data.get("handled")), None)

    closed = await bench.eventually(find_merge, "one recovery clears both errors")
    await console.open(f"lab/{closed.data['handled'][0]}")
    await console.tab.wait_until(f"{TIMELINE}.includes('trace {closed.trace_id}') && {count_of('.event.selected')}")


async def test_a_running_recovery_is_not_given_up_while_the_ports_are_stale(console):
    await open_slot(console, 8)
    await console.bench.hang_driver(card(8), "slot_reset")
    await console.bench.inject("dpc", port(8))
    await console.tab.wait_until(f"{port_row(8)}.textContent.includes(', by ')")
    console.bench.stack.kill(WEB_UI_PROCESS, signal.SIGSTOP)
    try:
        await console.tab.evaluate("import('/state.js').then((state) => state.setServerTime(state.serverTime() + 10))")
        await wait_newest(console.tab, "In progress when last seen")
    finally:
        console.bench.stack.kill(WEB_UI_PROCESS, signal.SIGCONT)
        await console.bench.unhang_driver(card(8))
    await wait_newest(console.tab, "Device kept")


async def test_a_whole_row_can_be_clicked_and_a_finger_fits_each_control(console):
    tab = console.tab
    closed = await recover(console, 9)
    await open_slot(console, 1)
    await click_at(tab, f"{port_row(9)}.querySelector('.link')")
    await tab.wait_until(f"{TARGET}.includes('Slot 9') && {count_of('.event')} === 1")
    await click_at(tab, "document.querySelector('.event .outcome')")
    await tab.wait_until(f"!history.state?.isFollowing && location.hash.endsWith('{closed.lease}')")
    await tab.set_viewport(400)
    try:
        controls = "[...document.querySelectorAll('button, select, [type=search], summary, header a, tbody tr')]"
        small = f"{controls}.filter((item) => item.checkVisibility() && item.offsetHeight < 44)"
        assert await tab.evaluate(f"{small}.map((item) => item.outerHTML)") == []
        await console.check_layouts("operations")
    finally:
        await tab.set_viewport(1280)


async def test_a_host_that_lost_its_history_and_then_stops(tab, tmp_path):
    async with start_console(topologies.slot(1), tmp_path, tab, hosts="lab,other") as console:
        closed = await recover(console, 1)
        await console.open()
        await tab.wait_until(f"location.hash.endsWith('{closed.lease}')")
        await console.stop_server()
        await console.bench.wipe_nats()
        await console.restart_server()
        await tab.wait_until(f"location.hash === '#lab/' && {count_of('#buttons :enabled')}")
        assert not await tab.evaluate("document.querySelector('#timeline').checkVisibility()")

        row = "document.querySelector('.host:has([href^=\"#lab/\"])')"
        await console.click("document.querySelector('#hosts a')")
        await tab.wait_until(f"{row}?.querySelector('.heard').textContent.endsWith(' ago')")
        for service in ("machine", "fabric", "coordinator", "hotplug", "aer", "dpc"):
            console.bench.kill(service)
        await tab.wait_until(f"{row}.textContent.includes('none of its services responds')")
        shown = await tab.evaluate(f"{row}.textContent")
        assert ("Unknown" in shown, " ago" in shown) == (True, True), shown
        await click_at(tab, f"{row}.querySelector('.heard')")
        await console.wait_banner("unknown", "Last heard")
        assert "fabric: not responding" in await tab.evaluate(BANNER)

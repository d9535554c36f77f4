"""The web UI in Chromium, on real processes. With SCREENSHOTS=DIR, each state is also saved as images."""

import json
import signal
import time

import pytest
import pytest_asyncio

from holdfast.services.laboratory.bench.rig import make_bench_topology, port_address_by_index
from holdfast.services.laboratory.stack.subprocess_stack import WEB_UI_PROCESS
from holdfast.shared.protocol.events import EventType
from tests import topologies
from tests.browser import chromium, needs_chromium
from tests.integration.commands.web_console import (
    MARKUP,
    STORM_RECOVERIES,
    count_of,
    is_uncovered,
    port,
    port_row,
    start_console,
    text_of,
    texts_of,
)
from tests.simulated import on_processes
from tests.simulation.escalation.rig import SEATS

pytestmark = [on_processes("module"), needs_chromium]

TOPOLOGY = (
    "".join(topologies.slot(number) for number in range(1, 6))
    + topologies.port(6, slot={"number": 6})
    + topologies.card(6, f"{MARKUP}\u202e\x1b")
)


def card(slot):
    return f"0000:{slot:02x}:00.0"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tab():
    async with chromium() as opened:
        yield opened


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def console(tmp_path_factory, tab):
    async with start_console(TOPOLOGY, tmp_path_factory.mktemp("console"), tab, hosts="lab,real") as started:
        yield started


async def test_healthy_host_shows_every_service_and_device(console):
    await console.open()
    await console.wait_banner("healthy", "6 ports")
    services = await console.tab.evaluate(
        "[...document.querySelectorAll('#services .healthy b')].map((b) => b.textContent)"
    )
    assert {"NATS", "fabric", "coordinator", "hotplug", "aer", "dpc"} <= set(services)
    assert "NVMe drive" in await console.tab.evaluate(f"{port_row(1)}.textContent")
    await console.check_layouts("healthy")


async def test_a_healthy_host_is_loading_and_never_unknown_or_stale(console):
    record = (
        "window.shown = new Set(); new MutationObserver(() => {"
        "  for (const item of document.querySelectorAll('#banner-title, .stale-label'))"
        "    if (item.checkVisibility({visibilityProperty: true})) shown.add(item.textContent);"
        "}).observe(document, {subtree: true, childList: true, attributes: true})"
    )
    await console.tab.call("Page.enable")
    script = await console.tab.call("Page.addScriptToEvaluateOnNewDocument", source=record)
    await console.open()
    await console.wait_banner("healthy")
    await console.tab.call("Page.removeScriptToEvaluateOnNewDocument", **script)
    assert {*await console.tab.evaluate("[...shown]")} - {""} == {"Loading…", "lab: Healthy"}


async def test_text_from_devices_stays_text(console):
    await console.open()
    await console.wait_status(6, "Healthy")
    assert f"{MARKUP}\\u202e\\u001b" in await console.tab.evaluate(f"{port_row(6)}.textContent")
    assert await console.tab.evaluate(count_of("img")) == 0


async def test_recovery_is_shown_until_the_device_is_kept(console):
    tab = console.tab
    await console.open()
    await console.bench.hang_driver(card(1), "slot_reset")
    await console.bench.inject("dpc", port(1), reason="uncorrectable")
    await console.wait_status(1, "Recovering")
    await console.wait_banner("degraded", "Slot 1")
    await tab.wait_until(f"{port_row(1)}.textContent.includes('hotplug masked') && {count_of('.lane.mask')}")
    await console.check_layouts("recovering")
    await console.bench.unhang_driver(card(1))
    await tab.wait_until(f"{text_of('#milestones .good')}?.includes('Device kept')")
    await console.wait_banner("healthy")
    assert await tab.evaluate(f"{port_row(1)}.querySelector('[data-label=DPC]').textContent") == "1"
    row = await tab.evaluate(text_of(".event"))
    assert all(part in row for part in ("Error", "Slot 1", "DPC triggered", "Device kept"))


async def test_events_and_ports_can_be_filtered(console):
    tab = console.tab
    await console.open()
    await console.bench.inject("error", card(2), names=["BadTLP"])
    await console.bench.inject("dpc", port(3), reason="uncorrectable")
    await tab.wait_until(f"{port_row(2)}?.querySelector('[data-label=Correctable]').textContent === '1'")
    await console.enter("#event-filter", "badtlp")
    await tab.wait_until(f"{count_of('.event')} === 1 && {text_of('.event')}.includes('{card(2)}')")
    await console.enter("#min-severity", "error")
    await tab.wait_until(f"{count_of('.event')} === 0")
    await console.enter("#event-filter", "slot 3")
    await tab.wait_until(f"{count_of('.event')} === 1")
    await console.enter("#port-filter", card(4))
    await tab.wait_until(f"{count_of('.port')} === 1 && {port_row(4)} !== null")
    await console.enter("#only-problems", value=True)
    await tab.wait_until(f"{count_of('.port')} === 0")


async def test_each_port_and_lease_has_its_own_url(console):
    await console.bench.inject("dpc", port(2), reason="uncorrectable")
    journal = await console.bench.wait_closed(port(2))
    await console.open(f"lab/{journal.lease}")
    await console.tab.wait_until(f"{text_of('#timeline')}.includes('{journal.lease}') && {count_of('.lane.mask')}")
    await console.open(f"lab/{port(4)}")
    await console.tab.wait_until(f"{port_row(4)}?.classList.contains('selected')")


async def test_several_configured_hosts_open_on_the_overview(console):
    await console.open("")
    await console.wait_banner("unknown", "2 hosts: 1 unknown, 1 healthy")
    assert "none of its services responds" in await console.tab.evaluate(text_of(".host"))


async def test_host_without_services_is_not_healthy_and_has_no_buttons(console):
    await console.open("real/")
    await console.wait_banner("unknown", "fabric: not responding; check its log")
    assert not await console.tab.evaluate("document.querySelector('#simulator').checkVisibility()")
    assert not await console.tab.evaluate("document.querySelector('#show-simulator').checkVisibility()")


@pytest.mark.parametrize(
    ("labels", "expected", "operation"),
    [
        (["Inject fatal error"], [EventType.RECOVERY_CLOSED], "recovery"),
        (["Reset"], [EventType.RECOVERY_CLOSED], "Reset with escalation"),
        (["Link down, held"], [EventType.LEASE_MASKED, EventType.RECOVERY_CLOSED], "Hold"),
        (["Link down, not held"], [EventType.DEVICE_REMOVED, EventType.DEVICE_ADDED], "Slot operation"),
        (["Pull the card", "Insert the card"], [EventType.DEVICE_REMOVED, EventType.DEVICE_ADDED], "Slot operation"),
    ],
    ids=["error", "reset", "hold", "drop", "pull-and-insert"],
)
async def test_button_has_its_effect(console, labels, expected, operation):
    await console.open(f"lab/{port(5)}")
    since = console.bench.mark()
    for label in labels:
        await console.press(label)
    for event_type in expected:
        await console.bench.wait_event(event_type, port(5), since=since)
    await console.tab.wait_until(f"{text_of('.event')}?.includes('{operation}')")
    await console.wait_status(5, "Healthy")
    removals = console.bench.events(EventType.DEVICE_REMOVED, port(5), since=since)
    assert bool(removals) == (EventType.DEVICE_REMOVED in expected)
    assert not console.tab.problems


async def test_quarantine_fails_the_host_until_its_button_releases_it(console):
    await console.open(f"lab/{port(4)}")
    for _ in range(STORM_RECOVERIES + 1):
        since = console.bench.mark()
        await console.bench.inject("dpc", port(4), reason="uncorrectable")
        await console.bench.wait_event(EventType.RECOVERY_CLOSED, port(4), since=since)
    await console.wait_status(4, "Quarantined")
    await console.wait_banner("failed", "Slot 4")
    await console.check_layouts("quarantined")
    await console.press("Release quarantine")
    await console.wait_status(4, "Healthy")
    assert not (await console.bench.leases()).quarantines
    await console.tab.wait_until(f"{text_of('#event-rows')}.includes('Release from quarantine')")
    rows = await console.tab.evaluate(texts_of(".event"))
    assert ["Error" in row for row in rows if "Release from quarantine" in row] == [False], rows


async def test_simulator_controls_stay_dismissed_until_shown_again(console):
    is_visible = "document.querySelector('#simulator').checkVisibility()"
    await console.open()
    await console.press("Dismiss")
    await console.tab.wait_until(f"!{is_visible}")
    await console.open()
    await console.wait_banner("healthy")
    assert not await console.tab.evaluate(is_visible)
    await console.press("Simulator controls")
    await console.tab.wait_until(is_visible)


async def test_recovery_whose_end_was_never_published_does_not_keep_a_port_busy(console):
    await console.open()
    await console.wait_status(6, "Healthy")
    summary = {
        "lease": "r-0",
        "port": port(6),
        "cause": "dpc",
        "started_at": "2026-01-01T00:00:00Z",
        "milestones": [],
        "is_closed": False,
    }
    await console.tab.evaluate(
        f"import('/state.js').then((state) => state.storeItem('story/lab/r-0', {json.dumps(summary)}))"
    )
    await console.wait_status(6, "Recovering")
    await console.wait_status(6, "Healthy")


@pytest.mark.parametrize("name", ["coordinator", "fabric", "nats", WEB_UI_PROCESS])
async def test_frozen_process_is_never_shown_as_healthy(console, name):
    await console.open()
    await console.wait_banner("healthy")
    console.bench.stack.kill(name, signal.SIGSTOP)
    try:
        await console.wait_banner("failed, #banner.unknown", {"nats": "NATS", WEB_UI_PROCESS: "Web UI"}.get(name, name))
        if name == "coordinator":
            await console.check_layouts("coordinator-down")
        else:
            await console.tab.wait_until(f"{text_of('#ports-stale')} && {count_of('.port.unknown')} === 6")
        if name == "fabric":
            await console.check_layouts("stale")
    finally:
        console.bench.stack.kill(name, signal.SIGCONT)
    await console.wait_banner("healthy")


@pytest.mark.campaign
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.parametrize("name", ["coordinator", "fabric", "hotplug", "aer", "dpc", "machine", "nats"])
async def test_banner_names_every_dead_process(console, name, fault, record_property):
    await console.open()
    await console.wait_banner("healthy")
    started = time.monotonic()
    console.bench.stack.kill(name, fault)
    try:
        await console.wait_banner("failed, #banner.unknown", "NATS" if name == "nats" else name)
        record_property("seconds", round(time.monotonic() - started, 1))
    finally:
        if fault is signal.SIGSTOP:
            console.bench.stack.kill(name, signal.SIGCONT)
        else:
            await console.bench.restart(name)


@pytest.mark.campaign
async def test_banner_reports_a_full_disk(tab, tmp_path, disk, record_property):
    async with start_console(TOPOLOGY, tmp_path, tab, state_dir=disk.path) as console:
        await console.open()
        await console.wait_banner("healthy")
        started = time.monotonic()
        disk.fill()
        await console.wait_banner("degraded", "full")
        record_property("seconds", round(time.monotonic() - started, 1))
        disk.free()
        await console.wait_banner("healthy")


async def test_lost_connection_recovers_without_a_reload(console):
    await console.open()
    await console.wait_banner("healthy")
    await console.tab.evaluate("window.notReloaded = true")
    await console.stop_server()
    await console.wait_banner("unknown", "no connection")
    await console.restart_server()
    await console.wait_banner("healthy")
    assert await console.tab.evaluate("window.notReloaded")


async def test_oversized_log_gets_a_message(console):
    await console.open()
    await console.wait_banner("healthy")
    await console.tab.evaluate(
        "{ const dropped = new DataTransfer(); dropped.items.add(new File([new Uint8Array(65 << 20)], 'big.log'));"
        "document.dispatchEvent(new DragEvent('drop', { dataTransfer: dropped })); }"
    )
    await console.tab.wait_until(f"{text_of('#upload-error')}.includes('64 MiB')")


async def test_empty_file_is_refused_by_its_name(console):
    await console.open()
    await console.wait_banner("healthy")
    await console.tab.evaluate(
        "{ const dropped = new DataTransfer(); dropped.items.add(new File([], 'kern.log'));"
        "document.dispatchEvent(new DragEvent('drop', { dataTransfer: dropped })); }"
    )
    message = await console.tab.wait_until(text_of("#upload-error"))
    assert all(part in message for part in ("kern.log", "empty")), message


async def test_problem_comes_first_among_300_ports(tab, tmp_path):
    """On a busy machine, a host of this size is rarely read and mostly stale, so this needs only the first reading."""
    last = str(port_address_by_index(299))
    is_first = f"{text_of('.port:first-child')}?.includes('{last}')"
    async with start_console(make_bench_topology(300), tmp_path, tab) as console:
        (function,) = [name for name, device in (await console.bench.registry()).items() if str(device.port) == last]
        await console.bench.hang_driver(function, "slot_reset")
        since = console.bench.mark()
        await console.bench.inject("dpc", last, reason="uncorrectable")
        await console.bench.wait_event(EventType.LEASE_MASKED, since=since)
        await console.open("")
        await tab.wait_until(f"{is_first} && {count_of('.lane.mask')}")
        await console.check_layouts("300-ports")
        await console.open(f"lab/{port_address_by_index(298)}")
        await tab.wait_until(is_uncovered(".port.selected:last-child a"))

        await console.stop_server()
        await tab.wait_until(f"{count_of('.port.unknown')} === 300")
        assert await tab.evaluate(is_first)


async def test_hung_switch_is_one_problem_with_a_command_that_cures_it(tab, tmp_path):
    async with start_console(SEATS["switch"].topology, tmp_path, tab) as console:
        await console.bench.inject("hang", "0000:01:00.0", reason="all_ones")
        await console.open()
        await console.wait_banner("failed", "--subtree")
        assert await tab.evaluate(count_of("#problems li")) == 1
        await console.check_layouts("hung-switch")
        _, *arguments = (await tab.evaluate(text_of("#problems .command"))).split()
        assert (await console.bench.stack.run_command(*arguments)).exit_code == 0
        await console.wait_banner("healthy")
        await tab.wait_until(f"{text_of('#event-rows')}.includes('Reset with escalation')")

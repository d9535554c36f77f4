"""In the web UI, the lists, the timeline, the findings, the buttons and the URL follow from one selection."""

import asyncio
import json
import random

import pytest
import pytest_asyncio

from holdfast.services.page.port_rows import build_port_rows
from holdfast.shared.client import Session, read_host
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.protocol.events import EventType
from holdfast.shared.settings.target import BusTarget
from tests.browser import TIMEOUT_S, chromium, needs_chromium
from tests.integration.commands.web_console import (
    count_of,
    delayed_nats,
    is_uncovered,
    port_row,
    start_console,
    text_of,
    texts_of,
)
from tests.simulated import on_processes

pytestmark = [on_processes("module"), needs_chromium]

TOPOLOGY = (DATA_DIRECTORY / "lab.toml").read_text()
SLOT_1, SLOT_2, SLOT_3, SLOT_4 = (f"0000:02:0{number}.0" for number in range(4))
SLOT_41, SLOT_42, ABOVE_SWITCH, ON_BOARD = "0000:00:02.0", "0000:00:03.0", "0000:00:01.0", "0000:00:1c.0"
BUTTONS = texts_of("#buttons button:enabled")
RESULT, OUTPUT = text_of("#button-result"), text_of("#button-result pre")
TARGET = text_of("#simulator-title")
TIMELINE_IN_VIEW = (
    "(({top}) => top > 0 && top < innerHeight)(document.querySelector('#timeline-title').getBoundingClientRect())"
)


def event_link(text):
    rows = "[...document.querySelectorAll('.event')]"
    return f"{rows}.find((row) => row.textContent.includes('{text}'))?.querySelector('a')"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tab():
    async with chromium() as opened:
        await opened.set_viewport(1280, height=700)
        yield opened


@pytest_asyncio.fixture(loop_scope="module")
async def console(tmp_path, tab):
    async with start_console(TOPOLOGY, tmp_path, tab, storm_recoveries=1000) as started:
        await started.open()
        await started.wait_banner("healthy")
        yield started


async def recover(console, card):
    since = console.bench.mark()
    await console.bench.inject("error", card, names=["MalfTLP"])
    return (await console.bench.wait_event(EventType.RECOVERY_CLOSED, since=since)).lease


async def select_port(console, port):
    await console.click(f"{port_row(port)}?.querySelector('a')")
    await console.tab.wait_until(f"{port_row(port)}.classList.contains('selected')")


async def test_a_click_on_an_event_keeps_its_port_for_the_list_and_the_buttons(console):
    await recover(console, "3b:00.0")
    await select_port(console, SLOT_3)
    await console.press("Inject fatal error")
    await console.click(event_link("Device kept"))
    await console.tab.wait_until(f"{TIMELINE_IN_VIEW} && {count_of('.event')} === 1")
    await console.press("Pull the card")
    removal = await console.bench.wait_event(EventType.DEVICE_REMOVED)
    assert str(removal.port) == SLOT_3


async def test_an_old_event_stays_with_the_card_that_it_was_about(console):
    await recover(console, "5e:00.0")
    await select_port(console, SLOT_42)
    await console.tab.wait_until(f"{text_of('#findings')}.includes('accelerator')")
    await console.press("Pull the card")
    await console.bench.wait_event(EventType.DEVICE_REMOVED, SLOT_42)
    await console.bench.inject("insert", SLOT_42, card={"0": {"vendor": 0x15B3, "class": 0x020000}})
    await console.tab.wait_until(f"{count_of('.event')} === 3 && {text_of('.event')}.includes('Device added')")
    await console.wait_status(SLOT_42, "Healthy")
    added, removed, error = await console.tab.evaluate(texts_of(".event .device"))
    assert ["accelerator" in text for text in (added, removed, error)] == [False, True, True]
    assert "accelerator" in await console.tab.evaluate(text_of("#findings"))
    assert await console.tab.evaluate(f"{port_row(SLOT_42)}.querySelector('[data-label=Fatal]').textContent") == "0"


async def test_only_the_user_changes_the_target_of_the_buttons(console):
    target = await console.tab.wait_until(f"{count_of('#buttons button')} && {TARGET}")
    await recover(console, "05:00.0")
    await console.tab.wait_until(f"{text_of('#timeline-title')}.includes('Slot 3')")
    assert await console.tab.evaluate(f"[{TARGET}, {count_of('.port.selected')}]") == [target, 0]
    await console.click(event_link("Slot 3"))
    await console.tab.wait_until(f"{TARGET}.includes('Slot 3')")
    await recover(console, "04:00.0")
    await console.tab.wait_until(f"{count_of('.event')} === 2")
    assert "Slot 3" in await console.tab.evaluate(TARGET)


async def test_the_error_of_a_quick_swap_stays_with_the_old_card(console):
    await select_port(console, SLOT_42)
    await console.bench.inject("swap", SLOT_42, card={"0": {"vendor": 0x15B3, "class": 0x020000}})
    await console.tab.wait_until(f"{text_of('.event')}?.includes('Device added') && {count_of('#findings small')}")
    added, *earlier = await console.tab.evaluate(texts_of(".event"))
    assert [text in added for text in ("Ethernet NIC", "Info", "SDES")] == [True, True, False]
    assert all("accelerator" in text for text in (*earlier, *await console.tab.evaluate(texts_of("#findings small"))))


async def test_a_result_names_its_port_and_outlasts_the_selection(console):
    await select_port(console, SLOT_2)
    await console.press("Link down, held")
    await select_port(console, SLOT_41)
    await console.tab.wait_until(f"{RESULT}.startsWith('Link down, held at Slot 2: running')")
    await console.tab.wait_until(f"{RESULT}.startsWith('Link down, held at Slot 2: done')")
    await select_port(console, SLOT_3)
    assert f"holdfast hold --host lab {SLOT_2}" in await console.tab.evaluate(OUTPUT)


async def test_a_press_at_the_selected_port_shows_in_the_next_frame(console):
    button = "document.querySelector('#buttons [name=hold]')"
    await select_port(console, SLOT_2)
    await wait_until_settled(console)
    await console.tab.wait_until(f"!{button}.disabled")
    shown = f"{button}.click(), new Promise(requestAnimationFrame).then(() => [{button}.disabled, {RESULT}])"
    assert await console.tab.evaluate(shown) == [True, "Link down, held at Slot 2: running…"]
    await console.tab.wait_until(OUTPUT)


async def test_two_clicks_before_the_next_frame_run_the_command_once(console):
    button = "document.querySelector('#buttons [name=hold]')"
    await select_port(console, SLOT_2)
    await console.tab.wait_until(f"{button}?.disabled === false")
    shown = f"{button}.click(), {button}.click(), new Promise(requestAnimationFrame).then(() => {RESULT})"
    assert await console.tab.evaluate(shown) == "Link down, held at Slot 2: running…"
    await console.tab.wait_until(OUTPUT)


async def test_reset_cures_a_hung_card_and_shows_each_step(console):
    await console.bench.inject("hang", "03:00.0", reason="all_ones")
    await select_port(console, SLOT_1)
    await console.press("Reset")
    command, *lines = (await console.tab.wait_until(OUTPUT)).splitlines()
    assert "--escalate" in command
    assert any("bus reset" in line for line in lines[:-1]), lines
    assert "Reset at Slot 1: done" in await console.tab.evaluate(RESULT)
    await console.wait_status(SLOT_1, "Healthy")


async def test_a_link_may_name_a_device_as_the_command_line_does(console):
    await recover(console, "3b:00.0")
    await recover(console, "04:00.0")
    for device in ("0000:3b:00.0", "3B:00.1", "00:02.0", "0000%3A00%3A02.0", "slot:41"):
        await console.open(f"lab/{device}")
        await console.tab.wait_until(f"{text_of('.port.selected b')} === 'Slot 41' && {count_of('.event')} === 1")
        await console.tab.wait_until(f"{is_uncovered('.port.selected a')} && {TARGET}.includes('Slot 41')")


async def test_a_link_to_an_unknown_host_or_device_gets_a_message(console):
    await recover(console, "04:00.0")
    messages = {"lab/99:00.0": "lab has no port or device 99:00.0.", f"other/{SLOT_3}": "There is no host other."}
    for fragment, message in messages.items():
        await console.open(fragment)
        await wait_until_settled(console)
        await console.tab.wait_until(f"{text_of('#not-found')}.startsWith('{message}')")
        assert not await console.tab.evaluate(count_of(".port.selected"))
    await select_port(console, SLOT_1)
    assert not await console.tab.evaluate(text_of("#not-found"))


async def test_the_selected_and_the_focused_event_are_in_view(console):
    leases = [await recover(console, "04:00.0") for _ in range(12)]
    await console.open(f"lab/{leases[0]}")
    await console.tab.wait_until(f"{count_of('#lanes .lane')} && {TIMELINE_IN_VIEW}")
    await console.tab.evaluate("document.querySelector('#events').scrollIntoView()")
    assert await console.tab.evaluate(is_uncovered(".event.selected a"))
    for number in range(12, 0, -1):
        await console.tab.evaluate(f"document.querySelector('.event:nth-child({number}) a').focus()")
        assert await console.tab.evaluate(is_uncovered(":focus")), number


async def test_the_same_selection_keeps_the_history_and_the_selected_text(console):
    tab = console.tab
    await recover(console, "04:00.0")
    await select_port(console, SLOT_2)
    await tab.wait_until(count_of(".lane.mask"))
    await wait_until_settled(console)
    await tab.evaluate("getSelection().selectAllChildren(document.querySelector('.lane.mask .label'))")
    entries = await tab.evaluate("navigation.entries().length")
    await select_port(console, SLOT_2)
    await wait_until_settled(console)
    assert await tab.evaluate("String(getSelection())") == "Hotplug masked"
    await console.press("Inject fatal error")
    await tab.wait_until(OUTPUT)
    assert await tab.evaluate("navigation.entries().length") == entries


async def test_a_control_that_hides_itself_passes_the_focus_on(console):
    await select_port(console, SLOT_2)
    for control, successor in (
        ("dismiss", "show-simulator"),
        ("show-simulator", "dismiss"),
        ("all-ports", "events-title"),
    ):
        await console.click(f"document.getElementById('{control}')")
        await console.tab.wait_until(f"!document.getElementById('{control}').checkVisibility()")
        assert await console.tab.evaluate("document.activeElement.id") == successor


async def test_the_device_column_is_readable_at_every_width(console):
    try:
        for width in (870, 960, 1000, 1100):
            await console.tab.set_viewport(width)
            assert await console.tab.evaluate("document.querySelector('.devices:not(:empty)').offsetWidth") >= 200
            assert await console.tab.evaluate("document.documentElement.scrollWidth") <= width
    finally:
        await console.tab.set_viewport(1280, height=700)


async def test_a_filter_matches_a_whole_slot_number_and_every_fatal_error(console):
    for text, name in {"slot 4": "Slot 4", "slot:41": "Slot 41", "slot42": "Slot 42"}.items():
        await console.enter("#port-filter", text)
        await console.tab.wait_until(f"{texts_of('.port b')}.join() === '{name}'")
    await recover(console, "04:00.0")
    await recover(console, "5e:00.0")
    await console.bench.inject("error", "3b:00.0", names=["UnsupReq"], severity="nonfatal")
    await console.tab.wait_until(f"{count_of('.event')} === 3")
    await console.enter("#event-filter", "fatal")
    await console.tab.wait_until(f"{count_of('.event')} === 2")
    errors = await console.tab.evaluate(texts_of(".event .error"))
    assert [error.partition(":")[0] for error in errors] == ["Fatal", "DPC triggered"]


async def test_every_button_that_is_offered_works(console):
    await console.bench.stack.run_command("power", "off", SLOT_1, "--yes")
    expected = {
        ON_BOARD: ["Inject fatal error", "Reset", "Link down, held"],
        ABOVE_SWITCH: ["Inject fatal error", "Link down, held"],
        SLOT_1: ["Power on"],
        SLOT_4: ["Insert the card"],
    }
    for port, labels in expected.items():
        await select_port(console, port)
        for label in labels:
            await console.tab.wait_until(
                f"{BUTTONS}.slice(0, {len(labels) + (port != SLOT_1)}).join() === '{','.join(labels)}'"
            )
            since = console.bench.mark()
            await console.press(label)
            await console.tab.wait_until(f"{OUTPUT} && {RESULT}.startsWith('{label}')")
            if (
                label == "Inject fatal error"
            ):  # the command ends before the recovery, and the page may not show that yet
                await console.bench.wait_event(EventType.RECOVERY_CLOSED, port, since=since)
            assert "exit code" not in await console.tab.evaluate(RESULT)
            assert await console.tab.evaluate("document.querySelector('#simulator').contains(document.activeElement)")
        await console.wait_status(port, "Healthy")
    await console.wait_banner("healthy")


async def test_the_findings_are_those_of_the_selected_port(console):
    for card in ("03:00.0", "04:00.0", "3b:00.0"):
        await recover(console, card)
    await console.bench.stack.run_command("hold", "05:00.0", "--", "true")
    await console.tab.wait_until(f"{text_of('#timeline-title')}.includes('Hold at Slot 3')")
    assert not await console.tab.evaluate("document.querySelector('#findings').checkVisibility()")
    for port, name in ((SLOT_1, "Slot 1:"), (SLOT_41, "Slot 41:")):
        await select_port(console, port)
        titles = await console.tab.wait_until(f"{count_of('#findings h3')} && {texts_of('#findings h3')}")
        assert all(title.startswith(name) for title in titles)


async def test_an_error_without_an_operation_can_be_selected(console):
    await recover(console, "04:00.0")
    await console.bench.inject("error", "04:00.0", names=["BadTLP"])
    await select_port(console, SLOT_2)
    await console.click(event_link("BadTLP"))
    shown = f"{text_of('#timeline-title')} === 'Correctable: BadTLP at Slot 2' && !{count_of('#lanes .lane')}"
    await console.tab.wait_until(shown)
    await console.open(await console.tab.evaluate("location.hash.slice(1)"))
    await console.tab.wait_until(f"{shown} && {TIMELINE_IN_VIEW}")


async def test_the_url_names_the_operation_that_is_shown(console):
    lease = await recover(console, "04:00.0")
    await console.tab.wait_until(f"location.hash.endsWith('{lease}')")
    link = await console.tab.evaluate("location.hash.slice(1)")
    later = await recover(console, "3b:00.0")
    await console.tab.wait_until(f"location.hash.endsWith('{later}')")
    await console.open(link)
    await console.tab.wait_until(f"{text_of('#timeline')}.includes('{lease}') && {TIMELINE_IN_VIEW}")
    assert await console.tab.evaluate(text_of("#simulator-title")) == "Try it: Slot 2, NVMe drive"


async def test_a_link_outlasts_the_list_of_events(console):
    lease = await recover(console, "04:00.0")
    for _ in range(100):
        await recover(console, "3b:00.0")
    await console.open(f"lab/{lease}")
    await console.tab.wait_until(f"{count_of('.lane.mask')} && {text_of('#simulator-title')}.includes('Slot 2')")
    assert await console.tab.evaluate(count_of(".event")) == 100


async def test_a_filter_matches_whatever_a_row_shows(console):
    await recover(console, "04:00.0")
    await recover(console, "5e:00.0")
    await console.bench.inject("error", "3b:00.0", names=["BadTLP"])
    await console.tab.wait_until(f"{count_of('.event')} === 3")
    for text, name in {"warning": "Slot 41", "nvme kept": "Slot 2", SLOT_42: "Slot 42", "SLOT  2": "Slot 2"}.items():
        await console.enter("#event-filter", text)
        await console.tab.wait_until(f"{count_of('.event')} === 1 && {text_of('.event .device')}.startsWith('{name}')")
    for text, name in {"3b:00.1": "Slot 41", "xocl 10ee": "Slot 42"}.items():
        await console.enter("#port-filter", text)
        await console.tab.wait_until(f"{count_of('.port')} === 1 && {text_of('.port b')} === '{name}'")


VIEW = (
    "JSON.stringify([location.hash, "
    + ", ".join(
        map(
            texts_of,
            (".port b", ".port.selected b", ".event", ".event.selected", "#simulator-title", "#buttons button"),
        )
    )
    + ", ...['timeline', 'findings'].map((id) => document.getElementById(id)).map((box) => box.hidden || "
    "[...box.querySelectorAll('h2, h3, #timeline-note')].map((item) => item.textContent)), "
    "[...document.querySelectorAll('#host-view input, #host-view select')].map((box) => [box.value, box.checked])])"
)
PORT_ROWS = "import('/state.js').then((state) => state.listPorts('lab'))"
FILTERS = {
    "#port-filter": ["", "", "nvme", "slot 4"],
    "#event-filter": ["", "", "kept", "a&b?c/d"],
    "#min-severity": ["", "warning", "error"],
    "#only-problems": [False, False, False, True],
}


async def press_and_check_target(console, rng):
    tab = console.tab
    if not (labels := [label for label in await tab.evaluate(BUTTONS) if "Link down" not in label]):
        return
    name = (await tab.evaluate(text_of("#simulator-title"))).removeprefix("Try it: ").partition(",")[0]
    (port,) = [row for row in await tab.evaluate(PORT_ROWS) if name in {f"Slot {row['slot']}", f"Port {row['port']}"}]
    await console.press(rng.choice(labels))
    await tab.evaluate("new Promise(requestAnimationFrame)")  # until then, the previous result is shown
    output = await tab.wait_until(OUTPUT)
    addresses = {port["port"], *(card["function"] for card in port["cards"])}
    assert addresses & {*output.splitlines()[0].split()}, output
    assert f" at {name}: done" in await tab.evaluate(RESULT)


async def shows_idle_host(console):
    """Return whether the host has no lease, and the web UI's port rows match a new reading of the host."""
    bench = console.bench
    reading = await read_host(Session(bench.bus, BusTarget(bench.stack.url, bench.host)))
    shown_rows = await console.tab.evaluate(PORT_ROWS)
    if reading.leases.leases or any(row["lease"] for row in shown_rows):
        return False
    expected_rows = build_port_rows(reading.host, reading.assess().ports, opened_at={})
    expected = {port: (row.health, list(row.buttons)) for port, row in expected_rows.items()}
    shown = {row["port"]: (row["health"], row["buttons"]) for row in shown_rows}
    return shown == expected


async def wait_until_settled(console):
    """Return the view once it shows the idle host, and neither has changed for a second.

    An unchanged view may still be stale: after a slow reading, the web UI pauses for more than a second.
    """
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            mark = console.bench.mark()
            if not await shows_idle_host(console):
                await asyncio.sleep(0.2)
                continue
            before = await console.tab.evaluate(VIEW)
            # After a pull, the host has no lease for a moment between the recovery and the removal.
            await console.tab.evaluate("new Promise((done) => setTimeout(done, 1000))")
            is_idle = not (await console.bench.leases()).leases and console.bench.mark() == mark
            if is_idle and before == await console.tab.evaluate(VIEW):
                return before


async def test_a_pull_is_shown_although_readings_are_slow(console):
    async with delayed_nats(console, 0.04):
        await select_port(console, SLOT_41)
        await console.press("Pull the card")
        await console.bench.wait_event(EventType.DEVICE_REMOVED)
        await wait_until_settled(console)
        assert await console.tab.evaluate(f"[{TARGET}, {texts_of('#buttons button')}]") == [
            "Try it: Slot 41",
            ["Insert the card"],
        ]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.campaign) for seed in range(1, 8))])
async def test_random_clicks_act_on_the_shown_card_and_survive_a_reload(console, seed):
    rng, tab = random.Random(seed), console.tab  # noqa: S311
    for step in rng.choices(["port", "event", "filter", "button", "error", "back"], [3, 3, 2, 4, 2, 1], k=24):
        if step in {"port", "event"}:
            links = f"document.querySelectorAll('.{step} a')"
            await tab.evaluate(f"{links}[{rng.randrange(1000)} % {links}.length]?.click()")
        elif step == "filter":
            field = rng.choice(list(FILTERS))
            await console.enter(field, rng.choice(FILTERS[field]))
        elif step == "button":
            await press_and_check_target(console, rng)
        elif step == "error":
            await console.bench.inject("error", "7f:00.0", names=[rng.choice(["BadTLP", "MalfTLP"])])
        else:
            await tab.evaluate("navigation.canGoBack && history.back()")
        view = await wait_until_settled(console)
        _, _, selected, *_ = json.loads(view)
        title = await tab.evaluate(text_of("#simulator-title"))
        assert all(f"{title},".startswith(f"Try it: {name},") for name in selected)
        if rng.random() < 0.4:
            if await tab.evaluate("history.state?.isFollowing"):  # as a link, this URL would select the operation
                await tab.evaluate("window.isOld = true")
                await tab.call("Page.reload")
                await tab.wait_until("!window.isOld && document.readyState === 'complete'")
            else:
                await console.open(await tab.evaluate("location.hash.slice(1)"))
            await console.tab.wait_until("!document.body.classList.contains('loading')")
            assert json.loads(await wait_until_settled(console)) == json.loads(view)
    assert not tab.problems

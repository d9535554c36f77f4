"""A reader fetches only recent events from NATS. An old flood neither increases their number nor hides any."""

import asyncio
import json
from collections import Counter
from datetime import timedelta

import nats
import pytest
from msgspec.structs import replace

from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.history.floods import MAX_FLOOD_EVENTS
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.runtime import wall_clock
from tests.conformance.bus.bench import TIMEOUT_S, round_trip
from tests.soak.stored_history import CONFIG_WITHOUT_SYNC, NOISY_CARD, RESET_CARD, open_session, record_samples, store

FLOOD = 20_000
DRIVE = "0000:03:00.0"


@pytest.fixture
async def stack(monkeypatch):
    monkeypatch.setattr("holdfast.services.laboratory.stack.nats_server._CONFIG_TEMPLATE", CONFIG_WITHOUT_SYNC)
    async with SubprocessStack(DATA_DIRECTORY / "lab.toml") as started:
        yield started


def days_ago(days):
    return wall_clock() - timedelta(days=days)


async def run_counted(stack, command):
    """Run a command, and return its output and the number of events that it has fetched."""
    counts = Counter()

    async def on_message(message):
        counts["events"] += "Nats-Sequence" in (message.headers or {})

    async with await nats.connect(stack.url) as tap:
        subscription = await tap.subscribe("_INBOX.>", cb=on_message)
        await round_trip(tap)
        result = await stack.run_command(*command.split())
        await subscription.drain()
    assert result.exit_code == 0, result.output
    return result.output, counts["events"]


@pytest.mark.parametrize("resets_before", [0, 30, 60], ids=["start", "middle", "end"])
async def test_no_command_reads_an_old_flood(stack, resets_before):
    samples = await record_samples(stack)
    await store(stack.service_url, samples.resets(resets_before, days_ago(30)))
    await store(stack.service_url, samples.flood(FLOOD, days_ago(25)))
    await store(stack.service_url, samples.resets(60 - resets_before, days_ago(20)))
    limits = dict.fromkeys(("status", "check", "doctor", "hosts", "audit"), 300) | {
        "logs": 1500,
        f"timeline {RESET_CARD}": 1500,
        f"logs {samples.reset[0].lease}": 3000,
        "history --json --limit 20": 300,
        "history --limit 20": 6000,
        f"history {RESET_CARD} --limit 20": 6000,
    }
    fetched = {command: (await run_counted(stack, command))[1] for command in limits}
    assert all(0 < fetched[command] <= limit for command, limit in limits.items()), fetched


async def test_history_shows_the_operations_before_a_flood_and_that_it_was_cut(stack):
    samples = await record_samples(stack)
    await store(
        stack.service_url, samples.flood(4 * MAX_FLOOD_EVENTS, wall_clock())
    )  # a late event of the reset may divide it
    note = f"only the last {MAX_FLOOD_EVENTS} events of a flood"
    limited, complete = [(await run_counted(stack, command))[0] for command in ("history --limit 5", "history")]
    assert (note in limited, RESET_CARD in limited, NOISY_CARD in limited) == (True, True, True), limited
    assert note not in complete
    await store(stack.service_url, samples.resets(3, days_ago(-1)))
    assert note not in (await run_counted(stack, "history --limit 2"))[0], "the flood is in none of these rows"


async def wait_for_recoveries(session, count):
    async with asyncio.timeout(TIMEOUT_S):
        async for _ in session.bus.read_events((subjects.event("lab", "*", EventType.RECOVERY_CLOSED),), follow=True):
            if not (count := count - 1):
                return


@pytest.mark.parametrize("age_days", [0, 30], ids=["recent", "stored late"])
async def test_flood_between_the_outages_of_a_card_does_not_hide_them(stack, age_days):
    samples = await record_samples(stack)
    async with open_session(stack) as session:
        for recoveries in range(2, 5):  # the first is the reset among the samples
            assert (await stack.run_command("inject", "error", DRIVE, "--name", "MalfTLP")).exit_code == 0
            await wait_for_recoveries(session, recoveries)
            if recoveries == 3:
                await store(stack.service_url, [replace(samples.error, at=days_ago(age_days))] * 2 * FLOOD)
    problems = json.loads((await stack.run_command("status", "--json")).output)["problems"]
    assert any("has recovered from 3 " in problem["reason"] for problem in problems), problems


async def test_search_across_a_flood_takes_the_same_requests_whatever_its_size(stack):
    samples = await record_samples(stack)
    kinds, counts = (EventType.RECOVERY_STARTED, EventType.RECOVERY_CLOSED), []
    started = next(event for event in samples.reset if event.what is EventType.RECOVERY_STARTED)
    async with open_session(stack) as session, await nats.connect(stack.url) as tap:
        for size in (FLOOD // 10, FLOOD):
            await store(stack.service_url, [*samples.resets(30, days_ago(30)), *samples.flood(size, days_ago(25))])
            await store(stack.service_url, [replace(started, at=days_ago(20))])
            requests = await tap.subscribe(f"$JS.API.DIRECT.GET.{subjects.EVENT_STREAM_NAME}")
            await round_trip(tap)
            events = session.read_events_newest_first(kinds)
            assert ((await anext(events))[1].what, (await anext(events))[1].what) == kinds
            await events.aclose()
            await round_trip(tap)
            counts.append(requests.pending_msgs)
            await requests.unsubscribe()
    assert 0 < counts[1] <= counts[0], counts

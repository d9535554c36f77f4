"""The audit log through `watch`, `history` and `timeline`."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest

from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench
from tests.integration.campaign import some_of
from tests.integration.cli import COMMAND_TIMEOUT_S, Cli
from tests.integration.invariants import assert_kept
from tests.simulated import on_processes, simulated

pytestmark = simulated("session")

PORT = "0000:00:01.0"
DRIVE = "0000:01:00.0"
SLOW_S = 1.0


async def run_slow_recovery(bench: Bench) -> str:
    """Run one recovery with a slow driver. Return its lease once every service has published its events."""
    await bench.inject("driver", DRIVE, driver={"name": "nvme", "delay_s": {"error_detected": SLOW_S}})
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=True):
        await bench.inject("dpc", PORT, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
        await bench.wait_closed(PORT, started.lease)
    for event_type in (
        EventType.LEASE_CLOSED,
        EventType.RECOVERY_CLOSED,
        EventType.DEVICE_KEPT,
    ):  # the last of fabric, coordinator, hotplug
        await bench.wait_event(event_type, PORT, since=since, lease=started.lease)
    await bench.inject("driver", DRIVE, driver={"name": "nvme"})
    assert started.lease is not None
    return started.lease


class WatchProcess:
    """A running `holdfast watch --json`."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self.lines: list[bytes] = []

    async def read_until(self, *event_types: EventType, lease: str) -> None:
        """Read until each of these events of a lease has been printed, in any order."""
        assert self._process.stdout is not None
        missing = set(event_types)
        async with asyncio.timeout(COMMAND_TIMEOUT_S):
            while missing:
                line = await self._process.stdout.readline()
                assert line, "watch ended"
                self.lines.append(line)
                event = json.loads(line)
                if event["lease"] == lease:
                    missing.discard(EventType(event["what"]))

    async def stop(self) -> None:
        self._process.terminate()
        await self._process.communicate()


async def start_watch(bench: Bench, *names: str) -> WatchProcess:
    """Start `watch`, and return once it has printed an event. It gives no other sign that it is subscribed."""
    process = await Cli(bench).start("watch", *names, "--json")
    watcher = WatchProcess(process)
    assert process.stdout is not None
    first = asyncio.create_task(process.stdout.readline())
    while not first.done():
        await bench.inject("error", PORT, names=["BadTLP"])
        await asyncio.wait({first}, timeout=0.5)
    watcher.lines.append(first.result())
    return watcher


@on_processes("session")
@pytest.mark.parametrize("names", some_of([pytest.param((), id="all"), pytest.param((PORT,), id="port")], 1))
async def test_p10_history_matches_watch_line_for_line(bench: Bench, names: tuple[str, ...]) -> None:
    watcher = await start_watch(bench, *names)
    lease = await run_slow_recovery(bench)
    await watcher.read_until(EventType.RECOVERY_CLOSED, EventType.LEASE_UNMASKED, lease=lease)
    await watcher.stop()
    code, history, err = await Cli(bench).run("history", *names, "--json")
    assert code == 0, err
    lines = history.encode().splitlines(keepends=True)
    first = lines.index(watcher.lines[0])
    assert lines[first : first + len(watcher.lines)] == watcher.lines
    events = [json.loads(line) for line in watcher.lines]
    assert {EventType.LEASE_MASKED, EventType.LEASE_UNMASKED} <= {
        event["what"] for event in events if event["lease"] == lease
    }


async def test_history_of_one_lease_lists_its_events_in_order(bench: Bench) -> None:
    lease = await run_slow_recovery(bench)
    code, all_lines, _ = await Cli(bench).run("history", "--json")
    assert code == 0
    code, of_lease, _ = await Cli(bench).run("history", "--lease", lease, "--json")
    assert code == 0
    expected = [line for line in all_lines.splitlines() if json.loads(line)["lease"] == lease]
    assert of_lease.splitlines() == expected
    assert (await Cli(bench).run("history", "--lease", lease, "--limit", "3", "--json"))[1].splitlines() == expected[
        -3:
    ]


async def test_timeline_is_to_scale_and_writes_chrome_trace(bench: Bench, tmp_path: Path) -> None:
    lease = await run_slow_recovery(bench)
    trace = tmp_path / "trace.json"
    code, drawing, err = await Cli(bench).run("timeline", lease, "--trace", str(trace))
    assert code == 0, err
    assert lease in drawing
    rows = dict(re.findall(r"^(\S.*?)  +(━+)", drawing, re.MULTILINE))
    assert f"mask {PORT}" in rows, drawing
    events = check_trace(json.loads(trace.read_text()))
    bars = {event["name"]: event for event in events if event["ph"] == "X"}
    (slow,) = [bar for name, bar in bars.items() if name == f"{DRIVE} error_detected"]
    assert slow["dur"] >= SLOW_S * 1e6
    mask = next(bar for name, bar in bars.items() if name.startswith("mask"))
    assert mask["ts"] <= slow["ts"]
    assert mask["ts"] + mask["dur"] >= slow["ts"] + slow["dur"]
    lane = f"{DRIVE} error_detected"
    to_scale = len(rows[f"mask {PORT}"]) * slow["dur"] / mask["dur"]
    assert abs(len(rows[lane]) - to_scale) <= 2, drawing  # columns: each end is rounded
    shown = await Cli(bench).json("timeline", lease)
    assert shown["lease"] == lease
    assert len(shown["lanes"]) == len({event["tid"] for event in events if event["ph"] != "M"})


def check_trace(document: dict[str, Any]) -> list[dict[str, Any]]:
    """Assert the JSON object form of the Trace Event Format, as chrome://tracing and Perfetto require it."""
    assert document["displayTimeUnit"] in {"ms", "ns"}
    events: list[dict[str, Any]] = document["traceEvents"]
    for event in events:
        assert event["ph"] in {"X", "i", "M"}, event
        assert isinstance(event["pid"], int)
        assert isinstance(event["name"], str)
        if event["ph"] == "M":
            assert event["args"]["name"] or event["name"] == "thread_sort_index"
            continue
        assert isinstance(event["tid"], int)
        assert event["ts"] >= 0
        assert event["ph"] == "i" or event["dur"] >= 0
        assert event["ph"] == "X" or event["s"] in {"t", "p", "g"}
    named = {event["tid"] for event in events if event["ph"] == "M" and event["name"] == "thread_name"}
    assert named >= {event["tid"] for event in events if event["ph"] != "M"}
    return events


async def test_timeline_of_unknown_lease_points_to_history(bench: Bench) -> None:
    code, out, err = await Cli(bench).run("timeline", "r-nobody")
    assert (code, out) == (5, "")
    assert "r-nobody" in err
    assert "holdfast history" in err

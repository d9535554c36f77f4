"""`holdfast logs` follows one recovery across all services by its lease, while it runs and afterwards."""

import json
import subprocess
from collections.abc import Iterable
from typing import Any

from holdfast.shared.protocol import from_builtins, to_builtins
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType
from tests.integration.bench import Bench
from tests.integration.cli import Cli, wait_for_command
from tests.integration.conftest import TOPOLOGIES, StartStack
from tests.simulated import on_processes, simulated

BENCH = (TOPOLOGIES / "bench.toml").read_text()
PORT = "0000:00:01.0"
DRIVE = "0000:01:00.0"
ADDED_KEYS = ("since_s", "step", "text", "why")  # that `logs` adds to each event


def lines(out: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in out.splitlines()]


def strip_added_keys(printed: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{name: value for name, value in line.items() if name not in ADDED_KEYS} for line in printed]


def without_hotplug_events(events: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Omit hotplug's events, which may come after `--follow` has stopped waiting."""
    return sorted((event for event in events if event["service"] != "hotplug"), key=str)


def assert_matches_schema(events: Iterable[Event]) -> None:
    """Assert that each event has the fields that the protocol declares for its type, and no others."""
    for event in events:
        kind = EVENT_DATA_CLASSES[event.what]
        from_builtins(event.data, kind)
        undeclared = event.data.keys() - kind.__struct_encode_fields__
        assert not undeclared, (event.what, event.data)


async def test_p10_follow_shows_recovery_across_a_coordinator_crash(
    start_stack: StartStack,
) -> None:
    bench = await start_stack(BENCH)
    await bench.hang_driver(DRIVE, "error_detected")
    since = bench.mark()
    await bench.inject("dpc", PORT, reason="uncorrectable")
    lease = (await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)).lease
    assert lease is not None
    following = await Cli(bench).start("logs", lease.removeprefix("r-"), "--follow", "--json")
    assert following.stdout is not None
    first_line = await following.stdout.readline()
    bench.kill("coordinator")
    await bench.restart("coordinator")
    await bench.wait_event(EventType.FINDING_MADE, since=since)  # `logs` lists it only if the lease is still open
    await bench.unhang_driver(DRIVE)
    await bench.wait_closed(PORT, lease)

    code, out, err = await wait_for_command(following)  # it exits when the lease has closed

    assert code == 0, err
    printed = lines(first_line.decode() + out)
    event_types = [line["what"] for line in printed]
    assert (
        event_types.index("containment.entered")
        < event_types.index("lease.adopted")
        < event_types.index("recovery.closed")
    )
    for last in (EventType.LEASE_CLOSED, EventType.RECOVERY_CLOSED):  # the command may have got them before the bench
        await bench.wait_event(last, PORT, since=since, lease=lease)
    expected = [to_builtins(event) for event in bench.events(since=since) if event.lease == lease]
    printed_events = [event for event in strip_added_keys(printed) if event["lease"] == lease]
    # Every one of them, and each once.
    assert without_hotplug_events(printed_events) == without_hotplug_events(expected)
    # Run afterwards, the command prints the same events.
    await bench.wait_event(EventType.DEVICE_KEPT, PORT, since=since, lease=lease)
    code, out, err = await Cli(bench).run("logs", lease, "--json")
    assert (code, err) == (0, "")
    complete = lines(out)
    assert {line["service"] for line in complete} == {
        "dpc",
        "fabric",
        "coordinator",
        "hotplug",
        "aer",
    }  # aer: the finding
    assert without_hotplug_events(printed_events) == without_hotplug_events(
        [event for event in strip_added_keys(complete) if event["lease"] == lease]
    )
    assert [line["at"] for line in complete] == sorted(line["at"] for line in complete)
    assert complete[0]["since_s"] == 0
    later_types = [line["what"] for line in complete]  # hotplug may have deferred just before dpc published
    assert later_types.index("containment.entered") < later_types.index("lease.opened")
    assert_matches_schema(bench.events())


@on_processes("session")
async def test_open_lease_is_shown_so_far_with_follow_advice(bench: Bench) -> None:
    since = bench.mark()
    hold_process = await Cli(bench).start("hold", PORT, "--", "cat", stdin=subprocess.PIPE)
    started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)

    code, out, err = await Cli(bench).run("logs")  # without a name: the last recovery

    assert code == 0
    assert out.startswith(f"Lease {started.lease} on {PORT} for a hold, started ")
    assert f"`holdfast logs {started.lease} --follow`" in err
    assert hold_process.stdin is not None
    hold_process.stdin.close()
    assert (await wait_for_command(hold_process))[0] == 0


@simulated("session")
async def test_text_output_has_time_service_event_and_reason(bench: Bench) -> None:
    since = bench.mark()
    await bench.inject("dpc", PORT, reason="uncorrectable")
    started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
    await bench.wait_closed(PORT, started.lease)
    await bench.wait_event(EventType.DEVICE_KEPT, PORT, since=since)

    code, out, err = await Cli(bench).run("logs", "--follow")  # prints a finished lease and exits

    assert (code, err) == (0, "")
    assert out.startswith(f"Lease {started.lease} on {PORT} for DPC recovery, started ")
    _, *body = out.splitlines()
    assert body[0].split()[:2] == ["+0.000", "s"]
    assert ["dpc", f"{PORT}: DPC triggered by an uncorrectable error"] in [line.split(maxsplit=3)[2:] for line in body]
    (vote,) = [line for line in body if "slot_reset returned recovered" in line]
    assert vote.split()[2] == "coordinator"
    (unmasked,) = [line for line in body if "interrupts unmasked" in line]
    assert unmasked.split()[2] == "fabric"
    assert unmasked.endswith("; no events pending")
    assert any("not removed: the same device responds after dpc" in line for line in body)
    assert_matches_schema(bench.events(since=since))


@on_processes("session")
async def test_events_of_operator_commands_match_their_schemas(bench: Bench) -> None:
    """Resets, holds, slot operations and errors: the remaining event types."""
    begin = bench.mark()  # skip the events that an earlier test has forged
    for command in (
        ("reset", DRIVE),
        ("hold", PORT, "--", "true"),
        ("power", "off", PORT, "--yes"),
        ("power", "on", PORT),
    ):
        code, _, err = await Cli(bench).run(*command)
        assert code == 0, err
    since = bench.mark()
    await bench.inject("error", DRIVE, names=["BadTLP"])
    await bench.wait_event(EventType.ERROR_CORRECTABLE, since=since)
    await bench.inject("error", DRIVE, names=["CmpltTO"], severity="nonfatal")

    async def recovered() -> bool | None:
        return (
            any(event.cause == "aer_nonfatal" for event in bench.events(EventType.RECOVERY_CLOSED, since=since)) or None
        )

    await bench.eventually(recovered, "the recovery is closed")
    await bench.inject("remove", PORT)
    await bench.wait_event(EventType.DEVICE_REMOVED, since=since)
    await bench.inject("insert", PORT)
    await bench.wait_event(EventType.DEVICE_ADDED, since=since)
    assert_matches_schema(bench.events(since=begin))


@simulated("session")
async def test_unknown_lease_points_to_history(bench: Bench) -> None:
    code, out, err = await Cli(bench).run("logs", "r-nobody")
    assert (code, out) == (5, "")
    assert "'r-nobody'" in err
    assert "`holdfast history`" in err


@simulated("session")
async def test_ambiguous_lease_id_is_a_usage_error(bench: Bench) -> None:
    await bench.wait_event(EventType.LEASE_CLOSED)
    code, out, err = await Cli(bench).run("logs", "0000-00-")
    assert (code, out) == (2, "")
    assert "ambiguous" in err
    assert "give more of the ID" in err

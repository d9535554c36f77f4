"""Every view of a recovery agrees with what happened: its length, its order, its error and its result."""

import asyncio
import json

import pytest

from holdfast.shared.history.lease_summaries import RecentActivity
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench
from tests.integration.cli import Cli
from tests.simulated import SIMULATED

pytestmark = pytest.mark.asyncio(loop_factories=[SIMULATED])

PORT, CARD, SIBLING = "0000:00:02.0", "0000:02:00.0", "0000:02:00.1"
DOWNTIME_S = 180.0
SETTLE_S = 30.0


async def run(bench: Bench, *arguments: str) -> str:
    code, out, err = await Cli(bench).run(*arguments)
    assert code == 0, err
    return out


def load_web_ui(bench: Bench) -> RecentActivity:
    activity = RecentActivity()
    for event in bench.events():
        activity.add_event(event)
    return activity


async def read_lanes(bench: Bench, *arguments: str) -> set[str]:
    return {lane["name"] for lane in (await Cli(bench).json("timeline", *arguments))["lanes"]}


async def test_device_whose_driver_gave_up_is_kept_in_no_view(bench: Bench) -> None:
    await bench.inject("driver", CARD, driver={"name": "mlx5_core", "slot_reset": "disconnect"})
    await bench.inject("dpc", PORT)
    lease = (await bench.wait_event(EventType.RECOVERY_CLOSED, PORT)).lease
    assert lease is not None
    await asyncio.sleep(SETTLE_S)

    lanes = await read_lanes(bench)
    assert {f"failed {CARD}", f"kept {SIBLING}"} <= lanes
    assert f"kept {CARD}" not in lanes
    for command in ("logs", "history"):
        assert not [line for line in (await run(bench, command)).splitlines() if f"{CARD}: " in line and "kept" in line]
    assert load_web_ui(bench).summarize()[lease].outcome == "Recovery failed"
    for _ in ("from the journal", "from the audit log"):
        outcomes = (await Cli(bench).json("lease", "show", lease))["outcomes"]
        results = {outcome["function"]: outcome["result"] for outcome in outcomes}
        assert (results[CARD], results[SIBLING]) == ("failed", "recovered")
        await bench.inject("driver", CARD, driver={"name": "mlx5_core", "slot_reset": "recovered"})
        await bench.inject("dpc", PORT)
        await asyncio.sleep(SETTLE_S)


@pytest.mark.parametrize("stopped", ["coordinator", "dpc"])
async def test_outage_begins_with_the_fault_while_a_service_is_down(bench: Bench, stopped: str) -> None:
    await bench.inject("dpc", PORT)  # an earlier outage, which is no part of the next
    await asyncio.sleep(DOWNTIME_S)
    bench.kill(stopped)
    since = bench.mark()
    await bench.inject("dpc", PORT)
    await asyncio.sleep(DOWNTIME_S)
    await bench.restart(stopped)
    closed = await bench.wait_event(EventType.RECOVERY_CLOSED, PORT, since=since)
    await asyncio.sleep(SETTLE_S)

    fault_at = min(event.at for event in bench.events(port=PORT, since=since))
    activity = load_web_ui(bench)
    assert activity.summarize()[str(closed.lease)].started_at == fault_at
    assert [row.outcome for row in activity.build_event_rows().values() if row.error] == ["", ""]
    first = json.loads((await run(bench, "logs", "--json")).splitlines()[0])
    assert first["at"] == (await Cli(bench).json("timeline"))["started"] == fault_at.isoformat().replace("+00:00", "Z")


async def test_recovery_that_a_new_coordinator_finishes_is_one_outage(bench: Bench) -> None:
    await bench.hang_driver(CARD, "error_detected", name="mlx5_core")
    await bench.inject("dpc", PORT)
    first = str((await bench.wait_event(EventType.RECOVERY_STARTED, PORT)).lease)
    await asyncio.sleep(1.0)
    bench.kill("coordinator")
    await asyncio.sleep(DOWNTIME_S)
    assert "recovered" not in await run(bench, "lease", "show", first)
    await bench.unhang_driver(CARD, name="mlx5_core")
    await bench.restart("coordinator")
    await asyncio.sleep(SETTLE_S)

    last = bench.events(EventType.RECOVERY_CLOSED, PORT)[-1].lease
    summaries = load_web_ui(bench).summarize()
    assert summaries[str(last)].started_at == summaries[first].started_at
    assert (summaries[first].succeeded, summaries[str(last)].succeeded) == (False, True)
    timeline = await Cli(bench).json("timeline")
    assert timeline["lease"] == last != first
    assert not [lane for lane in timeline["lanes"] if lane["bars"][-1]["open"]]
    assert f"kept {CARD}" not in await read_lanes(bench, first)


async def test_causes_are_printed_before_their_effects(bench: Bench) -> None:
    await bench.inject("error", CARD, names=["MalfTLP"])
    await asyncio.sleep(SETTLE_S)
    lease = bench.events(EventType.RECOVERY_CLOSED)[-1].lease
    assert f"{CARD}  DPC recovery (MalfTLP)  device kept" in await run(bench, "history", PORT, "--limit", "1")
    text = await run(bench, "logs", lease)
    positions = [text.rindex(part) for part in (": DPC triggered", ": link down", ": link up", "interrupts unmasked")]
    assert positions == sorted(positions)


@pytest.mark.parametrize("function", [CARD, PORT])
@pytest.mark.parametrize("delay_s", [0.0, 3.0])
async def test_contained_error_is_diagnosed_and_counted(bench: Bench, function: str, delay_s: float) -> None:
    await bench.inject("driver", CARD, driver={"name": "mlx5_core", "delay_s": {"error_detected": delay_s}})
    await bench.inject("error", function, names=["MalfTLP"])
    await asyncio.sleep(SETTLE_S)
    text = await run(bench, "history", CARD, "--explain")
    assert "Malformed TLP" in text
    assert "Investigate the error" not in text
    activity = load_web_ui(bench)
    assert activity.error_counts[Address.parse(function)]["fatal"] == 1
    assert [row.error for row in activity.build_event_rows().values() if row.error] == ["DPC triggered: MalfTLP"]


async def test_containment_is_diagnosed_if_its_sender_is_never_read(bench: Bench) -> None:
    bench.kill("coordinator")
    await bench.inject("error", CARD, names=["MalfTLP"])
    assert (await bench.wait_event(EventType.FINDING_MADE, PORT)).data["kind"] == "port_contained"

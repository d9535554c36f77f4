"""One trace id covers one fault, in the events and in the logs of every service."""

import asyncio
import json
from collections import defaultdict

import nats
import pytest

import holdfast
from holdfast.services.console.commands.injection_file import list_races
from holdfast.services.laboratory.stack.experiment import wait_until_registered
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode
from tests.integration.bench import make_bench
from tests.integration.cli import Cli
from tests.simulated import SIMULATED
from tests.simulation.holds.host import start_host
from tests.simulation.holds.shapes import Shape
from tests.topologies import card, port

LAB = DATA_DIRECTORY / "lab.toml"
PORT, CARD = "0000:00:02.0", "0000:02:00.0"
TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
simulated = pytest.mark.asyncio(loop_factories=[SIMULATED])


def list_ids(events):
    return {event.trace_id for event in events}


@simulated
@pytest.mark.parametrize("race", list_races())
async def test_each_race_has_one_id_and_the_next_fault_another(tmp_path, race):
    async with make_bench(LAB.read_text(), tmp_path) as bench:
        commands = [("inject", "--file", race), ("inject", "dpc", "3b:00.0"), ("inject", "dpc", "3b:00.0")]
        if race == "slot-reset.toml":
            commands[:1] = [("reset", "5e:00.0", "--method", "slot", "--yes")]
        ids = []
        for command in commands:
            since = bench.mark()
            await Cli(bench).run(*command)
            await asyncio.sleep(8)
            ids += list_ids(bench.events(since=since))
        assert len(set(ids) - {None}) == len(ids) == len(commands)


@simulated
@pytest.mark.parametrize("downtime_s", [1, 180], ids=["takeover", "new lease"])
async def test_a_killed_coordinator_leaves_one_id_and_one_row(bench, downtime_s):
    await bench.hang_driver(CARD, "error_detected", name="mlx5_core")
    since = bench.mark()
    await bench.inject("dpc", PORT)
    await bench.wait_event(EventType.RECOVERY_STARTED, PORT)
    bench.kill("coordinator")
    await asyncio.sleep(downtime_s)
    await bench.unhang_driver(CARD, name="mlx5_core")
    await bench.restart("coordinator")
    await asyncio.sleep(30)
    (trace_id,) = list_ids(bench.events(since=since))
    last = bench.events(EventType.RECOVERY_CLOSED)[-1].lease
    assert (await Cli(bench).json("timeline", trace_id))["lease"] == last
    _, history, _ = await Cli(bench).run("history")
    (row,) = (line for line in history.splitlines() if "DPC recovery" in line)
    assert "device kept" in row


@simulated
@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
async def test_each_recovery_by_the_kernel_has_one_id(mode):
    shape = Shape(
        port(1, dpc=True, slot={"number": 1}) + card(1, "ice", **{"class": 0x020000}), "00:01.0", "0000:01:00.0"
    )
    async with start_host(shape, mode) as host:
        ids = []
        for _ in range(3):
            await asyncio.sleep(5)
            before = len(host.bench.events())
            host.inject("dpc", "00:01.0")
            await asyncio.sleep(5)
            ids += list_ids(host.bench.events()[before:])
        assert len(set(ids) - {None}) == len(ids) == 3


async def test_logs_of_real_processes():
    lines = []

    async def wait_for_line(**fields):
        while not any(fields.items() <= line.items() for line in lines):  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    def on_line(name, line):
        lines.extend([json.loads(line)] if name != "nats" else [])

    async with (
        SubprocessStack(LAB, on_line=on_line) as stack,
        holdfast.connect(stack.url) as host,
        await nats.connect(stack.url) as client,
    ):

        async def send(subject, request, trace_id):
            headers = {"traceparent": f"00-{trace_id}-00f067aa0ba902b7-01"}
            reply = await client.request(f"pcie.lab.{subject}", json.dumps(request).encode(), 60, headers=headers)
            return json.loads(reply.data) | (reply.headers or {})

        await wait_until_registered(host)
        events = await client.subscribe("pcie.lab.*.recovery.closed")
        await host.inject("driver", "3b:00.0", driver={"delay_s": {"error_detected": 2}})
        await send("inject", {"what": "error", "target": "3b:00.0", "name": "CmpltTO"}, TRACE_ID)
        await wait_for_line(event="recovery.started", trace_id=TRACE_ID)
        second = await send("inject", {"what": "error", "target": "3b:00.0", "name": "MalfTLP"}, "malformed")
        await wait_for_line(event="trace.merged", trace_id=second["trace_id"], into_trace_id=TRACE_ID)
        await wait_for_line(event="device.kept", trace_id=TRACE_ID)
        assert (await events.next_msg(60)).headers["Content-Type"] == "application/msgpack"
        for number, (subject, request, event) in enumerate(
            [("reset", {"function": "03:00.0"}, "device.kept"), ("0000-00-03-0.slot.power_off", {}, "device.removed")],
            1,
        ):
            await send(subject, request, f"{number:032x}")
            await wait_for_line(event=event, trace_id=f"{number:032x}")
        refusal = await send("hold", {"port": "03:00.0", "client": "0" * 64, "holder": "x" * 1000}, TRACE_ID)
        assert (refusal["Nats-Service-Error"], refusal["Nats-Service-Error-Code"]) == ("malformed", "400")
        pongs = await client.subscribe(inbox := client.new_inbox())
        await client.publish("$SRV.PING", reply=inbox)
        names = [json.loads((await pongs.next_msg(60)).data)["name"] for _ in stack.services]
        await host.status()
        assert (sorted(names), pongs.pending_msgs) == (sorted(stack.services), 0)

    services = {line["service"] for line in lines if line.get("trace_id") == TRACE_ID}
    assert services >= {"machine", "aer", "fabric", "coordinator", "hotplug"}
    assert [line["trace_id"] for line in lines if line["event"] == "containment.entered"] == [second["trace_id"]]
    assert all(line["instance"].startswith(line["service"]) for line in lines)
    types = defaultdict(set)
    for line in lines:
        for name, value in line.items():
            types[name] |= {float if type(value) is int else type(value)} - {type(None)}
    assert not {name: kinds for name, kinds in types.items() if len(kinds) > 1}

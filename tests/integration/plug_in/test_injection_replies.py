"""An injection does what the manual says, and its reply gives the true reason if it does nothing."""

import asyncio
import contextlib
import json
import re
from pathlib import Path

import pytest

from holdfast.shared.base.errors import Failure
from holdfast.shared.client import HostClient
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.runtime.metrics._counters import ErrorCountTracker
from holdfast.shared.settings.target import BusTarget
from tests.integration.bench import make_bench
from tests.integration.raw_client import raw_client_for
from tests.simulated import SIMULATED

pytestmark = pytest.mark.asyncio(loop_factories=[SIMULATED])
LAB = (DATA_DIRECTORY / "lab.toml").read_text()
MANUAL = Path(__file__).parents[3] / "docs/reference/nats.md"


def connect(bench):
    return HostClient(bench.bus, BusTarget("memory", "lab", 60.0))


@pytest.mark.parametrize("send", ["request", "publish"])
@pytest.mark.parametrize(
    ("delayed", "expected"), [("aer", ["link.down", "error.fatal"]), ("hotplug", ["error.fatal", "link.down"])]
)
async def test_the_manuals_messages_give_both_orders(tmp_path, send, delayed, expected):
    block = re.search(r"```json\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]
    async with make_bench(LAB, tmp_path) as bench, raw_client_for(bench) as client:
        for line in block.replace('"aer"', f'"{delayed}"').splitlines():
            await getattr(client, send)("pcie.lab.inject", json.loads(line))
        await asyncio.sleep(5)
        reports = (event.what for event in sorted(bench.events(), key=lambda event: event.at))
        assert [*dict.fromkeys(what for what in reports if what in expected)] == expected


@pytest.mark.parametrize("name", ["MalfTLP", "CmpltTO", "RxErr"])
@pytest.mark.parametrize(("what", "port", "card"), [("link_down", "slot:42", "5e:00.0"), ("dpc", "00:01.0", "03:00.0")])
async def test_an_error_without_a_link_is_blamed_on_the_link(tmp_path, name, what, port, card):
    async with make_bench(LAB, tmp_path) as bench:
        bench.kill("coordinator")
        await connect(bench).inject(what, port)
        note = (await connect(bench).inject("error", card, name=name)).note
        assert "has no link" in note
        assert ("interrupt_delay" in note) is (what == "link_down"), "another order helps only after a link_down"


@pytest.mark.parametrize(("target", "sender"), [("slot:3", "0000:05:00.0"), ("3b:00.1", "0000:3b:00.1")])
async def test_an_error_message_comes_from_the_card_by_default(tmp_path, target, sender):
    async with make_bench(LAB, tmp_path) as bench:
        await connect(bench).inject("dpc", target, reason="err_fatal", wait=True)
        assert [event.data["source"] for event in bench.events("containment.entered")] == [sender]


@pytest.mark.parametrize("name", ["MalfTLP", "CmpltTO"])
@pytest.mark.parametrize("device", ["0000:3b:00.0", "0000:03:00.0", "0000:5e:00.0"])
async def test_each_error_is_counted_once_with_or_without_dpc(tmp_path, name, device):
    async with make_bench(LAB, tmp_path) as bench:
        for _ in range(2):
            await connect(bench).inject("error", device, name=name, wait=True)
            await asyncio.sleep(2)
        tracker = ErrorCountTracker()
        counts = (item for event in bench.events() for item in tracker.counter_increments(event))
        assert [(labels[0], labels[2], count) for labels, count in counts] == [(device, name, 1)] * 2


@pytest.mark.parametrize("name", ["MalfTLP", "TLP"])
async def test_an_error_under_a_hold_is_counted_once(tmp_path, name):
    async with make_bench(LAB, tmp_path) as bench:
        with contextlib.suppress(Failure):
            async with connect(bench).hold("5e:00.0"):
                await connect(bench).inject("error", "5e:00.0", name=name, wait=True)
        await asyncio.sleep(5)
        tracker = ErrorCountTracker()
        assert [count for event in bench.events() for _, count in tracker.counter_increments(event)] == [1]

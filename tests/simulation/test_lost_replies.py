"""P10: a request to the fabric, or its reply, is lost. Its work is done once, and without a long delay."""

import asyncio

import pytest

from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.runtime import NoReply, timeouts
from holdfast.shared.runtime.bus.memory import MemoryBus
from holdfast.shared.runtime.ports import FabricClient
from tests.integration.bench import make_bench
from tests.integration.conftest import TOPOLOGIES
from tests.integration.invariants import wait_quiet
from tests.simulated import SIMULATED
from tests.simulation.holds.host import start_host
from tests.simulation.holds.shapes import Shape
from tests.topologies import card, port

pytestmark = pytest.mark.asyncio(loop_factories=[SIMULATED])
PORT, CARD = "00:01.0", "0000:01:00.0"


# The length of the outage decides which comes first: the retry, the lease scan, or the lease's expiry.
@pytest.mark.parametrize("outage_s", [0.0, *(1.5**power for power in range(10))], ids="{:.1f}s".format)
async def test_a_recovery_whose_opening_got_no_reply_has_one_result(tmp_path, monkeypatch, outage_s):
    open_lease = FabricClient.open_lease
    lost = []

    async def lose_first_reply(client, command):
        reply = await open_lease(client, command)
        if lost or not command.if_needed:
            return reply
        lost.append(command.id)
        await asyncio.sleep(outage_s)
        raise NoReply

    async with make_bench((TOPOLOGIES / "bench.toml").read_text(), tmp_path) as bench:
        monkeypatch.setattr(FabricClient, "open_lease", lose_first_reply)
        await bench.inject("dpc", PORT, reason="uncorrectable")
        await asyncio.sleep(outage_s + 60)
        await wait_quiet(bench, PORT)
        assert [event.lease for event in bench.events(EventType.RECOVERY_CLOSED)].count(lost[0]) == 1
        assert [event.data["function"] for event in bench.events(EventType.DEVICE_KEPT)].count(CARD) == 1
        assert not bench.events(EventType.DEVICE_REMOVED)


async def test_a_lost_request_for_a_hand_over_does_not_delay_the_removal_of_a_pulled_card(monkeypatch):
    request, lost = MemoryBus.request, asyncio.Event()

    async def lose_first_hand_over(bus, subject, *arguments, timeout_s, **options):
        if lost.is_set() or not subject.endswith(".hand_over"):
            return await request(bus, subject, *arguments, timeout_s=timeout_s, **options)
        lost.set()
        await asyncio.sleep(timeout_s)
        raise NoReply

    shape = Shape(port(1, dpc=True, slot={"number": 1}) + card(1, "ice", **{"class": 0x020000}), PORT, CARD)
    async with start_host(shape, Mode.PROTECT) as host:
        monkeypatch.setattr(MemoryBus, "request", lose_first_hand_over)
        host.inject("remove", PORT)
        await asyncio.wait_for(lost.wait(), 60)
        await asyncio.sleep(timeouts.FABRIC_REPLY_TIMEOUT_S / 2)  # of simulated time
        assert host.device(CARD) is None

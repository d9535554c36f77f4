"""The monitor names the switch with which devices have failed, so that the alerts page once."""

import asyncio

import pytest

from holdfast.shared.client import read_failed_switches
from tests.simulated import simulated
from tests.topologies import port

from .rig import CARD, MODES, NEIGHBOUR, SEATS, start_rig

pytestmark = simulated()
FIXED = SEATS["switch"]
IN_SLOT = FIXED._replace(
    topology=FIXED.topology.replace(port(1, last=4, dpc=True), port(1, last=4, dpc=True, slot={"number": 1}))
)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seat", [FIXED, IN_SLOT], ids=["fixed", "in_slot"])
async def test_only_a_dead_switch_stands_for_the_devices_below_it(seat, mode):
    async with start_rig(seat, mode) as rig:
        await rig.hang("all_ones", "never")
        assert not await read_failed_switches(rig.connect())
        rig.inject("link_down", rig.root_port)
        await asyncio.sleep(100)
        switches = await read_failed_switches(rig.connect())
        assert {*map(str, switches)} >= {CARD, NEIGHBOUR, seat.port, rig.root_port}
        assert {*switches.values()} in ({"0000:01:00.0"}, {rig.root_port})

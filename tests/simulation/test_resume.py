"""A suspend can latch a presence change in a protected slot whose card has stayed."""

import asyncio

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, start_rig

pytestmark = simulated()


@pytest.mark.parametrize("seat", ["in_band", "pins", "power"])
async def test_p3_a_working_card_is_kept_and_protected_again(seat):
    async with start_rig(seat, Mode.PROTECT) as rig:
        await asyncio.sleep(10)
        port, devices = rig.port.function, rig.kernel.devices.by_address
        card = devices[Address.parse(CARD)]
        rig.kernel.resume_from_suspend()
        port.set_register(r.SLOT_STATUS, port.get_register(r.SLOT_STATUS) | 0x108)
        await asyncio.sleep(40)
        assert (devices[card.address] is card, rig.kernel.slots[port.address].is_bound) == (True, False)
        assert "device.removed" not in {event.what.value for event in rig.bench.events()}

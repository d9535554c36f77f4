"""A reset never restores a BAR that the kernel has moved since the card's registers were saved."""

import asyncio

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, Seat, on_root_port, start_rig

pytestmark = simulated()
SEAT = Seat(on_root_port(slot={"number": 3}).replace('{name = "nvme"', '{moves_bar = true, name = "nvme"', 1))


def load_driver(rig):
    device = rig.kernel.devices.by_address[Address.parse(CARD)]
    before = device.resources
    rig.kernel.driver_core.replace_driver(device, "amdgpu")
    assert device.resources != before
    return device


async def revive(rig, *options):
    """Reset the card. Return the kernel's device, which must have the address that the card decodes."""
    code, *output = await rig.stack.run_cli("reset", CARD, *options, "--yes")
    assert code == ExitCode.OK, output
    await asyncio.sleep(5)
    device = rig.kernel.devices.by_address[Address.parse(CARD)]
    assert (rig.find(CARD).get_register(r.BAR[0]) & ~0xF, bool(rig.card_works)) == (device.resources[0][0], True)
    return device


@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
@pytest.mark.parametrize("options", [("--method", "bus"), ("--escalate",)], ids=["bus", "escalate"])
class TestCardHangs:
    async def test_after_the_probe_it_keeps_its_device(self, mode, options):
        async with start_rig(SEAT, mode) as rig:
            device = load_driver(rig)
            await asyncio.sleep(2)
            await rig.hang("all_ones", "bus_reset")
            assert await revive(rig, *options) is device

    async def test_in_the_probe_it_is_enumerated_again(self, mode, options):
        async with start_rig(SEAT, mode) as rig:
            device = load_driver(rig)
            await rig.hang("all_ones", "bus_reset")
            assert await revive(rig, *options) is not device

    async def test_while_the_fabric_is_down_it_is_enumerated_again(self, mode, options):
        async with start_rig(SEAT, mode) as rig:
            rig.stack.kill("fabric")
            await asyncio.sleep(5)
            load_driver(rig)
            rig.inject("hang", reason="all_ones", until="bus_reset")
            await rig.stack.restart("fabric")
            await asyncio.sleep(10)
            await revive(rig, *options)

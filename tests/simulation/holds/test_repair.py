"""A repair masks a port only if it has something to clear there, and then passes the gate."""

import asyncio

import pytest

from holdfast.shared.base.errors import Failure
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode, Use, UseKind
from holdfast.shared.protocol.requests import Accepted, Repair
from tests.simulated import simulated
from tests.topologies import card, port

from .host import start_host
from .shapes import Shape

pytestmark = simulated()
PORT, CARD = "0000:00:01.0", "0000:01:00.0"


def start(driver, mode):
    topology = port(1, dpc=True, slot={"number": 1}) + card(1, driver, **{"class": 0x020000})
    return start_host(Shape(topology, PORT, CARD), mode)


async def repair(host):
    await host.connect().call("repair", Repair(port=Address.parse(PORT)), Accepted)
    await asyncio.sleep(10)


@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
@pytest.mark.parametrize("driver", ["ice", "mlx5_core"])
async def test_a_repair_of_a_healthy_port_changes_nothing(driver, mode):
    async with start(driver, mode) as host:
        host.devices.modify_register(Address.parse(PORT), reg.UNCORRECTABLE_MASK, 0, reg.Uncorrectable.SURPRISE_DOWN)
        host.remember_state()
        await repair(host)
        assert not host.bench.events(EventType.LEASE_MASKED)
        assert not host.bench.events(EventType.LEASE_EXECUTED)
        assert len(host.bench.events(EventType.RECOVERY_CLOSED)) == 1
        assert host.read_port_settings() == host._settings


@pytest.mark.parametrize("enables", [reg.MASKED_SLOT_ENABLES, reg.SlotControl.PRESENCE_CHANGED_ENABLE])
async def test_a_mask_is_repaired_while_its_device_is_in_use(enables):
    async with start("ice", Mode.GUARD) as host:
        host.kernel.uses.append(Use(function=Address.parse(CARD), kind=UseKind.NETWORK_INTERFACE, name="eth0"))
        host.devices.modify_register(Address.parse(PORT), reg.SLOT_CONTROL, int(enables), 0)
        await repair(host)
        await host.assert_all_is_well()


async def test_a_repair_does_not_unbind_pciehp_beside_a_driver_that_resets_its_slot():
    async with start("mlx5_core", Mode.GUARD) as host:
        host.devices.modify_register(Address.parse(PORT), reg.SLOT_CONTROL, int(reg.MASKED_SLOT_ENABLES), 0)
        with pytest.raises(Failure, match="Unbind that driver"):
            await repair(host)
        assert not host.bench.events(EventType.LEASE_MASKED)

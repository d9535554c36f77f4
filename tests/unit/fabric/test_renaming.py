"""The fabric gives slots that share a number their names back, without harm to their cards."""

import asyncio

import pytest

from holdfast.services.fabric.hardware.interface import FunctionsChanged, PortServiceBound, SlotName
from holdfast.services.laboratory.simulation.kernel.devices import wait_until
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.protocol.fabric import Close, HandOver, Mode, Priority, Role
from holdfast.shared.protocol.requests import Injection

from .fabric_requests import acquire_lease
from .fake_hardware import CARD, DOWN, OTHER, OTHER_CARD, FabricRig
from .kernel_host import SLOTS, KernelHost
from .protected_host import ProtectedHost

pytestmark = pytest.mark.virtual_time
FIRST_NAMES = {DOWN: "5", OTHER: "5-1"}


def name_slots(kernel, first_names=FIRST_NAMES):
    """Have the kernel model name two slots as Linux does. Return their current names."""
    names = dict(first_names)

    def track(address, slot):
        probe, unbind = slot.probe, slot.unbind

        def probe_and_name():
            names[address] = next(name for name in ("5", "5-1") if name not in names.values())
            return probe()

        async def unbind_and_forget():
            await unbind()
            names.pop(address, None)

        slot.probe, slot.unbind = probe_and_name, unbind_and_forget

    for address in first_names:
        track(address, kernel.slots[address])
    kernel.read_slot_names = lambda: {
        slot: SlotName(name, names.get(slot), kernel.slots[slot].is_bound) for slot, name in first_names.items()
    }
    return names


@pytest.fixture
async def host(tmp_path):
    host = ProtectedHost(tmp_path / "ledger", firmware_first=False)
    host.names = name_slots(host.kernel)
    await host.rig.start()
    await host.run(2)
    yield host
    host.rig.ledger.close()


async def pull_second_card(host):
    host.bench.inject(Injection.REMOVE, OTHER)
    await host.hand_over(OTHER, await host.read_takeover_id(OTHER))
    await host.run(2)


async def report_removal(host):
    await host.rig.fabric.receive(FunctionsChanged(frozenset({OTHER_CARD})))


async def test_an_emptied_slot_never_takes_the_name_of_its_twin_which_keeps_its_card(host):
    card = host.kernel.devices.by_address[CARD]
    await pull_second_card(host)
    assert host.names[OTHER] == "5-1"
    await report_removal(host)
    await host.run(3)
    assert (host.names, host.slots_with_pciehp()) == ({OTHER: "5-1"}, {OTHER})
    assert host.kernel.devices.by_address[CARD] is card


async def test_p1_a_held_twin_is_not_given_to_pciehp_until_its_hold_ends(host):
    lease = await acquire_lease(host.rig, DOWN, Priority.HOLD, heartbeat_timeout_s=1000.0)
    locked = set()
    host.kernel.lock_misnamed_slot = locked.add
    await pull_second_card(host)
    await report_removal(host)
    await host.run(10)
    assert (host.names, host.slots_with_pciehp(), locked) == ({OTHER: "5"}, {OTHER}, {OTHER})
    assert (await host.read_support(OTHER)).wrong_name == "5 instead of 5-1"
    await host.rig.send(Close(token=lease.token))
    await host.run(20)
    assert host.names == {OTHER: "5-1"}


async def test_p3_a_twin_is_not_given_to_pciehp_during_its_recovery(host):
    async with host.bench.recovering(CARD, contained=True):
        await pull_second_card(host)
        await report_removal(host)
        await host.run(10)
        assert host.slots_with_pciehp() == {OTHER}


async def test_a_slot_that_is_switched_off_is_not_switched_on_for_its_name(host):
    request = HandOver(port=OTHER, action=HandOverAction.POWER_OFF, takeover_id=await host.read_takeover_id(OTHER))
    lease = await acquire_lease(host.rig, DOWN, Priority.HOLD, heartbeat_timeout_s=1000.0)
    await host.rig.send(request, Role.HOTPLUG)
    await host.run(3)
    await host.rig.send(Close(token=lease.token))
    await report_removal(host)
    await host.run(10)
    assert (host.names, host.kernel.devices.devices_below(OTHER)) == ({OTHER: "5"}, [])


@pytest.mark.parametrize("first_names", [FIRST_NAMES, {DOWN: "5-1", OTHER: "5"}])
async def test_a_fabric_that_stops_leaves_every_slot_with_its_first_name(tmp_path, first_names):
    host = ProtectedHost(tmp_path / "ledger", firmware_first=False)
    names = name_slots(host.kernel, first_names)
    await host.rig.start()
    await host.run(2)
    await host.rig.fabric.port_owner.return_all_ports()
    assert (names, host.slots_with_pciehp(), host.rig.ledger.state.taken_ports) == (first_names, SLOTS, ())
    host.rig.ledger.close()


@pytest.mark.parametrize("crashes", [False, True])
async def test_p2_twins_that_were_held_together_get_their_names_in_mode_guard(tmp_path, crashes):
    bench = KernelHost(Mode.GUARD)
    names, rig = name_slots(bench.kernel), FabricRig(tmp_path / "ledger", bench)
    await rig.start()
    for lease in [await acquire_lease(rig, slot, Priority.HOLD) for slot in (OTHER, DOWN)]:
        await rig.send(Close(token=lease.token))
    assert names == {OTHER: "5", DOWN: "5-1"}
    renaming = asyncio.create_task(rig.fabric.receive(PortServiceBound(DOWN)))
    if crashes:
        assert await wait_until(lambda: not names, 10.0)
        renaming.cancel()
        await rig.restart()
    await asyncio.wait({renaming})
    await rig.fabric.port_owner.reconcile()
    assert (names, bench.slots_with_pciehp(), rig.ledger.state.taken_ports) == (FIRST_NAMES, SLOTS, ())
    rig.ledger.close()

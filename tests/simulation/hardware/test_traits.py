"""A card keeps working through each operation, on hardware with each trait. The monitor watches every access."""

import asyncio

import pytest

from holdfast.services.machine.topology.specs import LinkSpec
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, MODES, NEIGHBOUR, Seat, on_root_port, start_rig
from tests.topologies import card, function, port

pytestmark = simulated()
MIB = 1 << 20
SIBLING = card("0000:03:00.1", "igb", flr=True)
# The fields of the card, and those of its port.
TRAITS = {
    "slow to get ready": ({"ready_s": 10.0}, {}),
    "slow, without RRS visibility": ({"ready_s": 3.0}, {"rrs_visibility": False}),
    "default address": ({"bar_defaults": [0x90_0000]}, {}),
    "resized BAR 1": ({"bars": [0x4000, 2 * MIB], "resizable_bars": [0, MIB]}, {}),
    "resized BAR 2": ({"bars": [0x4000, 0x4000, 4 * MIB], "resizable_bars": [0, 0, MIB]}, {}),
    "LTR": ({"ltr": True, "ltr_enabled": True}, {}),
    "moved BAR": ({"driver": "moving"}, {}),
    "pending transactions": ({"pending_s": 0.5}, {}),
    "late Link Active": ({}, {"link": {"training_s": 0.08, "active_lag_s": 0.015}}),
}


def make_seat(card_fields=(), extra="", **port_fields):
    topology = on_root_port(extra, card_fields, slot={"number": 3}, **port_fields)
    return Seat(topology.replace('{name = "moving"}', '{name = "nvme", moves_bar = true}'))


async def reset(rig, *options):
    code, *output = await rig.stack.run_cli("reset", CARD, *options, "--yes")
    assert code == ExitCode.OK, output


async def hold_and_reset(rig):
    async with rig.connect().hold(CARD, drivers="unbind"):
        control = rig.port.function.get_register(r.BRIDGE_CONTROL)
        for value in (control | r.BridgeControl.SECONDARY_BUS_RESET, control):
            rig.host.machine.write(rig.port.function.address, r.BRIDGE_CONTROL.offset, value.to_bytes(2, "little"))
            await asyncio.sleep(0.5)


async def contain(rig):
    rig.inject("dpc", rig.seat.port)


OPERATIONS = {
    "bus reset": lambda rig: reset(rig, "--method", "bus", "--subtree"),
    "flr": lambda rig: reset(rig, "--method", "flr"),
    "hold": hold_and_reset,
    "dpc": contain,
}


def read_settings(rig):
    """Return what must survive. With a kernel, a BAR must have the kernel's address, which a driver may have moved."""
    found = rig.find(CARD)
    bars = [found.get_register(bar) & ~0xF for bar in r.BAR[: len(found.spec.bars)]]
    device = rig.kernel and rig.kernel.devices.by_address[found.address]
    return {
        "device": device,
        "bars": [bar - start for bar, (start, _) in zip(bars, device.resources, strict=False)] if device else bars,
        "sizes": [found.get_register(row) for row in r.RESIZABLE_BAR_CONTROL[: len(found.spec.resizable_bar_indexes)]],
        "ltr": [item.get_register(r.DEVICE_CONTROL_2) for item in (found.parent, found)],
        "latency": found.get_register(r.LTR_SNOOP),
        "bandwidth status": found.parent.get_register(r.LINK_STATUS) & r.LinkStatus.BANDWIDTH_MANAGED,
    }


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("trait", TRAITS)
async def test_card_keeps_its_settings(trait, operation, mode):
    card_fields, port_fields = TRAITS[trait]
    async with start_rig(make_seat(card_fields, **port_fields), mode) as rig:
        await asyncio.sleep(12)
        before = read_settings(rig)
        await OPERATIONS[operation](rig)
        await asyncio.sleep(15)
        after = read_settings(rig)
        if (mode, operation) == (Mode.GUARD, "dpc"):  # pciehp may add a slow card again
            del before["device"], after["device"]
        assert (after, bool(rig.card_works), await rig.list_problems()) == (before, True, [])


@pytest.mark.parametrize("mode", MODES)
async def test_card_that_never_becomes_ready_fails_after_the_timeout(mode):
    async with start_rig(make_seat({"ready_s": 100.0}), mode, HOLDFAST_READY_S="20") as rig:
        await asyncio.sleep(110)
        started_at = rig.loop.time()
        code, *output = await rig.stack.run_cli("reset", CARD, "--method", "bus", "--yes")
        assert (code, "failed" in "".join(output)) == (ExitCode.FAILED, True)
        assert 20 <= rig.loop.time() - started_at < 30


@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
async def test_card_with_a_default_address_is_added_again_after_a_link_drop(mode):
    slot = {"number": 3, "suppresses_surprise_down": True}
    async with start_rig(Seat(on_root_port("", {"bar_defaults": [0x90_0000]}, slot=slot)), mode) as rig:
        before = rig.find(CARD).get_register(r.BAR[0])
        rig.inject("link_flap", rig.seat.port, for_s=0.02)
        await asyncio.sleep(120)
        assert (rig.find(CARD).get_register(r.BAR[0]), await rig.list_problems()) == (before, [])


@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
async def test_switch_with_suspended_ports_comes_back_in_d0(mode):
    upstream = "0000:01:00.0"
    topology = port(1, last=4, dpc=True, slot={"number": 1})
    topology += function(upstream, "upstream_port", bus=[2, 4], suspends=True)
    for number, bus in enumerate((3, 4)):
        topology += function(f"0000:02:0{number}.0", "downstream_port", bus=[bus, bus], suspends=True) + card(bus)
    async with start_rig(Seat(topology, "0000:00:01.0"), mode) as rig:
        await asyncio.sleep(5)
        assert rig.find(upstream).is_runtime_suspended
        code, *output = await rig.stack.run_cli("reset", upstream, "--subtree", "--yes")
        assert code == ExitCode.OK, output
        assert all(rig.find(address).get_register(r.BAR[0]) >> 4 for address in (CARD, NEIGHBOUR))


async def test_recovery_sets_ari_hierarchy_before_the_number_of_virtual_functions():
    seat = make_seat({"ari": True, "sriov": {"total": 2, "enabled": 2, "device": 0x1234}})
    control = r.SriovControl.ARI_CAPABLE_HIERARCHY | r.SriovControl.VF_ENABLE
    async with start_rig(seat, Mode.OWN, lambda rig: rig.find(CARD).set_bits(r.SRIOV_CONTROL, control)) as rig:
        await contain(rig)
        await asyncio.sleep(10)
        assert rig.find(CARD).get_register(r.SRIOV_CONTROL) & control == control


def record_writes(rig, address, register, bit):
    """Return a list that grows with each write of Holdfast that sets a bit."""
    target, writes = rig.find(address), []

    def on_write(written, offset, data):
        if written == target.address and (target.value_written_to(register, offset, data) or 0) & bit:
            writes.append(data)

    rig.host.on_write = on_write
    return writes


@pytest.mark.parametrize(
    "ids", [(0x144D, 0xA824), (0x1022, 0x7901), (0x1425, 0x5401)], ids=["no quirk", "no FLR", "own sequence"]
)
async def test_the_kernel_resets_a_failed_function_that_has_kept_its_state(ids):
    async with start_rig(make_seat({"vendor": ids[0], "device": ids[1]}, SIBLING), Mode.GUARD) as rig:
        rig.kernel.devices.by_address[Address.parse(CARD)].is_dead = True
        own_flrs = record_writes(rig, CARD, r.DEVICE_CONTROL, r.DeviceControl.INITIATE_FLR)
        await reset(rig)
        assert (own_flrs, bool(rig.card_works)) == ([], True)


async def test_retrain_leaves_no_bandwidth_status():
    async with start_rig(make_seat(), Mode.GUARD) as rig:
        link, retrain = rig.port.link, rig.port.link.retrain
        link.limit_rate(LinkSpec(speed=2))
        link.retrain = lambda: (link.limit_rate(), retrain())
        retrains = record_writes(rig, rig.seat.port, r.LINK_CONTROL, r.LinkControl.RETRAIN_LINK)
        await reset(rig, "--method", "bus")
        assert (len(retrains), read_settings(rig)["bandwidth status"]) == (1, 0)


async def test_link_of_an_idle_gpu_is_not_retrained():
    async with start_rig(make_seat({"class": 0x030200}), Mode.GUARD) as rig:
        retrains = record_writes(rig, rig.seat.port, r.LINK_CONTROL, r.LinkControl.RETRAIN_LINK)
        async with rig.connect().hold(CARD, drivers="keep"):
            rig.port.link.limit_rate(LinkSpec(speed=1))
            rig.port.link._update_link_status()
        assert (retrains, await rig.list_problems()) == ([], [])


async def test_power_cycle_allows_a_second_for_the_slot_command():
    slot = {"number": 3, "power_controller": True, "command_completed": True}
    async with start_rig(Seat(on_root_port(slot=slot)), Mode.OWN) as rig:
        await rig.hang("driver", "slot_power")
        escalation = asyncio.create_task(reset(rig, "--escalate"))
        off_s = 0.0
        while not escalation.done():
            await asyncio.sleep(0.01)
            off_s += 0 if rig.is_powered else 0.01
        await escalation
        assert off_s > 1.95

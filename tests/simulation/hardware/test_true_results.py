"""The results of commands and events match the simulated card's state."""

import asyncio
import signal

import pytest

from holdfast.services.laboratory.simulation.invariants.results import check_one_result_each
from holdfast.services.machine.topology.specs import LinkSpec
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.client import find_card
from holdfast.shared.client._card_state import read_card
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, MODES, POWERED, Seat, on_root_port, start_rig
from tests.topologies import card, function, port

pytestmark = simulated()
BEHIND_PLACEHOLDER = Seat(
    port(1, last=4, dpc=True)
    + function("0000:01:00.0", "upstream_port", bus=[2, 4])
    + function("0000:02:00.0", "downstream_port", bus=[3, 3], dpc=True, slot={"number": 3}, has_placeholder=True)
    + card(3, ready_s=0.2)
    + function("0000:02:01.0", "downstream_port", bus=[4, 4], dpc=True, slot={"number": 4})
    + card(4),
    "0000:02:00.0",
)


@pytest.mark.parametrize("mode", MODES)
async def test_a_switch_that_answers_for_a_slow_card_does_not_make_it_another(mode):
    async with start_rig(BEHIND_PLACEHOLDER, mode) as rig:
        await asyncio.sleep(10)
        code, *output = await rig.stack.run_cli("reset", CARD, "--method", "bus", "--yes")
        assert code == ExitCode.OK, output
        await asyncio.sleep(20)
        assert rig.card_works
        assert not rig.bench.events(EventType.DEVICE_REMOVED)


async def test_a_late_link_event_does_not_switch_a_slot_on():
    seat = Seat(on_root_port(slot=POWERED | {"late_link_event_s": 4.0}), has_power_controller=True)
    async with start_rig(seat, Mode.OWN) as rig:
        assert (await rig.stack.run_cli("power", "off", CARD, "--yes"))[0] == ExitCode.OK
        await asyncio.sleep(20)
        assert not rig.is_powered
        assert not rig.port.function.get_register(r.SLOT_STATUS) & r.SlotStatus.LINK_STATE_CHANGED
        assert (await rig.stack.run_cli("power", "on", rig.seat.port))[0] == ExitCode.OK
        assert rig.card_works


async def test_a_gpu_that_returns_from_a_reset_at_a_low_speed_is_retrained_and_reported():
    seat = Seat(on_root_port(card_fields={"driver": "fpga", "class": 0x030200}, slot={"number": 3}))
    async with start_rig(seat, Mode.GUARD) as rig:
        rig.port.link.limit_rate(LinkSpec(speed=1))
        await rig.stack.run_cli("reset", CARD, "--method", "bus", "--yes")
        progress = [event.data for event in rig.bench.events(EventType.RECOVERY_PROGRESS)]
        assert any(data.get("retrain") for data in progress)
        assert any(data.get("state") == "degraded" for data in progress)


async def test_a_held_card_is_not_said_to_be_silent():
    async with start_rig("in_band", Mode.OWN) as rig, rig.connect().hold(CARD):
        session = rig.connect()
        status = await read_card(session, await find_card(session, CARD), (), wait_s=0.0)
        assert "it was not read, because lease" in status.why


async def test_p13_a_hold_that_ends_without_a_coordinator_fails_and_its_driver_is_restarted_later():
    async with start_rig("in_band", Mode.GUARD) as rig:
        async with rig.connect().hold(CARD, drivers="keep") as hold:
            rig.host.processes["coordinator"].send_signal(signal.SIGKILL)
            control = rig.port.function.get_register(r.BRIDGE_CONTROL)
            for value in (control | r.BridgeControl.SECONDARY_BUS_RESET, control):
                rig.host.machine.write(rig.port.function.address, r.BRIDGE_CONTROL.offset, value.to_bytes(2, "little"))
                await asyncio.sleep(0.01)
        assert hold.outcomes[CARD] == "failed"
        (closed,) = rig.bench.events(EventType.RECOVERY_CLOSED)
        assert "no driver was restarted" in closed.data["why"]
        rig.host.launch_service("coordinator")
        await asyncio.sleep(20)
        assert rig.card_works
        assert not [*check_one_result_each(rig.bench.events())]


async def test_a_coordinator_keeps_its_lease_while_the_fabric_is_slow():
    async with start_rig("in_band", Mode.OWN) as rig:
        rig.inject("dpc", rig.root_port, reason="uncorrectable")
        await rig.bench.wait_event(EventType.RECOVERY_VOTE)
        rig.host.processes["fabric"].send_signal(signal.SIGSTOP)
        await asyncio.sleep(20)
        rig.host.processes["fabric"].send_signal(signal.SIGCONT)
        await asyncio.sleep(20)
        assert rig.card_works
        assert not rig.bench.events(EventType.LEASE_TAKEN_OVER)


async def test_a_function_gets_as_long_after_a_power_state_change_as_the_slowest_one_needs(monkeypatch):
    monkeypatch.setattr("holdfast.shared.pcie.timing.PM_D3HOT_TO_D0_S", 0.12)  # for the simulator and its monitor
    seat = Seat(on_root_port(card_fields={"flr": False, "pm_reset": True}, slot={"number": 3}))
    async with start_rig(seat, Mode.OWN) as rig:
        code, *output = await rig.stack.run_cli("reset", CARD, "--method", "pm", "--yes")
        assert code == ExitCode.OK, output
        assert rig.card_works

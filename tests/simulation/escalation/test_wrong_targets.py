"""An escalation acts only on the card that was named, and only while nobody else has taken charge of its slot."""

import asyncio
from functools import partial

import pytest

from holdfast.services.machine.functions.hang import Cure
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import Accepted, BreakLease, Reset, ResetStep, SlotReport, SlotRequest
from tests.simulated import simulated
from tests.topologies import card, function, port

from .rig import CARD, NEIGHBOUR, POWERED, SETTLE_S, Seat, start_rig

pytestmark = simulated()
SWITCH_CARD = Seat(
    port(1, last=4, dpc=True, slot={"number": 1})
    + function("0000:01:00.0", "upstream_port", bus=[2, 4])
    + function("0000:02:00.0", "downstream_port", bus=[3, 3], dpc=True, slot=POWERED)
    + card(3, flr=True)
    + function("0000:02:01.0", "downstream_port", bus=[4, 4], dpc=True, slot={"number": 4})
    + card(4),
    "0000:02:00.0",
)


def escalate(rig, device=CARD, *options):
    return asyncio.create_task(rig.stack.run_cli("reset", device, "--escalate", "--yes", *options))


def list_reset_ports(rig):
    started = rig.bench.events(EventType.RECOVERY_STARTED)
    return [str(event.port) for event in started if event.cause == "user_reset"]


async def wait_for(condition):
    while not condition():  # noqa: ASYNC110 - in virtual time
        await asyncio.sleep(0.05)


async def test_other_drive_of_a_switch_that_returns_is_not_reset():
    async with start_rig(SWITCH_CARD, Mode.OWN) as rig:
        rig.inject("hang", "0000:01:00.0", reason="link_down", until="bus_reset")
        await asyncio.sleep(SETTLE_S)
        rig.inject("hang", NEIGHBOUR, reason="link_down", until="never")
        code, out, err = await escalate(rig, NEIGHBOUR)
        assert code is not ExitCode.OK, out + err
        assert list_reset_ports(rig)[0] == "0000:00:01.0"
        assert rig.seat.port not in list_reset_ports(rig)


@pytest.mark.parametrize("address", ["0000:03:00.1", "0000:03:1f.7"])
async def test_address_that_no_device_ever_had_is_not_found(address):
    async with start_rig("pins", Mode.OWN) as rig:
        await rig.hang("link_down", "bus_reset")
        assert ((await escalate(rig, address))[0], rig.steps) == (ExitCode.ABSENT, [])


async def test_slot_is_not_switched_off_between_two_steps_and_no_step_switches_it_on_afterwards():
    async with start_rig("power", Mode.OWN) as rig:
        await rig.hang("driver", "slot_power")
        running = escalate(rig)
        await wait_for(lambda: rig.bench.events(EventType.RECOVERY_CLOSED))
        power_off = partial(
            rig.connect().call, "slot.power_off", SlotRequest(), SlotReport, port=rig.port.function.address
        )
        with pytest.raises(Failure, match="busy with an escalation") as refusal:
            await power_off()
        assert (refusal.value.code, (await running)[0]) == (ExitCode.HELD, 0)
        await power_off()
        await asyncio.sleep(SETTLE_S)

        # The fabric has the last word, because a request may have waited behind the power-off.
        powered = []
        rig.host.on_write = lambda *_: powered.append(rig.is_powered)
        request = Reset(function=rig.port.function.address, step=ResetStep.SLOT_POWER)
        await rig.connect().call("reset", request, Accepted)
        await asyncio.sleep(SETTLE_S)
        assert powered
        assert not any(powered)


async def test_broken_lease_ends_the_escalation():
    async with start_rig("no_slot", Mode.OWN) as rig:
        await rig.hang("all_ones", "never")
        running = escalate(rig)
        await wait_for(lambda: Cure.BUS_RESET in rig.steps)
        (lease,) = (await rig.bench.leases()).leases
        await rig.connect().call("break", BreakLease(lease=lease.id), Accepted)
        assert ((await running)[0], len(list_reset_ports(rig))) == (ExitCode.HELD, 1)


async def test_reset_that_the_kernel_refuses_is_no_cure_for_a_card_that_shows_no_fault(monkeypatch):
    async def refuse(_device):
        return False

    async with start_rig("pins", Mode.GUARD) as rig:
        monkeypatch.setattr(rig.kernel.driver_core, "reset_function", refuse)
        code, out, err = await escalate(rig)
        assert (code, rig.steps.count(Cure.BUS_RESET)) == (ExitCode.OK, 1), out + err


async def test_logs_show_the_power_cycle_and_a_mistyped_override_is_an_error():
    async with start_rig("power", Mode.OWN) as rig:
        await rig.hang("driver", "slot_power")
        code, _, err = await escalate(rig, CARD, "--override", "pears")
        assert (code, "--override pears matches no use" in err) == (ExitCode.USAGE, True), err
        assert (await escalate(rig, CARD))[0] == ExitCode.OK
        _, out, _ = await rig.stack.run_cli("logs", CARD)
        assert 0 < out.index("slot power switched off") < out.index("slot power switched on")
        assert (await rig.stack.run_cli("timeline", CARD))[0] == ExitCode.OK

"""A hung card: how it shows, and which steps end the hang."""

import asyncio

import pytest

from holdfast.services.machine.machine import Machine
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.services.machine.topology.specs import InvalidHardwareError
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.requests import DriverCall, DriverStep, Inject, Injection
from tests.topologies import card, function, port

pytestmark = pytest.mark.virtual_time

PORT, FIRST, SECOND, EMPTY, DRIVERLESS = map(Address.parse, ("00:01.0", "01:00.0", "01:00.1", "00:02.0", "03:00.0"))
TOPOLOGY = (
    port(1, slot={"number": 1, "power_controller": True})
    + card(1, "nvme", flr=True)
    + card(str(SECOND), "nvme", flr=True)
    + port(2)
    + port(3)
    + function("0000:03:00.0", "endpoint")
)
STEPS = ("function_reset", "bus_reset", "enumeration", "slot_power")
CURED_BY = {
    "function_reset": {"function_reset", "bus_reset", "slot_power"},
    "bus_reset": {"bus_reset", "slot_power"},
    "enumeration": {"enumeration", "slot_power"},
    "slot_power": {"slot_power"},
    "never": set(),
}
HANGS = [("driver", until) for until in CURED_BY] + [
    (reason, until) for reason in ("all_ones", "link_down") for until in ("bus_reset", "slot_power", "never")
]


@pytest.fixture
async def machine():
    return Machine(parse_topology(TOPOLOGY))


def hang(machine, target=FIRST, **fields):
    machine.inject(Inject(what=Injection.HANG, target=target, **fields))


def find_symptom(machine):
    if not machine.board.find_function(PORT).get_register(r.LINK_STATUS) & r.LinkStatus.LINK_ACTIVE:
        return "link_down"
    if machine.read(FIRST, 0, 2) == b"\xff\xff":
        return "all_ones"
    return "driver" if FIRST in machine.board.drivers.read_states().failed else None


async def pulse(machine, address, register, bit):
    function = machine.board.find_function(address)
    offset = register.offset + (function.caps.express if register.capability else 0)
    before = function.get_register(register)
    for value in (before | bit, before):
        machine.write(address, offset, int(value).to_bytes(register.width, "little"))
        await asyncio.sleep(1)


async def take_step(machine, step):
    await machine.call_driver(DriverCall(function=FIRST, step=DriverStep.UNBIND, lease="lease"))
    match step:
        case "function_reset":
            await pulse(machine, FIRST, r.DEVICE_CONTROL, r.DeviceControl.INITIATE_FLR)
        case "bus_reset":
            await pulse(machine, PORT, r.BRIDGE_CONTROL, r.BridgeControl.SECONDARY_BUS_RESET)
        case "slot_power":
            await pulse(machine, PORT, r.SLOT_CONTROL, r.SlotControl.POWER_OFF)
    lease = None if step == "enumeration" else "lease"
    await machine.call_driver(DriverCall(function=FIRST, step=DriverStep.BIND, lease=lease))


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize(("reason", "until"), HANGS)
async def test_hang_lasts_until_its_cure_or_a_stronger_reset(machine, reason, until, step):
    hang(machine, reason=reason, until=until)
    assert find_symptom(machine) == reason
    assert machine.board.find_function(PORT).get_register(r.SLOT_STATUS) & r.SlotStatus.PRESENCE
    await take_step(machine, step)
    assert find_symptom(machine) == (None if step in CURED_BY[until] else reason)


@pytest.mark.parametrize("reason", ["driver", "all-ones", "link_down"])
async def test_another_card_ends_the_hang(machine, reason):
    hang(machine, reason=reason, until="never")
    machine.inject(Inject(what=Injection.SWAP, target=PORT))
    await take_step(machine, "bus_reset")
    assert find_symptom(machine) is None


@pytest.mark.parametrize(("target", "failed"), [(SECOND, (SECOND,)), (PORT, (FIRST, SECOND))])
async def test_only_the_named_drivers_give_up(machine, target, failed):
    hang(machine, target)
    assert machine.board.drivers.read_states().failed == failed


@pytest.mark.parametrize(
    ("fields", "match"),
    [
        ({"reason": "all_one"}, "unknown reason for a hang .*all_ones"),
        ({"until": "reboot"}, "unknown step"),
        ({"reason": "link_down", "until": "function_reset"}, "cannot cure link_down; use one of bus_reset"),
        ({"reason": "all_ones", "until": "enumeration"}, "cannot cure all_ones"),
        ({"target": EMPTY}, "hang needs a card"),
        ({"target": DRIVERLESS}, "has no driver that could give up"),
    ],
)
async def test_impossible_hang_is_refused(machine, fields, match):
    with pytest.raises(InvalidHardwareError, match=match):
        hang(machine, **fields)

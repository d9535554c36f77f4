"""The monitor reports each rule when it is broken. Every other simulated test shows that it stays silent otherwise."""

import asyncio
from dataclasses import replace

import pytest

from holdfast.services.machine.machine import Machine
from holdfast.services.machine.monitor.monitor import Accessor
from holdfast.services.machine.monitor.rules import Rule
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from tests.simulated import simulated
from tests.topologies import card, port

pytestmark = simulated()
PORT, CARD, VIRTUAL = map(Address.parse, ("00:03.0", "03:00.0", "03:10.0"))
SRIOV = {"total": 2, "device": 0x1234, "offset": 128}
TOPOLOGY = port(3, slot={"number": 3}, link={"training_s": 0.05}) + card(
    3, flr=True, ltr=True, ltr_enabled=True, ari=True, sriov=SRIOV, ready_s=1.0, pending_s=0.5
)
LTR = r.DeviceControl2.LTR_ENABLE
BUS_RESET = (PORT, r.BRIDGE_CONTROL, r.BridgeControl.SECONDARY_BUS_RESET)
RELEASE = (PORT, r.BRIDGE_CONTROL, 0)
RESET = (BUS_RESET, 0.002, RELEASE)
STOP = (CARD, r.COMMAND, 0)
FLR = (CARD, r.DEVICE_CONTROL, r.DeviceControl.INITIATE_FLR)
READ_COMMAND = (CARD, r.COMMAND)
READ_VENDOR = (CARD, r.VENDOR_ID)
# A step is a pause, a read or a write.
STEPS_BY_RULE = {
    Rule.IN_RESET: (BUS_RESET, READ_VENDOR),
    Rule.LINK_DOWN: (*RESET, 0.01, READ_COMMAND),
    Rule.YOUNG_LINK: (*RESET, 0.1, READ_VENDOR),
    Rule.NOT_READY: (*RESET, 0.5, READ_VENDOR, READ_COMMAND),
    Rule.AFTER_RESET: (STOP, 1.0, FLR, 0.05, READ_VENDOR),
    Rule.AFTER_POWER_STATE: ((CARD, r.PM_CONTROL, r.PM_D3HOT), 0.005, READ_VENDOR),
    Rule.AFTER_VF_ENABLE: ((CARD, r.NUM_VFS, 1), (CARD, r.SRIOV_CONTROL, 1), 0.05, (VIRTUAL, r.COMMAND)),
    Rule.UNDEFINED_SPACE: ((CARD, replace(r.COMMAND, offset=0xF00)),),
    Rule.SHORT_BUS_RESET: (BUS_RESET, RELEASE),
    Rule.SUSPENDED_BRIDGE: ((PORT, r.PM_CONTROL, r.PM_D3HOT),),
    Rule.BUSY_FLR: (STOP, 0.1, FLR),
    Rule.LTR_BEFORE_PORT: (*RESET, 2.0, (CARD, r.DEVICE_CONTROL_2, LTR)),
    Rule.LTR_BEFORE_LATENCIES: ((CARD, replace(r.LTR_SNOOP, width=4), 0x1001_1001),),
    Rule.LTR_WIDTH: ((CARD, r.DEVICE_CONTROL_2, 0), (CARD, r.LTR_SNOOP, 0x1001)),
    Rule.LATE_ARI_HIERARCHY: ((CARD, r.NUM_VFS, 1), (CARD, r.SRIOV_CONTROL, r.SriovControl.ARI_CAPABLE_HIERARCHY)),
    Rule.BAR_WHILE_DECODING: ((CARD, r.BAR[0], 0xFFFF_FFFF),),
}


async def access(machine, accessor, address, register, value=None):
    function = machine.board.find_function(address)
    offset = register.offset + (getattr(function.caps, register.capability) if register.capability else 0)
    if value is None:
        machine.monitor.check_reads(accessor, [(address, offset, register.width)])
    else:
        data = int(value).to_bytes(register.width, "little")
        machine.monitor.check_write(accessor, address, offset, data)
        machine.write(address, offset, data)


@pytest.mark.smoke
async def test_each_rule_is_reported_and_fails_the_test():
    for rule in Rule:
        machine, accessor = Machine(parse_topology(TOPOLOGY)), Accessor("test")
        await asyncio.sleep(5)
        for step in STEPS_BY_RULE[rule]:
            await (asyncio.sleep(step) if isinstance(step, float) else access(machine, accessor, *step))
        assert [broken for broken, _ in machine.monitor.violations] == [rule]
        assert len(asyncio.get_running_loop().take_crashes()) == 1

"""Obey `doctor` over generated faults, slots, users and modes. `CASES=1000 FIRST_CASE=5000` selects other cases."""

import asyncio
import os
import random
from typing import NamedTuple

import pytest

from holdfast.services.machine.functions.hang import HangSymptom, list_possible_cures
from holdfast.shared.protocol.fabric import Mode, UseKind
from tests.simulated import simulated
from tests.simulation.escalation.obedient_operator import ObedientOperator
from tests.simulation.escalation.rig import CARD, MODES, NEIGHBOUR, SETTLE_S, Seat, start_rig
from tests.topologies import card, function, port

pytestmark = simulated()
FIRST_CASE, CASES = int(os.environ.get("FIRST_CASE", "0")), int(os.environ.get("CASES", "60"))
MAX_REMEDIES = 3
SWITCH = "0000:01:00.0"
SLOTS = {"none": None, "in_band": {}, "pins": {"out_of_band_presence": True}, "power": {"power_controller": True}}
GPU = {"vendor": 0x10DE, "device": 0x2901, "class": 0x030200}
USERS = {
    "mount": {"kind": UseKind.MOUNTED, "name": "/my $data", "stop_command": ("umount", "/my $data")},
    "member": {"kind": UseKind.MOUNTED, "name": "/", "stop_command": ("mdadm", "/dev/md0", "--fail", "/dev/nvme0n1")},
    "process": {"kind": UseKind.OPEN_IN_PROCESS, "name": "nvme0"},
}


class Case(NamedTuple):
    mode: Mode
    slot: str
    is_below_switch: bool
    kind: str
    shares_number: bool
    user: str | None
    fault: str
    until: str
    target: str
    switch_slot: str

    @property
    def port(self):
        return "0000:02:00.0" if self.is_below_switch else "0000:00:03.0"

    @property
    def needs_hands(self):
        """Whether no command can cure it."""
        has_power = (self.slot if self.target == CARD else self.switch_slot) == "power"
        return (
            self.fault in {"pulled", "slow"} or self.until == "never" or (self.until == "slot_power" and not has_power)
        )


def generate_case(seed):
    draw = random.Random(seed).choice  # noqa: S311 - to repeat a case
    mode, slot, is_below_switch = draw(MODES), draw(list(SLOTS)), draw((False, True))
    kind = draw(("drive", "drive", "drive", "two functions", "GPU", "linked GPU"))
    fault = draw((*HangSymptom, *HangSymptom, "slow", *("pulled",) * (slot != "none")))
    until = draw(list_possible_cures(fault)) if fault in tuple(HangSymptom) else ""
    may_be_switch = is_below_switch and fault in {HangSymptom.ALL_ONES, HangSymptom.LINK_DOWN}
    user = None if mode is Mode.OWN else draw((None, None, *USERS))
    target = draw((CARD, SWITCH)) if may_be_switch else CARD
    return Case(
        mode, slot, is_below_switch, kind, draw((False, True)), user, str(fault), str(until), target, draw(list(SLOTS))
    )


def describe_slot(kind, number):
    return {} if SLOTS[kind] is None else {"slot": {"number": number, **SLOTS[kind]}}


def build_topology(case):
    own = describe_slot(case.slot, 5)
    other = {"slot": {"number": 5 if case.shares_number else 4}}
    cards = card(3, "nvidia", flr=True, **GPU) if "GPU" in case.kind else card(3, flr=True)
    cards += card("0000:03:00.1", "igb", flr=True) if case.kind == "two functions" else ""
    cards += card(4, "nvidia", flr=True, **GPU) if case.kind == "linked GPU" else card(4)
    if not case.is_below_switch:
        return port(3, dpc=True, **own) + port(4, dpc=True, **other) + cards
    return (
        port(1, last=4, dpc=True, **describe_slot(case.switch_slot, 1))
        + function(SWITCH, "upstream_port", bus=[2, 4])
        + function("0000:02:00.0", "downstream_port", bus=[3, 3], dpc=True, **own)
        + function("0000:02:01.0", "downstream_port", bus=[4, 4], dpc=True, **other)
        + cards
    )


async def break_card(rig, case):
    if case.fault == "pulled":
        rig.inject("remove", target=case.port)
    elif case.fault == "slow":
        rig.inject("degraded_link", target=case.port, speed=1, width=1)
        rig.inject("dpc", target=case.port)  # the link trains again
    else:
        rig.inject("hang", target=case.target, reason=case.fault, until=case.until)
    await asyncio.sleep(SETTLE_S)


async def obey_until_done(rig, case, operator):
    while advice := await operator.read_advice():
        assert len(advice) == 1, "one fault is listed several times"
        assert len(operator.steps) < MAX_REMEDIES
        step = await operator.obey(advice[0])
        check_steps(case, [step, *operator.suggested] if "holdfast" in step else [step])
        if case.target == CARD:
            rig.assert_neighbour_is_untouched()
        if step in {"reboot", "cold boot"} or step.startswith("holdfast hold"):
            return
    assert rig.card_works, "doctor reports nothing"


def check_steps(case, steps):
    assert steps or not case.needs_hands, "the fault was not reported"
    physical = [step for step in steps if "holdfast" not in step]
    if case.kind == "linked GPU" and case.target == CARD:
        assert not any("holdfast reset" in step for step in steps), "a GPU was reset without its peers"
    elif not case.needs_hands:
        assert not physical, "a command would have cured it"
    elif case.slot != "none" and "GPU" not in case.kind and case.target == CARD:
        assert physical in ([], ["reseat"]), "the host was stopped for a hot-swap drive"


@pytest.mark.parametrize("seed", range(FIRST_CASE, FIRST_CASE + CASES))
async def test_operator_who_obeys_ends_with_a_working_device_and_harms_nothing(seed):
    case = generate_case(seed)
    async with start_rig(Seat(build_topology(case), case.port), case.mode) as rig:
        uses = [] if case.user is None else rig.add_use(**USERS[case.user])
        operator = ObedientOperator(rig, uses)
        try:
            await break_card(rig, case)
            await obey_until_done(rig, case, operator)
            check_steps(case, operator.steps)
            if case.target == CARD:
                other = str(rig.find(NEIGHBOUR).parent.address)
                assert await operator.find_slot_to_switch_off(other) in {None, other}, "the wrong slot is named"
        finally:
            print(case, *operator.transcript, sep="\n")  # noqa: T201 - shown if the test fails


@pytest.mark.parametrize(("driver", "first"), [("nvidia", "nvidia-smi --gpu-reset"), ("vfio-pci", "inside its VM")])
async def test_linked_gpu_that_a_tool_has_not_revived_gets_a_reboot(driver, first):
    gpus = port(3) + port(4) + card(3, driver, **GPU) + card(4, driver, **GPU)
    async with start_rig(Seat(gpus), Mode.GUARD) as rig:
        operator = ObedientOperator(rig, [])
        await rig.hang("driver", "never")
        assert first in str(await operator.read_advice())
        async with rig.connect().hold(CARD, drivers="keep", override=["peers"]):
            pass
        await asyncio.sleep(SETTLE_S)
        assert "reboot" in str(await operator.read_advice())


async def test_remedy_for_a_slow_link_takes_no_drive_out_of_its_array():
    case = generate_case(0)._replace(kind="drive", fault="slow")
    async with start_rig(Seat(build_topology(case), case.port), Mode.GUARD) as rig:
        operator = ObedientOperator(rig, rig.add_use(**USERS["member"]))
        await break_card(rig, case)
        advice = str(await operator.read_advice())
        assert ("--method bus" in advice, "mdadm" in advice) == (True, False)

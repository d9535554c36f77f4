"""What each operation does about a device in use, a GPU with peers, and a card with two ports."""

import asyncio

import pytest

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode, UseKind
from holdfast.shared.protocol.requests import Accepted, Reset, ResetStep
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, POWERED, Seat, start_rig
from tests.topologies import card, port

pytestmark = simulated()
H100, B200, L40 = ((device, 0x030200, "nvidia") for device in (0x2330, 0x2901, 0x26B5))
NVSWITCH = (0x22A3, 0x068000, "nvidia-nvswitch")


def seat_of(own, other, **slot):
    cards = (
        card(bus, driver, flr=True, vendor=0x10DE, device=device, **{"class": kind})
        for bus, (device, kind, driver) in ((3, own), (4, other))
    )
    return Seat(port(3, dpc=True, **slot) + port(4) + "".join(cards).replace('"nvidia"', '"nvidia", callbacks = false'))


@pytest.mark.parametrize("pair", [(H100, NVSWITCH), (NVSWITCH, H100), (B200, B200)])
async def test_peers_refuse_every_reset_and_a_power_off_but_not_the_hold_for_the_vendors_tool(pair):
    async with start_rig(seat_of(*pair, slot=POWERED), Mode.PROTECT) as rig:
        step = Reset(function=Address.parse(CARD), step=ResetStep.BUS_RESET, escalation="any")
        with pytest.raises(Failure, match="--override peers"):
            await rig.connect().call("reset", step, Accepted)
        assert (await rig.stack.run_cli("reset", CARD, "--escalate", "--yes"))[0] == ExitCode.POLICY
        for command in ("reset {} --dry-run", "reset {} --yes", "power off {} --dry-run", "power off {} --yes"):
            code, _, err = await rig.stack.run_cli(*command.format(CARD).split())
            assert (code, "NVLink" in err, "nvidia-smi --gpu-reset" in err) == (ExitCode.POLICY, True, True), err
        assert not rig.bench.events(EventType.LEASE_MASKED)
        assert (await rig.stack.run_cli("hold", CARD, "--drivers", "keep", "--dry-run"))[0] == 0
        assert (await rig.stack.run_cli("reset", CARD, "--yes", "--override", "peers"))[0] == 0


@pytest.mark.parametrize("slot", [{}, {"slot": {"number": 3}}, {"slot": POWERED}], ids=["fixed", "slot", "power"])
@pytest.mark.parametrize(("other", "is_open", "rebinds"), [(L40, False, 1), (L40, True, 0), (NVSWITCH, False, 0)])
async def test_gpu_is_unbound_unasked_only_if_it_is_idle_and_has_no_peers(slot, other, is_open, rebinds):
    async with start_rig(seat_of(L40, other, **slot), Mode.PROTECT) as rig:
        if is_open:
            rig.add_use(kind=UseKind.OPEN_IN_PROCESS, name="nvidia0")
        counts = rig.kernel.devices.bind_count_by_address
        before = counts[Address.parse(CARD)]
        rig.inject("dpc", target=rig.seat.port)
        await asyncio.sleep(200)
        assert (counts[Address.parse(CARD)] - before, bool(await rig.list_problems())) == (rebinds, not rebinds)


async def test_power_off_is_refused_for_the_mount_and_the_other_half_of_the_card():
    serial = "00-11-22-33-44-55-66-77"
    async with start_rig(
        Seat(port(3, slot=POWERED) + card(3, serial=serial) + port(4) + card(4, serial=serial)), Mode.PROTECT
    ) as rig:
        plan = (await rig.stack.run_cli("reset", CARD, "--escalate", "--dry-run"))[1]
        assert "--override other-half" in " ".join(plan.split())
        rig.add_use(kind=UseKind.MOUNTED, name="/data")
        for option in ("--dry-run", "--yes"):
            code, _, err = await rig.stack.run_cli("power", "off", CARD, option)
            assert (code, "--override /data" in err, "--override other-half" in err) == (3, True, True), err
        assert rig.is_powered
        overrides = ("--override", "/data", "--override", "other-half")
        assert (await rig.stack.run_cli("power", "off", CARD, "--yes", *overrides))[0] == 0
        assert not rig.is_powered


@pytest.mark.parametrize(
    ("node", "program", "code"),
    [("nvme0", "sst", ExitCode.POLICY), ("nvme0n1", "nvme", ExitCode.POLICY), ("nvme0n1", "fio", ExitCode.OK)],
)
async def test_open_controller_does_not_survive_a_reset_by_the_kernel(node, program, code):
    async with start_rig("pins", Mode.GUARD) as rig:
        rig.add_use(kind=UseKind.OPEN_IN_PROCESS, name=node, is_open_in_nvme_cli=program == "nvme")
        assert (await rig.stack.run_cli("reset", CARD, "--method", "kernel", "--yes"))[0] == code

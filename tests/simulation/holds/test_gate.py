"""Unused cards need no override, and a refusal changes nothing."""

import asyncio
import json

import pytest

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client._claim import CardClaim
from holdfast.shared.health_rules.cards import UnreadableCards
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Intent, LeasePreview, Mode, PreviewLease, Priority, Use, UseKind
from tests.simulated import simulated
from tests.topologies import card, port

from .host import start_host
from .shapes import Shape

pytestmark = simulated()
PORT, CARD = "0000:00:01.0", "0000:01:00.0"
_H100_SXM, _RTX_3090, _L4 = 0x2330, 0x2204, 0x27B8


def make_shape(count, driver, vendor, device, device_class):
    fields = {"vendor": vendor, "device": device, "class": device_class, "flr": True}
    slots = (
        port(number, dpc=True, slot={"number": number, "power_controller": True}) + card(number, driver, **fields)
        for number in range(1, count + 1)
    )
    return Shape("".join(slots), PORT, CARD)


def make_gpus(count, device):
    return make_shape(count, "nvidia", 0x10DE, device, 0x030200)


_HARMLESS = {
    "drive": make_shape(2, "nvme", 0x144D, 0xA824, 0x010802),
    "NIC": make_shape(2, "ice", 0x8086, 0x1592, 0x020000),
    "FPGA": make_shape(2, "xclmgmt", 0x10EE, 0x5004, 0x120000),
    "single GPU": make_gpus(1, _H100_SXM),
    "GPUs without a bridge connector": make_gpus(2, _L4),
}


async def do_nothing():
    pass


@pytest.mark.parametrize("kind", _HARMLESS)
async def test_an_unused_card_is_held_reset_and_switched_off_without_an_override(kind):
    async with start_host(_HARMLESS[kind], Mode.PROTECT) as host:
        for drivers in ("keep", "unbind"):
            result = await host.hold([CARD, "--drivers", drivers], do_nothing)
            assert result.exit_code == 0, result.output
        for command in (("reset",), ("reset", "--method", "bus"), ("power", "off")):
            result = await host.run(*command, CARD, "--yes")
            assert result.exit_code == 0, result.output
        assert not host.find(PORT).port.slot.is_powered


@pytest.mark.parametrize("device", [_H100_SXM, _RTX_3090], ids=["modules", "cards with a bridge connector"])
@pytest.mark.parametrize("command", ["reset", "power off"])
async def test_a_gpu_that_may_be_linked_needs_the_override_that_the_refusal_names(device, command):
    async with start_host(make_gpus(2, device), Mode.PROTECT) as host:
        resets = host.find(CARD).config_space.reset_count
        for option in ("--dry-run", "--yes"):
            code, output = await host.run(*command.split(), CARD, option)
            assert code == ExitCode.POLICY
            assert "nvidia-smi --gpu-reset" in output
            assert "--override peers" in output
        assert (host.find(CARD).config_space.reset_count, host.list_readded()) == (resets, set())
        code, output = await host.run(*command.split(), CARD, "--yes", "--override", "peers")
        assert code == 0, output


@pytest.mark.parametrize("target", ["0000:01:00.0", "0000:01:00.1"])
@pytest.mark.parametrize("other", ["port", "virtual function"])
async def test_one_function_of_a_card_whose_driver_resets_its_slot_is_reset_without_an_unbind_of_pciehp(target, other):
    fields = {"vendor": 0x15B3, "device": 0x101D, "class": 0x020000, "flr": True}
    if other == "port":
        functions = card(1, "mlx5_core", **fields) + card("0000:01:00.1", "mlx5_core", **fields)
    else:
        functions = card(1, "mlx5_core", ari=True, sriov={"total": 2, "enabled": 2, "device": 0x101E}, **fields)
    async with start_host(Shape(port(1, dpc=True, slot={"number": 1}) + functions, PORT, CARD), Mode.GUARD) as host:
        plan = json.loads((await host.run("reset", target, "--dry-run", "--json")).output)
        is_only_driver = (other, target) == ("virtual function", CARD)  # it is unbound before pciehp
        assert (plan["method"], bool(plan["masked"]), plan.get("refused")) == ("kernel", is_only_driver, None)
        if other == "port":  # the kernel model cannot reset virtual functions
            resets = host.find(target).config_space.reset_count
            assert (await host.run("reset", target, "--yes")).exit_code == 0
            assert host.find(target).config_space.reset_count == resets + 1
            assert not host.bench.events(EventType.LEASE_MASKED)


async def test_a_hold_that_is_refused_at_its_second_device_has_not_unbound_the_first():
    async with start_host(_HARMLESS["drive"], Mode.PROTECT) as host:
        host.kernel.uses.append(Use(function=Address.parse("02:00.0"), kind=UseKind.MOUNTED, name="/data"))
        binds = dict(host.devices.bind_count_by_address)
        with pytest.raises(Failure, match="--override /data"):
            await host.hold([CARD, "02:00.0", "--drivers", "unbind"], do_nothing)
        await asyncio.sleep(20)
        assert host.devices.bind_count_by_address == binds


async def test_an_escalation_keeps_its_card_between_two_steps_after_a_restart_of_the_fabric():
    async with start_host(_HARMLESS["drive"], Mode.PROTECT) as host:
        async with CardClaim(host.connect(), Address.parse(PORT), 0, has_begun=lambda: True):
            host.stack.kill("fabric")
            await host.stack.restart("fabric")
            await asyncio.sleep(20)
            assert (await host.run("power", "off", CARD, "--yes")).exit_code == ExitCode.HELD
        assert (await host.run("power", "off", CARD, "--yes")).exit_code == 0


async def test_an_escalation_does_not_take_a_held_card_for_a_dead_one():
    async with start_host(_HARMLESS["drive"], Mode.PROTECT) as host:
        escalate = ("reset", CARD, "--escalate")
        patient = []

        async def tool():
            for option in ("--dry-run", "--yes"):
                code, output = await host.run(*escalate, option)
                assert (code, "does not respond" in output) == (ExitCode.HELD, False), output
            patient.append(asyncio.create_task(host.run(*escalate, "--yes", "--wait", "60")))
            await asyncio.sleep(5)

        assert (await host.hold([CARD, "--drivers", "keep"], tool)).exit_code == 0
        code, output = await patient[0]
        assert (code, "does not respond" in output, "bus reset" in output) == (0, False, False), output


async def test_the_dry_run_of_a_power_on_under_a_hold_is_refused_like_the_real_run():
    async with start_host(_HARMLESS["drive"], Mode.PROTECT, protects_drives=True) as host:
        assert (await host.run("power", "off", PORT, "--yes")).exit_code == 0

        async def tool():
            for option in ("--dry-run", "--yes"):
                code, output = await host.run("power", "on", PORT, option)
                assert code == ExitCode.HELD, output

        assert (await host.hold([PORT], tool)).exit_code == 0


@pytest.mark.parametrize("mode", [Mode.PROTECT, Mode.GUARD])
async def test_an_override_matches_nothing_in_an_empty_slot(mode):
    empty = "0000:00:02.0"
    topology = make_shape(1, "ice", 0x8086, 0x1592, 0x020000).topology
    topology += port(2, dpc=True, slot={"number": 2, "power_controller": True})
    async with start_host(Shape(topology, PORT, CARD), mode) as host:
        for command in ("power off {} --dry-run", "power off {} --yes", "hold {} --dry-run"):
            code, output = await host.run(*command.format(empty).split(), "--override", "/data")
            assert (code, "matches no use" in output) == (ExitCode.USAGE, True), output


async def test_a_power_off_with_an_override_can_be_repeated():
    async with start_host(make_gpus(2, _H100_SXM), Mode.PROTECT) as host:
        for _ in range(2):
            code, output = await host.run("power", "off", PORT, "--yes", "--override", "peers")
            assert code == 0, output


@pytest.mark.parametrize("protects_drives", [False, True])
@pytest.mark.parametrize("power_controller", [False, True])
async def test_only_the_same_power_off_of_a_drive_counts_as_repeated(protects_drives, power_controller):
    slot = port(1, dpc=True, slot={"number": 1, "power_controller": power_controller})
    shape = Shape(slot + card(1, "nvme", **{"class": 0x010802}), PORT, CARD)
    async with start_host(shape, Mode.PROTECT, protects_drives=protects_drives) as host:
        for _ in range(2):
            code, output = await host.run("power", "off", PORT, "--yes", "--override", "nvme")
            assert code == 0, output
        assert (await host.run("power", "off", PORT, "--yes", "--override", "/data")).exit_code == ExitCode.USAGE


async def test_two_nics_with_one_unlisted_placeholder_are_switched_off_without_an_override():
    fields = {"class": 0x020000, "serial": "00-00-00-00-12-34-56-78"}
    slots = (port(n, dpc=True, slot={"number": n, "power_controller": True}) + card(n, "igb", **fields) for n in (1, 2))
    async with start_host(Shape("".join(slots), PORT, CARD), Mode.PROTECT) as host:
        assert (await host.run("power", "off", PORT, "--dry-run", "--override", "other-half")).exit_code == 0
        code, output = await host.run("power", "off", PORT, "--yes")
        assert code == 0, output


@pytest.mark.parametrize("mode", [Mode.PROTECT, Mode.GUARD])
@pytest.mark.parametrize("stopped", [None, "kernel"])
async def test_a_gpu_that_has_dropped_out_is_still_a_peer(mode, stopped):
    async with start_host(make_gpus(2, _H100_SXM), mode) as host:
        await asyncio.sleep(60)
        if stopped:  # the list of cards is then out of date
            host.stack.kill(stopped)
        host.inject("hang", "0000:02:00.0", reason="link_down", until="never")
        await asyncio.sleep(60)
        assert host.device("0000:02:00.0") is None
        for port_address in (PORT, "0000:00:02.0"):
            query = PreviewLease(Address.parse(port_address), Priority.USER, intent=Intent(unbinds_drivers=True))
            refusal = (await host.connect().call("fabric.preview", query, LeasePreview)).refused
            assert "0000:02:00.0 is missing" in refusal.message
        if not stopped:
            assert (await host.run("reset", CARD, "--yes")).exit_code == ExitCode.POLICY
            assert (await host.run("reset", CARD, "--yes", "--override", "peers")).exit_code == 0


async def test_a_gpu_is_not_reset_while_a_missing_twin_cannot_be_ruled_out():
    async with start_host(make_gpus(2, _H100_SXM), Mode.PROTECT) as host:
        host.inject("hang", "0000:02:00.0", reason="link_down", until="never")
        await asyncio.sleep(60)
        host.kernel.cards_error = UnreadableCards("its disk hangs")
        for port_address in (PORT, "0000:00:02.0"):
            query = PreviewLease(Address.parse(port_address), Priority.USER, intent=Intent(unbinds_drivers=True))
            refusal = (await host.connect().call("fabric.preview", query, LeasePreview)).refused
            assert "cannot determine" in refusal.message
        code, output = await host.run("reset", CARD, "--yes")
        assert (code, "its disk hangs" in output) == (ExitCode.POLICY, True), output
        assert (await host.run("reset", CARD, "--yes", "--override", "peers")).exit_code == 0


@pytest.mark.parametrize("kind", ["drive", "GPUs without a bridge connector"])
async def test_a_card_that_cannot_be_linked_is_reset_without_the_list_of_cards(kind):
    async with start_host(_HARMLESS[kind], Mode.PROTECT) as host:
        host.kernel.cards_error = UnreadableCards("its disk hangs")
        code, output = await host.run("reset", CARD, "--yes")
        assert code == 0, output


async def test_the_remedy_for_a_gpu_whose_twin_has_dropped_out_is_no_reset():
    async with start_host(make_gpus(2, _H100_SXM), Mode.GUARD) as host:
        host.inject("hang", "0000:02:00.0", reason="link_down", until="never")
        host.device(CARD).is_dead = True
        await asyncio.sleep(60)
        findings = json.loads((await host.stack.run_cli("audit", "--json"))[1])["findings"]
        (advice,) = (item["todo"] for item in findings if item["function"] == CARD)
        assert "switch it off and on" in advice


async def test_a_gpu_whose_twin_was_switched_off_on_request_is_alone():
    async with start_host(make_gpus(2, _H100_SXM), Mode.PROTECT) as host:
        assert (await host.run("power", "off", "0000:00:02.0", "--yes", "--override", "peers")).exit_code == 0
        await asyncio.sleep(60)
        code, output = await host.run("reset", CARD, "--yes")
        assert code == 0, output

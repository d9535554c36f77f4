"""A hold says what it leaves out, and a result is true, for cards with their own switch or two links."""

import asyncio

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import Seat

from . import shapes
from .host import Host, start_host

pytestmark = simulated()
modes = pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT], ids=str)
WITH_SWITCH = {"n3000": shapes.N3000, "radeon": shapes.RADEON, "arc": shapes.ARC, "connectx": shapes.CONNECTX_WITH_GPU}
NOT_HELD = "is not held"
HAS_DROPPED = "was not held"


def find_switch(host, shape):
    return str(host.find(shape.slot).children[0].address)


async def do_nothing():
    await asyncio.sleep(1)


@pytest.mark.parametrize("name", WITH_SWITCH)
async def test_dry_run_and_hold_name_the_command_that_covers_the_upper_link(name):
    shape = WITH_SWITCH[name]
    async with start_host(shape, Mode.GUARD) as host:
        switch = find_switch(host, shape)
        dry_run = await host.run("hold", shape.device, "--drivers", "keep", "--dry-run")
        held = await host.hold([shape.device, "--drivers", "keep"], do_nothing)
        for result in (dry_run, held):
            assert result.exit_code == 0
            assert result.output.count(f"`holdfast hold {switch} -- COMMAND`") == 1, result.output
            assert ("also affects" in result.output) == (name != "radeon")
        assert HAS_DROPPED not in held.output
        assert NOT_HELD not in (await host.run("hold", switch, "--drivers", "keep", "--dry-run")).output


@pytest.mark.parametrize("shape", [shapes.PLAIN_GPU, shapes.BASEBOARD], ids=["plain", "baseboard"])
async def test_other_cards_get_no_warning(shape):
    async with start_host(shape, Mode.GUARD) as host:
        result = await host.run("hold", shape.device, "--drivers", "keep", "--dry-run")
        assert result.exit_code == 0
        assert NOT_HELD not in result.output


@modes
@pytest.mark.parametrize("dpc", [True, False])
@pytest.mark.parametrize("make_shape", [shapes.make_radeon, shapes.make_connectx_with_gpu, shapes.make_n3000])
async def test_result_is_true_if_the_upper_link_drops(make_shape, dpc, mode):
    shape = make_shape(dpc=dpc)
    async with start_host(shape, mode) as host:

        async def tool():
            await host.drop_link(shape.slot)
            await asyncio.sleep(20)

        result = await host.hold([shape.device, "--drivers", "keep"], tool)
        assert HAS_DROPPED in result.output
        assert "still removed" not in result.output
        if shape.device in host.list_readded():
            assert f"{shape.device} kept" not in result.output
        await host.assert_all_is_well()


@modes
@pytest.mark.parametrize("name", WITH_SWITCH)
async def test_hold_of_the_switch_covers_the_upper_link(name, mode):
    shape = WITH_SWITCH[name]
    async with start_host(shape, mode) as host:
        result = await host.hold([find_switch(host, shape), "--drivers", "unbind"], lambda: host.drop_link(shape.slot))
        assert result.exit_code == 0, result.output
        await host.assert_all_is_well()
        assert not host.list_readded()


@modes
@pytest.mark.parametrize("name", ["radeon", "arc"])
async def test_escalation_names_the_power_of_the_slot_above_and_that_cures_the_card(name, mode):
    shape = WITH_SWITCH[name]
    async with start_host(shape, mode) as host:
        command = ("reset", find_switch(host, shape), "--escalate", "--subtree")
        host.inject("hang", shape.device, reason="all_ones", until="slot_power")
        await asyncio.sleep(15)
        first = await host.run("reset", shape.device, "--escalate", "--yes")
        assert first.exit_code != 0
        assert " ".join(command) in first.output
        second = await host.run(*command, "--yes")
        assert second.exit_code == 0, second.output
        await host.assert_all_is_well()


@modes
async def test_escalation_of_a_switch_fails_while_a_device_below_is_lost(mode):
    shape = shapes.make_radeon()  # its slot has no power controller
    async with start_host(shape, mode) as host:
        host.inject("hang", shape.device, reason="all_ones", until="slot_power")
        await asyncio.sleep(15)
        await host.run("reset", shape.device, "--escalate", "--yes")
        result = await host.run("reset", find_switch(host, shape), "--escalate", "--subtree", "--yes")
        assert result.exit_code != 0
        assert "nothing else" not in result.output


@pytest.mark.parametrize(("serial", "warns"), [("00-00-00-01-01-00-0a-35", False), ("00-00-00-07-01-00-0a-35", True)])
async def test_placeholder_serial_does_not_make_two_cards_one(serial, warns):
    async with start_host(shapes.make_u30(serial=serial), Mode.GUARD) as host:
        result = await host.run("power", "off", "08:00.0", "--yes")
        assert ("0000:09:00.0" in result.output) == warns, result.output


async def test_card_that_stays_silent_after_a_hold_gets_a_reset_as_advice():
    async with start_host(shapes.PLAIN_GPU, Mode.GUARD) as host:

        async def tool():
            host.inject("hang", shapes.PLAIN_GPU.device, reason="all_ones", until="bus_reset")

        result = await host.hold([shapes.PLAIN_GPU.device, "--drivers", "unbind"], tool)
        assert result.exit_code == ExitCode.FAILED
        assert "--escalate" in result.output


@modes
async def test_result_names_the_link_that_dropped_above_two_switches(mode):
    shape = shapes.CONNECTX_WITH_GPU
    async with start_host(shape, mode) as host:

        async def tool():
            await host.drop_link(shape.slot)
            await asyncio.sleep(20)

        result = await host.hold(["06:00.0", "--drivers", "keep"], tool)
        assert f"`holdfast hold {shape.slot} -- COMMAND` covers it" in result.output


async def test_removal_of_only_the_held_port_is_no_loss_of_the_link_above():
    async with start_host(shapes.BASEBOARD, Mode.GUARD) as host:

        async def tool():
            await host.devices.remove_device(host.device(shapes.BASEBOARD.slot), by_holdfast=True)
            await host.devices.scan_bus(host.device("16:00.0"))
            await asyncio.sleep(3)

        assert HAS_DROPPED not in (await host.hold([shapes.BASEBOARD.device, "--drivers", "keep"], tool)).output


async def test_dump_of_a_held_card_says_that_it_is_held():
    async with start_host(shapes.PLAIN_GPU, Mode.GUARD) as host:

        async def tool():
            result = await host.run("dump", shapes.PLAIN_GPU.device)
            assert result.exit_code == ExitCode.HELD
            assert "does not respond" not in result.output

        await host.hold([shapes.PLAIN_GPU.device, "--drivers", "keep"], tool)


async def test_link_above_that_has_returned_unnoticed_is_reported():
    """Hotplug defers the slot above until the hold has ended. The switch then responds, but is blank."""
    shape = shapes.make_radeon(dpc=False)
    shape = shape._replace(topology=shape.topology.replace("dpc = false", "surprise_down = false"))
    rig = Host(Seat(shape.topology, shape.slot), Mode.OWN)
    async with rig.bench:
        await asyncio.sleep(5)
        result = await rig.hold([shape.device], lambda: rig.drop_link(shape.slot))
        assert HAS_DROPPED in result.output
        assert "--after" not in result.output

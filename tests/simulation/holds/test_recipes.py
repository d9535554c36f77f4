"""Each vendor's sequence works under its recipe in docs/holds.md, with the command that the page prints."""

from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode
from tests.docs.blocks import commands_that_need, holdfast_invocations
from tests.simulated import simulated

from . import sequences, shapes
from .host import start_host

pytestmark = [simulated(), pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT], ids=str)]
PAGE: Final = Path(__file__).parents[3] / "docs/holds.md"


def read_recipe(need):
    """Return the arguments of each `holdfast` command in the block that needs this card."""
    commands = commands_that_need(need, PAGE)
    return [arguments for command in commands for arguments in holdfast_invocations(command.line)]


async def follow(host, need, tool, names=None):
    """Run a tool under the hold of its recipe. `names` gives the addresses of the names that the recipe uses."""
    ((command, *words),) = read_recipe(need)
    assert command == "hold"
    result = await host.hold([(names or {}).get(word, word) for word in words[: words.index("--")]], tool)
    assert result.exit_code == 0, result.output
    assert "warning" not in result.output
    for address in host.list_readded():
        assert f"{address} kept" not in result.output
    return result


@pytest.mark.parametrize("dpc", [True, False])
async def test_rsu(mode, dpc):
    async with start_host(shapes.make_n3000(dpc=dpc), mode) as host:
        await follow(host, "an Intel N3000", lambda: sequences.reload_with_rsu(host, shapes.N3000.device))
        await host.assert_all_is_well()


async def test_xrt_reset(mode):
    async with start_host(shapes.U30, mode) as host:
        await follow(host, "an Alveo U30", lambda: sequences.reset_both_fpgas(host, "08:00.0", "09:00.0"))
        await host.assert_all_is_well()
        assert not host.list_readded()


async def test_mlxfwreset(mode):
    async with start_host(shapes.CONNECTX, mode) as host:
        names = {"eth2": "01:00.0"}
        await follow(host, "a ConnectX NIC", lambda: sequences.reset_by_link_disable(host, "01:00.0"), names)
        await host.assert_all_is_well()
        assert not host.list_readded()


async def test_mlxfwreset_with_two_links(mode):
    async with start_host(shapes.SOCKET_DIRECT, mode) as host:
        await follow(host, "a Socket Direct NIC", lambda: sequences.reset_by_link_disable(host, "20:00.0", "a0:00.0"))
        await host.assert_all_is_well()
        assert not host.list_readded()


async def test_mlxfwreset_with_a_switch(mode):
    async with start_host(shapes.CONNECTX_WITH_GPU, mode) as host:
        gpu = host.device("06:00.0")
        await host.kernel.driver_core.unbind(gpu)  # the tool demands that
        await follow(host, "a ConnectX NIC with a switch", lambda: sequences.reset_by_hot_reset(host, "03:00.0"))
        assert await host.kernel.driver_core.bind(gpu, "nvidia")
        await host.assert_all_is_well()
        assert not host.list_readded()


async def test_intel_warm_reset(mode):
    async with start_host(shapes.ARC, mode) as host:
        await follow(host, "an Intel GPU", lambda: sequences.reset_intel_warm(host, shapes.ARC.device))
        await host.assert_all_is_well()


async def test_intel_cold_reset(mode):
    async with start_host(shapes.ARC, mode) as host:
        if mode is Mode.GUARD:
            await sequences.reset_intel_cold(host, shapes.ARC.device)
        else:
            for arguments in read_recipe("an Intel GPU in a protected slot"):
                result = await host.run(*arguments)
                assert result.exit_code == 0, result.output
        await host.assert_all_is_well()
        assert shapes.ARC.device in host.list_readded()


async def test_gpu_admin_tools(mode):
    async with start_host(shapes.PLAIN_GPU, mode) as host:
        await follow(host, "an NVIDIA GPU", lambda: sequences.reset_with_gpu_admin_tools(host, "02:00.0"))
        await host.assert_all_is_well()
        assert not host.list_readded()

"""The result and the record of a hold are true, also if a service is down when its tool exits."""

import asyncio
import signal

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.client._holds import HoldClient
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.topologies import card, port

from .host import start_host
from .shapes import Shape

pytestmark = simulated()
PORT, CARD = "0000:00:01.0", "0000:01:00.0"
SHAPE = Shape(port(1, dpc=True, slot={"number": 1}) + card(1), PORT, CARD)


@pytest.mark.parametrize("mode", [Mode.GUARD, Mode.PROTECT])
@pytest.mark.parametrize("service", ["kernel", "coordinator"])
@pytest.mark.parametrize(("is_dead", "exit_code"), [(False, ExitCode.OK), (True, ExitCode.FAILED)])
async def test_p10_result_follows_the_driver(mode, service, is_dead, exit_code):
    async with start_host(SHAPE, mode) as host:

        async def tool():
            host.device(CARD).is_dead = is_dead
            host.stack.kill(service)
            await asyncio.sleep(2)

        result = await host.hold([CARD, "--drivers", "keep"], tool)
        assert (result.exit_code, "has given up" in result.output) == (exit_code, is_dead), result.output


async def test_p10_no_success_if_the_fabric_cannot_read_the_state_either():
    async with start_host(SHAPE, Mode.GUARD) as host:

        async def tool():
            host.stack.kill("kernel")
            await asyncio.sleep(2)
            read_facts = host.devices.read_facts
            host.devices.read_facts = lambda address: None if str(address) == CARD else read_facts(address)

        result = await host.hold([CARD, "--drivers", "keep"], tool)
        assert (result.exit_code, f"not known whether {CARD} works" in result.output) == (ExitCode.FAILED, True)


@pytest.mark.parametrize(
    ("service", "stop", "down_s"),
    [
        ("coordinator", signal.SIGSTOP, 3),
        ("coordinator", signal.SIGSTOP, 30),
        ("coordinator", signal.SIGKILL, 30),
        ("fabric", signal.SIGKILL, 3),
    ],
)
async def test_history_has_the_exit_code_of_the_tool_once(monkeypatch, service, stop, down_s):
    release = HoldClient.release
    monkeypatch.setattr(HoldClient, "release", lambda client, _: release(client, 42))
    async with start_host(SHAPE, Mode.PROTECT) as host, asyncio.TaskGroup() as tasks:

        async def bring_back():
            await asyncio.sleep(down_s)
            if stop == signal.SIGSTOP:
                host.stack.kill(service, signal.SIGCONT)
            else:
                await host.stack.restart(service)

        async def tool():
            await asyncio.sleep(2)
            host.stack.kill(service, stop)
            tasks.create_task(bring_back())

        await host.hold([CARD, "--drivers", "unbind"], tool)
        await asyncio.sleep(60)
        assert "exit code 42" in (await host.run("history")).output
        assert [event.data.get("exit_code") for event in host.bench.events()].count(42) == 1

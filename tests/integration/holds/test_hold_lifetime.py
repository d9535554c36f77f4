"""A hold lasts as long as its tool: no failure of Holdfast kills the tool or unmasks the port under it (P2, P7)."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys

import psutil
import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import SLOT_CONTROL
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import stack_fixture
from tests.integration.cli import COMMAND_TIMEOUT_S, Cli, exists
from tests.integration.hardware import peek
from tests.topologies import slot

pytestmark = pytest.mark.asyncio(loop_scope="module")

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
HEARTBEAT_TIMEOUT_S, GRACE_S = 1.5, 0.5
EXPIRY_S = HEARTBEAT_TIMEOUT_S + GRACE_S + 1.5  # by now a lease that depends on heartbeats has been closed
TOOL = "echo $$ > new; mv new pid; until [ -e finish ]; do sleep 0.05; done; touch done"
HOLD = (sys.executable, "-m", "services.console", "hold", CARD)
# As on another host, where the fabric cannot reach the liveness socket.
REMOTE_CLIENT_SCRIPT = """
from holdfast.services.console.__main__ import main
from holdfast.shared.keeper import sockets
address = sockets._abstract_socket_address
sockets._abstract_socket_address = lambda secret: address(secret) + b"-remote"
main()
"""
REMOTE = (sys.executable, "-c", REMOTE_CLIENT_SCRIPT, "hold", CARD)
SCRIPT = f"import holdfast, subprocess\nwith holdfast.hold('{CARD}'):\n    subprocess.run(['sh', '-c', {TOOL!r}])"
CLOSE_SOCKET = "exec 200>&-; "

bench = stack_fixture(slot(1), allowed_s=HEARTBEAT_TIMEOUT_S, grace_s=GRACE_S, owner_s=1)


class RunningHold:
    """A client, its tool and the port."""

    def __init__(self, bench, directory, client, express, unmasked):
        self.bench, self.directory, self.client = bench, directory, client
        self._express, self._unmasked = express, unmasked
        self.tool = psutil.Process(int((directory / "pid").read_text()))

    async def is_masked(self):
        return await peek(self.bench, PORT, SLOT_CONTROL, self._express) != self._unmasked

    def is_running(self):
        with contextlib.suppress(psutil.NoSuchProcess):
            return self.tool.status() != psutil.STATUS_ZOMBIE
        return False

    @property
    def keeper(self):
        (keeper,) = (child for child in psutil.Process(self.client.pid).children() if child != self.tool)
        return keeper

    async def assert_stays_held(self):
        for _ in range(int(EXPIRY_S / 0.25)):
            await asyncio.sleep(0.25)
            assert self.is_running()
            assert await self.is_masked()

    async def wait_unmasked(self):
        async def is_unmasked():
            return not await self.is_masked() or None

        await self.bench.eventually(is_unmasked, "the port is unmasked")

    async def finish(self):
        (self.directory / "finish").touch()
        await self.bench.eventually(lambda: exists(self.directory / "done"), "the tool finishes")
        await self.wait_unmasked()

    async def exit_code(self):
        return await asyncio.wait_for(self.client.wait(), COMMAND_TIMEOUT_S)

    async def break_lease(self, expected_code=0):
        """Break the lease, and return the command's messages."""
        (lease,) = (await self.bench.leases()).leases
        code, _, err = await Cli(self.bench).run("lease", "break", lease.id, "--yes")
        assert code == expected_code, err
        return err


@contextlib.asynccontextmanager
async def start_hold(bench, directory, *arguments):
    async def no_leases():
        return not (await bench.leases()).leases or None

    express = (await bench.topology()).get(Address.parse(PORT)).capabilities.express
    await bench.eventually(no_leases, "the previous hold has ended")
    unmasked = await peek(bench, PORT, SLOT_CONTROL, express)
    environment = Cli(bench).environment | {"PYTHONPATH": os.getcwd()}  # noqa: PTH109
    client = await asyncio.create_subprocess_exec(*arguments, env=environment, cwd=directory, stdin=subprocess.DEVNULL)
    try:
        await bench.eventually(lambda: exists(directory / "pid"), "the tool runs")
        yield RunningHold(bench, directory, client, express, unmasked)
    finally:
        (directory / "finish").touch()
        with contextlib.suppress(ProcessLookupError):
            client.kill()
        await client.wait()


def command(*options, program=HOLD):
    return (*program, *options, "--", "sh", "-c", TOOL)


async def test_tool_finishes_while_services_are_frozen_and_restarted(bench, tmp_path):
    services = ("nats", "fabric", "coordinator")
    async with start_hold(bench, tmp_path, *command()) as hold:
        for service in services:
            bench.kill(service, signal.SIGSTOP)
        hold.client.send_signal(signal.SIGSTOP)  # so that only the liveness socket keeps the hold
        await hold.assert_stays_held()
        for service in services:
            bench.kill(service)
        for service in services:
            await bench.restart(service)
        await hold.assert_stays_held()
        hold.client.send_signal(signal.SIGCONT)
        await hold.finish()
        assert await hold.exit_code() == 0


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_tool_and_after_command_finish_without_their_client(bench, tmp_path, number):
    since = bench.mark()
    async with start_hold(bench, tmp_path, *command("--after", "touch after")) as hold:
        hold.client.send_signal(number)
        await hold.assert_stays_held()
        await hold.finish()
        assert (tmp_path / "after").exists()
        closed = await bench.wait_event(EventType.LEASE_CLOSED, PORT, since=since)
        assert closed.data["outcomes"][CARD] == ["recovered"]


async def test_fabric_alone_keeps_mask_without_client_and_keeper(bench, tmp_path):
    async with start_hold(bench, tmp_path, *command()) as hold:
        hold.client.kill()
        hold.tool.parent().kill()
        for service in ("coordinator", "nats"):
            bench.kill(service)
        try:
            await hold.assert_stays_held()
            await hold.finish()
        finally:
            for service in ("nats", "coordinator"):
                await bench.restart(service)


@pytest.mark.parametrize(
    "arguments",
    [(*HOLD, "--", "bash", "-c", CLOSE_SOCKET + TOOL), (sys.executable, "-c", SCRIPT)],
    ids=["command", "script"],
)
async def test_tool_without_the_socket_keeps_the_mask_without_client_and_keeper(bench, tmp_path, arguments):
    async with start_hold(bench, tmp_path, *arguments) as hold:
        keeper = hold.keeper
        hold.client.send_signal(signal.SIGSTOP)
        keeper.kill()
        hold.client.kill()
        await hold.assert_stays_held()
        await bench.restart("fabric")
        await hold.assert_stays_held()
        await hold.finish()


async def test_client_without_keeper_waits_for_a_background_process_without_the_socket(bench, tmp_path):
    (tmp_path / "tool").write_text(TOOL)
    async with start_hold(bench, tmp_path, *HOLD, "--", "bash", "-c", f"{CLOSE_SOCKET} sh tool & wait") as hold:
        hold.keeper.kill()
        hold.tool.parent().kill()
        await hold.assert_stays_held()
        await hold.finish()
        assert await hold.exit_code() == 1


async def test_daemons_do_not_keep_the_mask_without_client_and_keeper(bench, tmp_path):
    daemon = "sh -c 'until [ ! -e pid ] && [ -e done ]; do sleep 0.05; done' &"
    options = ("--before", f'exec bash -c "{CLOSE_SOCKET} {daemon}"')
    tool = f"{CLOSE_SOCKET} setsid {daemon} {TOOL}"
    async with start_hold(bench, tmp_path, *HOLD, *options, "--", "bash", "-c", tool) as hold:
        keeper = hold.keeper
        hold.client.kill()
        keeper.kill()
        try:
            await hold.finish()
        finally:
            (tmp_path / "pid").unlink()


# The simulated card has no node. A file in /proc/bus/pci counts as a use of every card.
CARD_USER = f"exec 7</proc/bus/pci/devices; {TOOL}; exec sleep 60 7<&-"
DAEMON = f"{CLOSE_SOCKET} setsid sh -c '{CARD_USER}' & until [ -e pid ]; do sleep 0.05; done"
DAEMON_IN_SCRIPT = SCRIPT.replace(f"'sh', '-c', {TOOL!r}", f"'bash', '-c', {DAEMON!r}")


@pytest.mark.parametrize(
    ("arguments", "kills"),
    [
        ((*HOLD, "--daemon-wait", "0", "--", "bash", "-c", DAEMON), False),
        ((*HOLD, "--", "bash", "-c", DAEMON), True),
        ((sys.executable, "-c", DAEMON_IN_SCRIPT), False),
    ],
    ids=["command", "without client and keeper", "script"],
)
async def test_a_daemon_keeps_the_mask_for_as_long_as_it_has_the_card_open(bench, tmp_path, arguments, kills):
    async with start_hold(bench, tmp_path, *arguments) as hold:
        try:
            for process in (hold.keeper, hold.client) if kills else ():
                process.kill()
            await hold.assert_stays_held()
            await hold.finish()
            assert hold.is_running()
        finally:
            hold.tool.kill()


async def test_client_waits_for_tool_whose_keeper_was_killed(bench, tmp_path):
    async with start_hold(bench, tmp_path, *command()) as hold:
        hold.tool.parent().kill()
        await hold.assert_stays_held()
        await hold.finish()
        assert await hold.exit_code() == 1


@pytest.mark.parametrize("client", ["local", "killed", "remote", "killed script"])
async def test_lease_break_stops_the_tool(bench, tmp_path, client):
    arguments = command(program=REMOTE if client == "remote" else HOLD)
    async with start_hold(
        bench, tmp_path, *((sys.executable, "-c", SCRIPT) if "script" in client else arguments)
    ) as hold:
        if "killed" in client:
            hold.client.kill()
        err = await hold.break_lease()
        await hold.wait_unmasked()
        assert not hold.is_running()
        assert await hold.exit_code() == (-signal.SIGKILL if "killed" in client else 4)
        assert "being recovered" not in err
        assert ("cannot confirm" in err) == (client == "remote")


@pytest.mark.parametrize(
    ("arguments", "client_signal", "keeper_signal"),
    [
        pytest.param(command(), signal.SIGCONT, signal.SIGSTOP, id="frozen keeper"),
        pytest.param(command(program=REMOTE), signal.SIGCONT, signal.SIGSTOP, id="remote, frozen keeper"),
        pytest.param(command(), signal.SIGKILL, signal.SIGKILL, id="both killed"),
        pytest.param((sys.executable, "-c", SCRIPT), signal.SIGKILL, signal.SIGKILL, id="script, both killed"),
    ],
)
async def test_lease_break_stops_the_tool_without_its_keeper(bench, tmp_path, arguments, client_signal, keeper_signal):
    async with start_hold(bench, tmp_path, *arguments) as hold:
        keeper = hold.keeper
        keeper.send_signal(keeper_signal)
        hold.client.send_signal(client_signal)
        try:
            await hold.break_lease()
            assert not hold.is_running()
            assert not await hold.is_masked()
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                keeper.resume()


async def test_lease_break_fails_if_the_tool_survives_it(bench, tmp_path):
    async with start_hold(bench, tmp_path, *HOLD, "--", "env", "-u", "HOLDFAST_LEASE_KEY", "sh", "-c", TOOL) as hold:
        keeper = hold.keeper
        hold.client.kill()
        keeper.kill()
        assert "is still running" in await hold.break_lease(expected_code=7)
        assert hold.is_running()
        assert not await hold.is_masked()
        await hold.finish()


async def test_children_of_killed_script_keep_its_hold(bench, tmp_path):
    async with start_hold(bench, tmp_path, sys.executable, "-c", SCRIPT) as hold:
        hold.client.kill()
        await hold.assert_stays_held()
        await hold.finish()


@pytest.mark.parametrize("arguments", [command(), (sys.executable, "-c", SCRIPT)], ids=["command", "script"])
async def test_recovery_preempts_hold_but_tool_finishes(bench, tmp_path, arguments):
    since = bench.mark()
    async with start_hold(bench, tmp_path, *arguments) as hold:
        await bench.inject("error", CARD, names=["MalfTLP"])
        await bench.wait_event(EventType.LEASE_PREEMPTED, PORT, since=since)
        await asyncio.sleep(HEARTBEAT_TIMEOUT_S)
        await hold.finish()
        assert await hold.exit_code() == (1 if "-c" in arguments[:2] else 4)  # the script ends with LeaseLost


async def test_remote_hold_outlasts_client_until_heartbeat_timeout(bench, tmp_path):
    async with start_hold(bench, tmp_path, *command("--heartbeat-timeout", "8", program=REMOTE)) as hold:
        (lease,) = (await bench.leases()).leases
        assert (lease.client_uid, lease.effective_client_timeout_s) == (None, 8)
        hold.client.send_signal(signal.SIGSTOP)
        await hold.assert_stays_held()
        await hold.wait_unmasked()
        hold.client.send_signal(signal.SIGCONT)
        await asyncio.sleep(HEARTBEAT_TIMEOUT_S)
        await hold.finish()
        assert await hold.exit_code() == 4


async def test_kill_on_lease_loss_keeps_the_mask_while_nothing_can_kill_the_tool(bench, tmp_path):
    async with start_hold(bench, tmp_path, *command("--kill-on-lease-loss")) as hold:
        keeper = hold.keeper
        keeper.suspend()
        hold.client.send_signal(signal.SIGSTOP)
        try:
            await hold.assert_stays_held()
        finally:
            keeper.resume()
        await hold.wait_unmasked()
        assert not hold.is_running()


async def test_kill_on_lease_loss_kills_the_children_of_a_killed_script(bench, tmp_path):
    script = SCRIPT.replace("):", ", kill_on_lease_loss=True):")
    async with start_hold(bench, tmp_path, sys.executable, "-c", script) as hold:
        hold.client.kill()
        await hold.wait_unmasked()
        assert not hold.is_running()

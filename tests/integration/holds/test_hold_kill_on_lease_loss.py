"""With --kill-on-lease-loss the tool never outlives its lease (P7). The default is in test_hold_lifetime.py."""

import asyncio
import contextlib
import fcntl
import os
import signal
import sys
import termios
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import SLOT_CONTROL
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench, stack_fixture
from tests.integration.cli import COMMAND_TIMEOUT_S, Cli, exists
from tests.integration.hardware import peek
from tests.integration.invariants import assert_kept, verdicts, wait_for_single_lease
from tests.topologies import slot

pytestmark = pytest.mark.asyncio(loop_scope="module")

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
HEARTBEAT_TIMEOUT_S, GRACE_S = 4, 2  # short, because most tests here wait for a heartbeat timeout

bench = stack_fixture(slot(1), allowed_s=HEARTBEAT_TIMEOUT_S, grace_s=GRACE_S)


class RunningHold:
    """A `hold` whose command has a child, like a firmware tool. It has its own terminal, which can be closed."""

    def __init__(self, process: asyncio.subprocess.Process, terminal: int, directory: Path) -> None:
        self.process = process
        self.terminal = terminal
        self._pids = directory / "pids"
        self._finish = directory / "finish"

    @property
    def live_pids(self) -> list[int]:
        """The command's processes that are still running."""
        pids = map(int, self._pids.read_text().split())
        return [pid for pid in pids if psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE]

    def finish(self) -> None:
        self._finish.touch()


def take_terminal() -> None:
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup, which `hold` respects


@asynccontextmanager
async def start_hold(bench: Bench, directory: Path) -> AsyncIterator[RunningHold]:
    master, terminal = os.openpty()
    script = (
        f"cd {directory}; sleep 600 & echo $$ $! > new; mv new pids; while [ ! -e finish ]; do sleep 0.05; done; "
        "kill $!; exit 5"
    )
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "services.console", "hold", PORT, "--kill-on-lease-loss", "--", "sh", "-c", script),
        env=Cli(bench).environment,
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
        preexec_fn=take_terminal,
    )
    os.close(terminal)
    try:
        await bench.eventually(lambda: exists(directory / "pids"), "the command runs")
        yield RunningHold(process, master, directory)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        with contextlib.suppress(OSError):
            os.close(master)


def kill_client(hold: RunningHold, how: str) -> None:
    if how == "its terminal goes":
        os.close(hold.terminal)
    else:
        hold.process.send_signal(signal.Signals[how])


@pytest.mark.parametrize("coordinated", [True, False], ids=["with a coordinator", "without"])
@pytest.mark.parametrize("how", ["SIGKILL", "SIGSTOP", "its terminal goes"])
async def test_p2_p7_dead_client_kills_command_before_hold_closes(
    bench: Bench, tmp_path: Path, how: str, *, coordinated: bool
) -> None:
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=False):
        async with start_hold(bench, tmp_path) as hold:
            assert len(hold.live_pids) == 2
            if not coordinated:
                bench.kill("coordinator")
            kill_client(hold, how)
            # The first action after `held`.
            ending = EventType.RECOVERY_STEP if coordinated else EventType.LEASE_TAKEN_OVER
            lease = (await wait_for_single_lease(bench, since, PORT)).lease

            async def is_closing() -> bool | None:
                steps = bench.events(ending, PORT, since)
                return any(event.data.get("step") not in {"opened", "held"} for event in steps) or None

            await bench.eventually(is_closing, "the lease goes to its end")
            assert hold.live_pids == []
            closed = await bench.wait_event(EventType.LEASE_CLOSED, PORT, since=since, lease=lease)
            assert closed.data["outcomes"][CARD] == ["recovered"]
        if not coordinated:
            await bench.restart("coordinator")
        assert verdicts(await bench.wait_closed(PORT, lease)) == {CARD: "kept"}


async def test_p2_hold_outlives_coordinator_and_ends_with_its_command(bench: Bench, tmp_path: Path) -> None:
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=False):
        async with start_hold(bench, tmp_path) as hold:
            bench.kill("coordinator")

            async def outlived() -> bool | None:
                (lease,) = (await bench.leases()).leases
                # Without its client it would have expired.
                return lease.heartbeat_age_s > HEARTBEAT_TIMEOUT_S + GRACE_S + 1 or None

            await bench.eventually(outlived, "the coordinator is silent for too long")
            assert len(hold.live_pids) == 2
            assert not bench.events(EventType.LEASE_TAKEN_OVER, PORT, since)
            hold.finish()
            assert await asyncio.wait_for(hold.process.wait(), COMMAND_TIMEOUT_S) == 5
            await bench.wait_event(EventType.LEASE_CLOSED, PORT, since=since)
            (closed,) = bench.events(EventType.LEASE_CLOSED, PORT, since)
            assert closed.data["outcomes"][CARD] == ["recovered"]
        await bench.restart("coordinator")
        assert verdicts(await bench.wait_closed(PORT, closed.lease)) == {CARD: "kept"}


async def test_p7_nats_outage_kills_command_and_unmasks_port(bench: Bench, tmp_path: Path) -> None:
    since = bench.mark()
    express = (await bench.topology()).get(Address.parse(PORT)).capabilities.express
    unmasked_control = await peek(bench, PORT, SLOT_CONTROL, express)
    async with assert_kept(bench, PORT, resets=False), start_hold(bench, tmp_path) as hold:
        assert await peek(bench, PORT, SLOT_CONTROL, express) != unmasked_control
        bench.kill("nats")

        async def dead() -> bool | None:
            return not hold.live_pids or None

        async def unmasked() -> bool | None:
            return await peek(bench, PORT, SLOT_CONTROL, express) == unmasked_control or None

        await bench.eventually(dead, "the command is killed")
        await bench.eventually(unmasked, "the port is unmasked")
        await bench.restart("nats")
        closed = await bench.wait_event(EventType.LEASE_CLOSED, PORT, since=since)
        assert closed.data["outcomes"][CARD] == ["recovered"]

"""Start NATS and the services over a generated host, run commands against them, and measure what the commands cost."""

import argparse
import asyncio
import contextlib
import os
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import nats
from nats.aio.msg import Msg

from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack, _is_ready_line
from holdfast.shared.pcie.registers import CONFIG_SPACE_SIZE
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.protocol.fabric import Mode

from .service import TRACE
from .tree import KERNEL_LOG, HostTree, card_address, port_address

REPOSITORY: Final = Path(__file__).parents[2]
_TMPFS: Final = Path("/dev/shm")  # noqa: S108 - a private directory is created in it
_TIMEOUT_S: Final = 200.0
_POLL_S: Final = 0.05
_QUIET_POLLS: Final = 6  # longer than any delay after which a service reacts to a uevent


@dataclass
class Cost:
    """The counters of all services during a measurement. Heartbeats depend on time, so they are not counted."""

    reads: Counter[str] = field(default_factory=Counter)  # config reads of any size, by function
    config_spaces: int = 0  # reads of a function's whole config space
    subjects: Counter[str] = field(default_factory=Counter)  # replies count for the subject of their request
    message_bytes: int = 0
    ledger_bytes: int = 0
    heartbeat_waits: list[float] = field(default_factory=list)  # seconds; if unanswered, until the measurement ended
    cpu_s: dict[str, float] = field(default_factory=dict)  # by service, without child processes
    elapsed_s: float = 0.0

    @property
    def messages(self) -> int:
        return self.subjects.total()


class Command:
    """A running `holdfast` command."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.process: ChildProcess

    @property
    def output(self) -> str:
        return "\n".join(self.lines)

    @property
    def is_running(self) -> bool:
        return self.process.exit_code is None

    async def wait_for_output(self, text: str) -> None:
        """Wait until the command has printed `text`."""
        await wait_until(lambda: text in self.output or not self.is_running)
        assert text in self.output, self.output

    async def wait_for_success(self) -> None:
        assert await self.process.wait_exited() == 0, self.output


async def wait_until(condition: Callable[[], object], interval_s: float = _POLL_S) -> None:
    async with asyncio.timeout(_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 - other processes change the condition
            await asyncio.sleep(interval_s)


class LargeHost(SubprocessStack):
    """The services of one checkout over one generated tree."""

    def __init__(
        self, tree: HostTree, mode: Mode, checkout: Path, settings: dict[str, str], state_dir: Path | None = None
    ) -> None:
        self.tree = tree
        self.log: list[str] = []
        self._checkout = checkout
        self._commands: list[Command] = []
        self._kernel_log = (tree.root / KERNEL_LOG).open("r+b", buffering=0)
        self._cost = Cost()
        self._requests: dict[str, str] = {}  # subjects, by reply subject
        self._heartbeats: dict[str, float] = {}  # when each unanswered one was sent, by reply subject
        imports = tree.root / "imports"  # the product of `checkout`, with the tests of this one
        imports.mkdir()
        for package in ("services", "shared", "holdfast", "tests"):
            (imports / package).symlink_to((REPOSITORY if package == "tests" else checkout) / package)
        own = [str(port_address(number)) for number in range(1, tree.slots + 1) if mode is Mode.OWN]
        environment = {
            "PYTHONPATH": str(imports),
            "HOLDFAST_MODE": mode,
            "HOLDFAST_OWN": ",".join(own),
            **({"HOLDFAST_OVERRIDE": "all=drive"} if checkout == REPOSITORY else {}),  # releases up to 0.11 lack it
            "HOLDFAST_RUN_DIR": str(tree.root / "run"),
            "HOLDFAST_RECONCILE_S": "3000",  # the periodic comparison of the whole host is no part of an operation
            **settings,
        }
        super().__init__(
            None,
            state_dir=state_dir,
            environment=environment,
            on_line=lambda name, line: self.log.append(f"{name} {line}"),
        )

    def python_executable(self, name: str) -> str:
        """Return the interpreter of the checkout if it has one, because its dependencies may differ."""
        interpreter = self._checkout / ".venv/bin/python"
        return str(interpreter) if interpreter.exists() else super().python_executable(name)

    async def spawn(self, service: str, name: str | None = None) -> ChildProcess:
        assert name is None, "there is one instance of each service"
        command = (
            self.python_executable(service),
            "-P",
            "-m",
            "tests.large_host.service",
            str(self.tree.root),
            service,
        )
        self.processes[service] = await ChildProcess.start(
            service,
            command,
            self._process_environment(service, service),
            on_line=self._on_line,
            is_ready=_is_ready_line,
        )
        return self.processes[service]

    async def holdfast(self, *arguments: str) -> Command:
        """Start a command."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
        target = {"HOLDFAST_NATS_URL": self.url, "HOLDFAST_HOST": self.host}
        command = Command()
        command.process = await ChildProcess.start(
            "holdfast",
            (self.python_executable("holdfast"), "-P", "-m", "holdfast.services.console", *arguments),
            {**inherited, **target, "PYTHONPATH": self.environment["PYTHONPATH"]},
            on_line=lambda _, line: command.lines.append(line),
            is_ready=lambda _: False,
        )
        self._commands.append(command)
        return command

    async def hold(self, slot: int, *options: str, tool: Sequence[str] = ("true",)) -> Command:
        return await self.holdfast("hold", str(card_address(slot)), "--drivers", "unbind", *options, "--", *tool)

    async def reset(self, slot: int, *options: str) -> Command:
        return await self.holdfast("reset", str(card_address(slot)), "--method", "bus", "--yes", *options)

    @contextlib.asynccontextmanager
    async def holding(self, slot: int) -> AsyncIterator[Command]:
        """Keep a tool running under a hold. After the block, the tool has exited and the command has ended."""
        gate = self.tree.root / f"tool-{slot}"
        gate.touch()
        script = 'echo tool started; while [ -e "$0" ]; do sleep 0.1; done'
        hold = await self.hold(slot, tool=("sh", "-c", script, str(gate)))
        try:
            await hold.wait_for_output("tool started")
            yield hold
        finally:
            gate.unlink()
        await hold.process.wait_exited()

    async def stop(self, grace_s: float = 10.0) -> None:
        await asyncio.gather(*(command.process.stop(grace_s) for command in self._commands))
        await super().stop(grace_s)
        self._kernel_log.close()

    @contextlib.asynccontextmanager
    async def measure(self) -> AsyncIterator[Cost]:
        """Measure a block and the work that follows from it. The result is complete after the block."""
        cost = self._cost = Cost()
        offset, cpu_s, started = (self.tree.root / TRACE).stat().st_size, self._cpu_s(), time.monotonic()
        self._heartbeats.clear()
        yield cost
        cost.elapsed_s = time.monotonic() - started
        await self.settle()
        self._cost = Cost()
        cost.heartbeat_waits += (time.monotonic() - sent for sent in self._heartbeats.values())
        cost.cpu_s = {service: used - cpu_s[service] for service, used in self._cpu_s().items()}
        for kind, function, size in map(str.split, self._trace_from(offset).splitlines()):
            if kind == "ledger":
                cost.ledger_bytes += int(size)
            else:
                cost.reads[function] += 1
                cost.config_spaces += int(size) == CONFIG_SPACE_SIZE

    def functions_read(self) -> set[str]:
        """Return the functions that have been read since the start."""
        return {line.split()[1] for line in self._trace_from(0).splitlines()}

    async def settle(self) -> None:
        """Wait until the services only poll and send heartbeats. One that waits for a CPU counts as busy."""
        quiet, offset = 0, (self.tree.root / TRACE).stat().st_size
        async with asyncio.timeout(_TIMEOUT_S):
            while quiet < _QUIET_POLLS:
                messages = self._cost.messages
                await asyncio.sleep(_POLL_S)
                traced = self._trace_from(offset)
                offset += len(traced)
                if self._cost.messages != messages or f" {CONFIG_SPACE_SIZE}\n" in traced:
                    quiet = 0
                elif not any(_is_runnable(process.pid) for process in self.processes.values()):
                    quiet += 1

    async def on_message(self, message: Msg) -> None:
        """Count a NATS message, or time a heartbeat."""
        subject = self._requests.get(message.subject, message.subject)
        if message.reply:
            self._requests[message.reply] = subject
        if not subject.endswith((".beat", ".heartbeat", ".progress")):
            self._cost.subjects[subject] += 1
            self._cost.message_bytes += len(message.data)
        elif message.reply:
            self._heartbeats[message.reply] = time.monotonic()
        elif (sent := self._heartbeats.pop(message.subject, None)) is not None:
            self._cost.heartbeat_waits.append(time.monotonic() - sent)

    def _trace_from(self, offset: int) -> str:
        with (self.tree.root / TRACE).open() as trace:
            trace.seek(offset)
            text = trace.read()
        return text[: text.rfind("\n") + 1]

    def _cpu_s(self) -> dict[str, float]:
        return {name: read_cpu_s(process.pid) for name, process in self.processes.items()}


def read_cpu_s(pid: int) -> float:
    """Return the CPU time of a process, from the clock of clock_getcpuclockid(3), which Python does not offer."""
    return time.clock_gettime(~pid << 3 | 2)


def parse_checkout(text: str) -> Path:
    """Parse the argument of `--against`."""
    if not text or not Path(text, "services/fabric").is_dir():
        raise argparse.ArgumentTypeError(f"{text!r} is not a checkout of Holdfast; create one with `git worktree add`")
    return Path(text).resolve()


def _is_runnable(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "R"


@contextlib.asynccontextmanager
async def large_host(
    functions: int,
    mode: Mode = Mode.GUARD,
    *,
    checkout: Path = REPOSITORY,
    settings: dict[str, str] | None = None,
) -> AsyncIterator[LargeHost]:
    """Generate a host and start its services. Afterwards no process and no file is left."""
    with tempfile.TemporaryDirectory(prefix="holdfast-large-", dir=_TMPFS if _TMPFS.is_dir() else None) as directory:
        tree = HostTree(await asyncio.to_thread(Path(directory).resolve))
        await asyncio.to_thread(tree.generate, functions)
        async with LargeHost(tree, mode, checkout, settings or {}) as host, await nats.connect(host.url) as tap:
            await tap.subscribe(">", cb=host.on_message)
            await tap.flush()
            if mode in {Mode.PROTECT, Mode.OWN}:
                await wait_until(lambda: not any(tree.root.glob("proc/irq/*/pciehp")))
            await host.settle()
            yield host

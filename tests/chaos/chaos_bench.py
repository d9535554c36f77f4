"""The stack for the chaos matrix: arming its failpoints, and checking that its initial state is restored."""

import json
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final, Self

import msgspec
import psutil

from holdfast.services.hotplug.decisions.slot_control import required_enable_bits
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack, _is_ready_line
from holdfast.services.machine.monitor.monitor import VIOLATION_EVENT
from holdfast.shared.pcie import Address, Function, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.protocol import Message, decode
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.records import Device, RecoveryRecord, RecoveryState
from tests.chaos.entry import ORDERS_VARIABLE, WITHOUT_VARIABLE
from tests.chaos.ground_truth import GroundTruth
from tests.integration.bench import Bench
from tests.integration.conftest import TOPOLOGIES
from tests.integration.hardware import peek, request_simulator

REPOSITORY: Final = Path(__file__).parents[2]
HEARTBEAT_TIMEOUT_S: Final = 1.0  # the minimum
GRACE_S: Final = 0.5
SETTINGS: Final = {
    "HOLDFAST_ALLOWED_S": str(HEARTBEAT_TIMEOUT_S),
    "HOLDFAST_GRACE_S": str(GRACE_S),
    "HOLDFAST_OWNER_S": "1",
    "HOLDFAST_RECONCILE_S": "2",
    "HOLDFAST_STORM_RECOVERIES": "1000",
}
_TIMEOUT_S: Final = 45.0  # generous, for a loaded machine; nothing is measured by it
_REPLY_TIMEOUT_S: Final = 1.0  # short: a request may go to a dead process, and is then repeated
_CRASHED: Final = 'crashed"'  # the end of the event name in a crash log line
_VOTE: Final = f'"event":"{EventType.RECOVERY_VOTE}"'


# A switch with slots below a hotplug port with DPC, and a separate root port without DPC.
TOPOLOGY: Final = (
    (TOPOLOGIES / "switch.toml").read_text().replace("dpc = true\nlink", "dpc = true\nslot = {number = 8}\nlink", 1)
)
# Bits that log the last error, and so differ even after a successful recovery.
_ALL: Final = 0xFFFF_FFFF
_LOG_BITS: Final = {
    reg.STATUS: _ALL,
    reg.LINK_STATUS: int(reg.LinkStatus.BANDWIDTH_MANAGED),
    reg.AER_CONTROL: 0x1F,  # the first error pointer
    reg.ERROR_SOURCE: _ALL,
    reg.DPC_SOURCE: _ALL,
    **dict.fromkeys(reg.HEADER_LOG, _ALL),
}


def command(service: str) -> tuple[str, ...]:
    """Return the command that starts a service under `entry`."""
    return sys.executable, "-m", "tests.chaos.entry", service


class ChaosStack(SubprocessStack):
    """A stack whose services run under `entry`."""

    async def spawn(self, service: str, name: str | None = None) -> ChildProcess:
        """Start one service without waiting for it."""
        name = name or service
        process = await ChildProcess.start(
            name,
            command(service),
            self._process_environment(service, name),
            on_line=self._on_line,
            is_ready=_is_ready_line,
        )
        self.processes[name] = process
        return process


class StateSnapshot(msgspec.Struct, frozen=True):
    """The config spaces of the machine, without their log bits, and the device registry."""

    registers: dict[Address, bytes]
    devices: dict[str, Device]


class ChaosBench(Bench):
    """A stack under test whose services can be stopped at failpoints."""

    def __init__(
        self,
        directory: Path,
        *,
        without: str = "",
        timeout_s: float = _TIMEOUT_S,
        overrides: Mapping[str, str] | None = None,
    ) -> None:
        self._orders_dir = directory / "orders"
        self._orders_dir.mkdir()
        topology = directory / "topology.toml"
        topology.write_text(TOPOLOGY)
        self.chaos_environment = {
            ORDERS_VARIABLE: str(self._orders_dir),
            WITHOUT_VARIABLE: without,
            "PYTHONPATH": str(REPOSITORY),
        }
        settings = {**SETTINGS, **(overrides or {}), **self.chaos_environment}
        super().__init__(
            ChaosStack(topology, state_dir=directory / "state", environment=settings, on_line=self._on_log_line)
        )
        self.crashes: list[str] = []  # log lines that report a crash
        # Driver callbacks, taken from the logs because a killed coordinator never publishes its last events.
        self.votes: list[Mapping[str, str]] = []
        self.truth = GroundTruth()
        self.timeout_s = timeout_s
        self.functions: Topology
        self.before: StateSnapshot

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        self.functions = await self.topology()
        await self.eventually(self._are_slots_set_up, "hotplug has set up every slot")
        self.before = await self.snapshot()
        return self

    async def _are_slots_set_up(self) -> bool | None:
        """An empty slot registers no device, so on a busy machine the stack can look settled too early."""
        for slot in (item for item in self.functions if item.hotplug_capable):
            control = await peek(self, str(slot.address), reg.SLOT_CONTROL, slot.capabilities.express)
            if required_enable_bits(slot) & ~control:
                return None
        return None if (await self.leases()).leases else True

    def _on_log_line(self, name: str, line: str) -> None:
        _print_line(name, line)
        self.truth.note_line(line)
        if _CRASHED in line or VIOLATION_EVENT in line:
            self.crashes.append(f"{name}: {line}")
        if _VOTE in line:
            self.votes.append(json.loads(line))

    async def request(self, subject: str, message: Message, reply: Any, *, timeout_s: float = _REPLY_TIMEOUT_S) -> Any:
        """Send a request. A refusal is returned, not raised."""
        return await super().request(subject, message, reply, timeout_s=timeout_s)

    async def eventually[T](
        self, probe: Callable[[], Awaitable[T | None]], description: str, timeout_s: float | None = None
    ) -> T:
        """Poll until there is a result, and return it."""
        return await super().eventually(probe, description, self.timeout_s if timeout_s is None else timeout_s)

    async def request_until(self, subject: str, message: Message, reply: Any, *, until: Callable[[Any], bool]) -> Any:
        """Repeat a request until `until` accepts the reply, as an operator would after a request to a dead process."""

        async def accepted() -> Any:
            response = await self.request(subject, message, reply)
            return response if until(response) else None

        return await self.eventually(accepted, f"{type(message).__name__} accepted")

    # --- Failpoints ---

    async def arm(self, service: str, text: str) -> None:
        """Arm failpoints of a running service, and disarm all its others."""
        order = self._orders_dir / str(self.stack.processes[service].pid)
        order.write_text(text)
        self.kill(service, signal.SIGUSR1)

        async def is_acknowledged() -> bool | None:
            return None if order.exists() else True

        await self.eventually(is_acknowledged, f"{service} has heard of {text}")

    async def wait_stopped(self, service: str) -> None:
        """Wait until a process is frozen."""
        process = psutil.Process(self.stack.processes[service].pid)

        async def is_stopped() -> bool | None:
            return process.status() == psutil.STATUS_STOPPED or None

        await self.eventually(is_stopped, f"{service} reaches its failpoint")

    # --- Comparison with the initial state ---

    async def snapshot(self) -> StateSnapshot:
        """Read all config spaces directly from the simulator, and the registry."""
        registers = {item.address: _without_logs(item, await self._image(item.address)) for item in self.functions}
        return StateSnapshot(registers, await self.registry())

    async def _image(self, function: Address) -> bytes:
        images: list[bytes] = await request_simulator(self, "read", (str(function), 0, reg.CONFIG_SPACE_SIZE))
        return images[0]

    async def masked_slots(self) -> tuple[Address, ...]:
        """Return the slots whose enables have changed.

        They are read directly, because the fabric or NATS may be dead.
        """
        slots = (item for item in self.functions if item.hotplug_capable)
        return tuple([item.address for item in slots if await self._enables(item) != self._enables_before(item)])

    async def _enables(self, slot: Function) -> int:
        control = await peek(self, str(slot.address), reg.SLOT_CONTROL, slot.capabilities.express)
        return control & int(reg.MASKED_SLOT_ENABLES)

    def _enables_before(self, slot: Function) -> int:
        image, offset = self.before.registers[slot.address], slot.register_offset(reg.SLOT_CONTROL)
        return int.from_bytes(image[offset : offset + 2], "little") & int(reg.MASKED_SLOT_ENABLES)

    async def wait_unmasked(self, *, but: Address | None = None) -> None:
        """Wait until every slot except `but` is unmasked."""

        async def is_unmasked() -> bool | None:
            return None if set(await self.masked_slots()) - {but} else True

        await self.eventually(is_unmasked, "every mask has ended")

    async def differences(self, *, reseated: str) -> list[str]:
        """Describe each difference from the initial state. The device `reseated` was removed and added on purpose."""
        leases = await self.leases()
        problems = [
            f"lease {item.id} of {item.holder}, silent for {item.heartbeat_age_s:.1f} s" for item in leases.leases
        ]
        problems += [f"{item.port} is in quarantine: {item.why}" for item in leases.quarantines]
        entries = await self.bus.keys(f"recovery.{self.host}.")
        journals: list[RecoveryRecord] = [decode(entry.value, RecoveryRecord) for entry in entries]
        problems += [
            f"journal of {item.lease} at {item.step}" for item in journals if item.state is not RecoveryState.CLOSED
        ]
        if problems:
            return problems
        now = await self.snapshot()
        for function, image in now.registers.items():
            problems += _differences(function, self.before.registers[function], image)
        for name, device in now.devices.items():
            before = self.before.devices[name]
            if name == reseated:  # a recovery may have found it without a driver and counted a rebind
                before = msgspec.structs.replace(before, generation=device.generation, rebound=device.rebound)
            if device != before:
                problems.append(f"{name} is registered as {device}, and was as {before}")
        return problems


def _without_logs(function: Function, image: bytes) -> bytes:
    kept = bytearray(image)
    for register, logs in (_LOG_BITS | ({reg.SECONDARY_STATUS: _ALL} if function.kind.is_bridge else {})).items():
        if function.has_register(register):
            span = slice(function.register_offset(register), function.register_offset(register) + register.width)
            kept[span] = (int.from_bytes(kept[span], "little") & ~logs).to_bytes(register.width, "little")
    return bytes(kept)


def _differences(function: Address, before: bytes, now: bytes) -> list[str]:
    if now[:4] == b"\xff" * 4:
        return [f"{function} does not answer"]
    words = (slice(offset, offset + 4) for offset in range(0, len(now), 4))
    return [
        f"{function} {word.start:#05x}: {now[word][::-1].hex()}, and was {before[word][::-1].hex()}"
        for word in words
        if now[word] != before[word]
    ]


def _print_line(name: str, line: str) -> None:
    print(f"{name}: {line}")  # noqa: T201 - captured by pytest

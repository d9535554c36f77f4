"""The test bench: a running stack, simulated or of real processes, with a connection and a record of all events."""

import asyncio
import contextlib
import shutil
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import msgspec
import pytest
import pytest_asyncio

from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.laboratory.simulation.process import SimulatedProcess
from holdfast.services.laboratory.stack.simulated_stack import SimulatedStack
from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME, SubprocessStack, _is_ready_line
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.pcie.registers import SLOT_CONTROL, SLOT_STATUS, Register, SlotControl
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.protocol import Message, Refused, decode, from_builtins, subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import (
    GetTopology,
    LeaseList,
    LeasesReply,
    ListLeases,
    Operation,
    ReadRegisters,
    ReadReply,
    TopologyReply,
    Verb,
)
from holdfast.shared.protocol.records import Device, OwnershipRecord, RecoveryRecord, RecoveryState
from holdfast.shared.protocol.requests import Inject, Injected, InjectReply
from holdfast.shared.runtime import Bus, BusError, MemoryBus, Settings, connect
from tests.integration.fork_server import can_fork, fork_service
from tests.simulated import ON_PROCESSES, Scope

REQUEST_TIMEOUT_S: Final = 15.0  # generous, for a heavily loaded machine
EVENT_TIMEOUT_S: Final = 60.0
READY_TIMEOUT_S: Final = 120.0
_STOP_GRACE_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.05
_QUIET_POLL_COUNT: Final = 6
# For real processes, unless a test is about timeouts: no process is considered dead because the machine is busy, and a
# restarted coordinator takes over before the fabric expires its predecessor's leases.
LONG_TIMEOUTS: Final = {"HOLDFAST_OWNER_S": "10", "HOLDFAST_ALLOWED_S": "10", "HOLDFAST_GRACE_S": "60"}


class ForkedStack(SubprocessStack):
    """A stack whose services are forked. A test of their start, imports or command lines needs SubprocessStack."""

    async def spawn(self, service: str, name: str | None = None) -> ChildProcess:
        """Start one service without waiting for it."""
        name = name or service
        environment = self._process_environment(service, name)
        if not can_fork(service, environment):
            return await super().spawn(service, name)
        process = ChildProcess(name, await fork_service(service, environment), self._on_line, _is_ready_line)
        self.processes[name] = process
        return process


class SimulatedTestStack(SimulatedStack):
    """A simulated stack with the remaining methods of SubprocessStack that tests use."""

    async def __aenter__(self) -> Self:
        await self.simulated_host.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def stop(self) -> None:
        """Shut the simulation down: the remaining tasks may be cancelled, and have no further effect."""
        self._loop.begin_shutdown()

    async def wait_exited(self, name: str) -> int:
        """Wait until a service has exited. Return its exit code, negative for a signal."""
        return await self.processes[name].wait_exited()

    async def spawn(self, service: str, name: str | None = None) -> SimulatedProcess:
        """Start one service without waiting for it. With another `name`, start a standby instance."""
        return self.simulated_host.launch_service(service, name)


class Bench:
    """A stack under test. Addresses may be given as strings."""

    def __init__(self, stack: SubprocessStack | SimulatedTestStack) -> None:
        self.stack = stack
        self.host: str = stack.host
        self.bus: Bus
        self._events: list[Event] = []
        self._event_arrived = asyncio.Condition()
        self._recorder_task: asyncio.Task[None]

    async def __aenter__(self) -> Self:
        await self.stack.__aenter__()
        try:
            self.bus = await self.connect("operator")
            self._recorder_task = asyncio.create_task(self._record_events())
            await self._wait_until_settled()
        except BaseException:
            await self.stack.stop()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._recorder_task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._recorder_task
        await self.bus.close()
        await self.stack.stop()

    async def connect(self, user: str) -> Bus:
        """Connect as `user`, a service or a person."""
        if isinstance(self.stack, SimulatedStack):
            return MemoryBus(self.stack.server)
        environment = {
            **self.stack.credential_environment(user),
            "HOLDFAST_NATS_URL": self.stack.service_url if user in self.stack.services else self.stack.url,
            "HOLDFAST_HOSTS": self.host,
            "HOLDFAST_INSTANCE": "test",
        }
        settings = Settings.from_env("test", environment)
        # Like the operator's command, it creates no streams: they would lack the replicas that the services configure.
        return await connect(settings, "test", timeout_s=READY_TIMEOUT_S, create_streams=False)

    # --- Requests ---

    async def request(self, subject: str, message: Message, reply: Any, *, timeout_s: float = REQUEST_TIMEOUT_S) -> Any:
        """Send a request to a service. A refusal is returned, not raised."""
        return await self.bus.request(subject, message, reply, timeout_s=timeout_s)

    async def inject(self, what: str, target: Address | str, **fields: Any) -> None:
        """Inject into the simulator: `await bench.inject("remove", "0000:00:01.0")`."""
        message = from_builtins({"what": what, "target": str(target), **fields}, Inject)
        reply = await self.request(subjects.inject(self.host), message, InjectReply)
        assert isinstance(reply, Injected), reply

    async def hang_driver(self, function: Address | str, *steps: str, name: str = "nvme") -> None:
        """Make the function's driver hang in these callbacks until `unhang_driver`."""
        await self.inject("driver", function, driver={"name": name, "never": list(steps), "delay_s": 0.0})

    async def unhang_driver(self, function: Address | str, name: str = "nvme") -> None:
        """Make the function's driver return at once from its current and all later callbacks."""
        await self.inject("driver", function, driver={"name": name, "never": False, "delay_s": 0.0})

    async def topology(self) -> Topology:
        """Request the topology, with retries: the fabric or NATS may have just been started."""

        async def try_request() -> Topology | None:
            subject = subjects.fabric(self.host, "topology")
            reply = await self.request(subject, GetTopology(), TopologyReply, timeout_s=REQUEST_TIMEOUT_S / 3)
            return None if isinstance(reply, Refused) else reply.topology

        return await self.eventually(try_request, "the fabric answers")

    async def leases(self) -> LeaseList:
        reply = await self.request(subjects.fabric(self.host, "leases"), ListLeases(), LeasesReply)
        assert isinstance(reply, LeaseList), reply
        return reply

    async def read(self, function: Address | str, register: Register, base: int = 0) -> int | None:
        """Read a register, or return None if there is no response. `base` is the offset of its capability."""
        operation = Operation(
            verb=Verb.READ, function=_address(function), offset=base + register.offset, width=register.width
        )
        reply = await self.request(
            subjects.fabric(self.host, "read"), ReadRegisters(operations=(operation,)), ReadReply
        )
        assert not isinstance(reply, Refused), reply
        value: int | None = reply.values[0]
        return value

    async def slot_control(self, port: Address | str) -> SlotControl | None:
        """Read Slot Control: where PDCE and DLLSCE show whether the slot is masked."""
        value = await self.read(port, SLOT_CONTROL, await self._express_offset(port))
        return None if value is None else SlotControl(value)

    async def slot_status(self, port: Address | str) -> int | None:
        return await self.read(port, SLOT_STATUS, await self._express_offset(port))

    async def _express_offset(self, port: Address | str) -> int:
        return (await self.topology()).get(_address(port)).capabilities.express

    # --- Records ---

    async def registry(self) -> dict[str, Device]:
        """Return the registered functions by address, without `reported_lease`, which every lease changes."""
        entries = await self.bus.keys(f"device.{self.host}.")
        devices: list[Device] = [decode(entry.value, Device) for entry in entries]
        return {str(item.function): msgspec.structs.replace(item, reported_lease=msgspec.UNSET) for item in devices}

    async def recovery(self, port: Address | str) -> RecoveryRecord | None:
        """Return the journal record of a port."""
        entry = await self.bus.get(subjects.recovery_key(self.host, _address(port)))
        return None if entry is None else decode(entry.value, RecoveryRecord)

    async def wait_closed(
        self, port: Address | str, lease: str | None = None, timeout_s: float = EVENT_TIMEOUT_S
    ) -> RecoveryRecord:
        """Wait until the journal record of a port is closed and, if `lease` is given, belongs to that lease."""

        async def find_closed_record() -> RecoveryRecord | None:
            record = await self.recovery(port)
            done = record is not None and record.state is RecoveryState.CLOSED
            return record if done and record is not None and lease in {None, record.lease} else None

        return await self.eventually(find_closed_record, f"recovery of {port} closed", timeout_s)

    # --- Events ---

    def events(
        self, event_type: EventType | str | None = None, port: Address | str | None = None, since: int = 0
    ) -> list[Event]:
        """Return the events received so far from index `since` on (see `mark`), optionally of one type and port."""
        return [event for event in self._events[since:] if _matches(event, event_type, port)]

    def mark(self) -> int:
        """Return the current index in the event list, for use as `since`."""
        return len(self._events)

    async def wait_event(
        self,
        event_type: EventType | str,
        port: Address | str | None = None,
        *,
        timeout_s: float = EVENT_TIMEOUT_S,
        since: int = 0,
        lease: str | None = None,
    ) -> Event:
        """Return the first matching event from index `since` on, and wait for it if necessary."""
        try:
            async with asyncio.timeout(timeout_s), self._event_arrived:
                while not (
                    found := [event for event in self.events(event_type, port, since) if lease in {None, event.lease}]
                ):
                    await self._event_arrived.wait()
                return found[0]
        except TimeoutError:
            recent = "\n".join(f"  {event.port} {event.what} {event.data}" for event in self._events[since:][-20:])
            raise AssertionError(
                f"no event {event_type} of {port} within {timeout_s} s; the last ones:\n{recent}"
            ) from None

    async def eventually[T](
        self, probe: Callable[[], Awaitable[T | None]], description: str, timeout_s: float = EVENT_TIMEOUT_S
    ) -> T:
        """Call `probe` until it returns something other than None, and return that."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    with contextlib.suppress(BusError):  # a test may have killed NATS
                        found = await probe()
                        if found is not None:
                            return found
                    await asyncio.sleep(_POLL_INTERVAL_S)
        except TimeoutError:
            raise AssertionError(f"not within {timeout_s} s: {description}") from None

    async def _record_events(self) -> None:
        async for event in self.bus.read_events((f"pcie.{self.host}.>",), follow=True):
            async with self._event_arrived:
                self._events.append(event)
                self._event_arrived.notify_all()

    async def _wait_until_settled(self) -> None:
        """Wait until hotplug has registered the initial devices, and holds no lease for setting up slots."""
        quiet_polls = 0

        async def is_settled() -> bool | None:
            nonlocal quiet_polls
            topology, registry = await self.topology(), await self.registry()
            below = {str(function.address) for function in topology if function.parent is not None}
            quiet_polls = (
                quiet_polls + 1 if below and below <= registry.keys() and not (await self.leases()).leases else 0
            )
            return quiet_polls >= _QUIET_POLL_COUNT or None

        await self.eventually(is_settled, "everything registered", READY_TIMEOUT_S)

    async def await_startup_events(self) -> None:
        """Wait for the events of the first start, which may arrive after its records and confuse a test."""
        registered = (await self.registry()).keys()

        async def have_all_arrived() -> bool | None:
            added = {str(event.data["function"]) for event in self.events(EventType.DEVICE_ADDED)}
            opened, closed = (
                {event.lease for event in self.events(event_type)}
                for event_type in (EventType.LEASE_OPENED, EventType.LEASE_CLOSED)
            )
            return (registered <= added and opened <= closed) or None

        await self.eventually(have_all_arrived, "the events of the start", READY_TIMEOUT_S)

    # --- Faults ---

    async def wipe_nats(self) -> None:
        """Kill NATS, and restart it with empty streams."""
        self.kill(NATS_PROCESS_NAME)
        if isinstance(self.stack, SimulatedStack):
            self.stack.server.start(lose_data=True)
            return
        await self.stack.wait_exited(NATS_PROCESS_NAME)
        for store in self.stack.state_dir.rglob("jetstream"):
            shutil.rmtree(store)
        await self.restart(NATS_PROCESS_NAME)

    def kill(self, service: str, signal_number: int = signal.SIGKILL) -> None:
        """Send a signal to a service's process (SIGKILL, SIGSTOP, SIGCONT ...)."""
        self.stack.kill(service, signal_number)

    async def restart(self, service: str) -> None:
        """Restart a service, whether or not it was killed, and wait until it is ready.

        The test knows that the old process is dead, so its successor need not wait for the ownership timeout.
        """
        if not isinstance(self.stack, SimulatedStack):
            await self._stop_and_release_host(service)
        await self.stack.restart(service)

    async def _stop_and_release_host(self, service: str) -> None:
        """Stop a process and release its host, as it would do itself if it were not killed."""
        process = self.stack.processes[service]
        await process.stop(_STOP_GRACE_S)
        key = subjects.owner_key(self.host, service)
        with contextlib.suppress(BusError):  # without NATS, the ownership times out instead
            entry = await self.bus.get(key)
            if entry is None:
                return
            record: OwnershipRecord = decode(entry.value, OwnershipRecord)
            if record.owner.startswith(f"{service}-{process.pid}:"):
                await self.bus.put(
                    key, msgspec.structs.replace(record, released=True), revision=entry.revision, note=entry.note
                )


def make_bench(topology: str, directory: Path, **options: Any) -> Bench:
    """Return a bench for the text of a topology file, simulated if the test is. `options` go to SubprocessStack."""
    loop = asyncio.get_running_loop()
    timeouts = {} if isinstance(loop, SimulatedLoop) else LONG_TIMEOUTS
    # A port that tests share recovers more often per minute than the storm limit allows.
    options["environment"] = {"HOLDFAST_STORM_RECOVERIES": "1000", **timeouts, **options.get("environment", {})}
    if isinstance(loop, SimulatedLoop):
        return Bench(SimulatedTestStack(loop, topology, **options))
    file = directory / "topology.toml"
    file.write_text(topology)
    return Bench(ForkedStack(file, **{"state_dir": directory / "state", "on_line": _print_line, **options}))


def stack_fixture(topology: str, *, scope: Scope = "module", **environment: object) -> Any:
    """Return a fixture that provides one stack for all tests of `scope`.

    Settings are named like their environment variables, in lower case and without `HOLDFAST_`.
    """
    settings = {f"HOLDFAST_{name.upper()}": str(value) for name, value in environment.items()}

    @pytest_asyncio.fixture(scope=scope, loop_scope=scope)
    async def stack(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Bench]:
        async with make_bench(topology, tmp_path_factory.mktemp("fleet"), environment=settings) as bench:
            yield bench

    return stack


def simulated_stack_fixture(topology: str, **environment: object) -> Any:
    """Return a fixture with a simulated stack for each test or, with real processes, one for each module."""
    return stack_fixture(topology, scope="module" if ON_PROCESSES else "function", **environment)


def _print_line(name: str, line: str) -> None:
    """Print the line, for pytest to show if the test fails."""
    print(f"{name}: {line}")  # noqa: T201 - captured by pytest


def _matches(event: Event, event_type: EventType | str | None, port: Address | str | None) -> bool:
    return (event_type is None or event.what == event_type) and (port is None or event.port == _address(port))


def _address(text: Address | str) -> Address:
    return text if isinstance(text, Address) else Address.parse(text)

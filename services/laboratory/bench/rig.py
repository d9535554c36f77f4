"""The benchmark rig: a stack on one host with many identical ports, on which recoveries are timed."""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import msgspec

from holdfast.services.laboratory.stack.experiment import (
    ExperimentConfig,
    ObservedStack,
    start_experiment,
    wait_until_registered,
)
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.examples.topology_file import render_topology_file
from holdfast.shared.history.timeline import Timeline, build_timeline
from holdfast.shared.pcie import Address, timing
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import Event, EventType, RecoveryVote
from holdfast.shared.protocol.requests import DriverStep, Inject, Injection
from holdfast.shared.runtime import wall_clock

from .baseline.raw_io import OperationIoCounts, RawIoBaseline, open_raw_io

LINK_TRAINING_S: Final = 0.02  # of each link, as set in the topology file
# The minimum duration of a DPC recovery.
MIN_RECOVERY_DURATION_S: Final = LINK_TRAINING_S + timing.LINK_TO_FIRST_CONFIG_S
_REQUEST_TIMEOUT_S: Final = 60.0
_REGISTRATION_TIMEOUT_S: Final = 120.0  # hundreds of ports, on a busy machine
_SETTLE_DELAY_S: Final = 0.3  # hotplug verifies the devices, and events are stored
_BUSES_PER_DOMAIN: Final = 128  # each port needs one
_FUNCTIONS_PER_DEVICE: Final = 8
_NS_PER_S: Final = 1e9
# A measured port recovers more often per minute than the storm limit allows.
BENCH_ENVIRONMENT: Final = {"HOLDFAST_STORM_RECOVERIES": "1000000"}


def port_address_by_index(number: int) -> Address:
    """Return the address of the port with this index, counted from 0."""
    domain, index = divmod(number, _BUSES_PER_DOMAIN)
    return Address(domain, 0, *divmod(index, _FUNCTIONS_PER_DEVICE))


def make_bench_topology(ports: int) -> str:
    """Return the topology file of a host with this many root ports, each with a slot that holds an NVMe drive."""
    tables: list[dict[str, Any]] = []
    for number in range(ports):
        root_port = port_address_by_index(number)
        bus = number % _BUSES_PER_DOMAIN + 1
        root = {"address": str(root_port), "kind": "root_port", "vendor": 0x8086, "device": 0x6F08, "dpc": True}
        link = {"training_s": LINK_TRAINING_S}
        slot = {"number": number + 1}
        drive = {"address": str(Address(root_port.domain, bus, 0, 0)), "under": str(root_port), "kind": "endpoint"}
        model = {"vendor": 0x8086, "device": 0x0A54, "class": 0x010802, "serial": number + 1, "bars": [0x4000]}
        tables += [root | {"bus": [bus, bus], "link": link, "slot": slot}, drive | model | {"driver": {"name": "nvme"}}]
    return render_topology_file(tables)


class RecoverySample(msgspec.Struct, frozen=True):
    """The recovery of ports that were contained at the same instant. Times are seconds since `start_time`."""

    events: tuple[Event, ...]
    start_time: datetime
    cpu_time_s: float  # of all processes

    def event_times(self, event_type: EventType) -> list[float]:
        """Return the times of the events of one type, earliest first."""
        return sorted((event.at - self.start_time).total_seconds() for event in self.events if event.what is event_type)

    @property
    def resume_times(self) -> list[float]:
        """The times of the drivers' `resume` callbacks, earliest first."""
        votes = ((event, event.read(RecoveryVote)) for event in self.events)
        return sorted(
            (event.at - self.start_time).total_seconds()
            for event, vote in votes
            if vote is not None and vote.step == DriverStep.RESUME
        )

    def timeline(self) -> Timeline | None:
        """Return the timeline of the recovery that finished last."""
        last = next((event for event in reversed(self.events) if event.what is EventType.RECOVERY_CLOSED), None)
        return None if last is None or last.lease is None else build_timeline(self.events, last.lease)


class BenchRig:
    """An idle stack to measure. `baseline` performs raw I/O on the same NATS server and disk."""

    def __init__(self, experiment_run: ObservedStack, stack: SubprocessStack, baseline: RawIoBaseline) -> None:
        self.session = experiment_run.session
        self.stack = stack
        self.baseline = baseline
        self._experiment = experiment_run

    async def inject(self, what: Injection, target: Address, **fields: Any) -> None:
        """Inject one event into the simulator."""
        await self._experiment.inject(Inject(what=what, target=target, **fields))

    async def trigger_dpc_and_wait(self, ports: Sequence[Address]) -> RecoverySample:
        """Trigger DPC on these ports, and wait until every recovery has closed."""
        waiting = set(ports)
        all_closed = asyncio.Event()

        def on_recovery_closed(event: Event) -> None:
            waiting.discard(event.port)
            if not waiting:
                all_closed.set()

        host = self.session.host
        first = len(self._experiment.all_events)
        before = self.cpu_time_s()
        start_time = wall_clock()
        subscription = await self.session.bus.watch_events(
            subjects.event(host, "*", EventType.RECOVERY_CLOSED), on_recovery_closed
        )
        try:
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                await asyncio.gather(*(self.inject(Injection.DPC, target, reason="uncorrectable") for target in ports))
                await all_closed.wait()
        except TimeoutError as error:
            remaining = f"{len(waiting)} of {len(ports)} ports (first: {min(waiting, default='none')})"
            raise Failure(ExitCode.INTERNAL, f"not recovered within {_REQUEST_TIMEOUT_S:g} s: {remaining}") from error
        finally:
            await subscription.close()
        await asyncio.sleep(_SETTLE_DELAY_S)
        spent_s = self.cpu_time_s() - before
        await wait_until_registered(self.session)
        return RecoverySample(tuple(self._experiment.all_events[first:]), start_time, spent_s)

    async def measure_raw_cpu_time_s(self, counts: OperationIoCounts) -> float:
        """Return the CPU time that all processes, including this one, need for raw I/O."""
        before = self.cpu_time_s() + _read_cpu_time_s(os.getpid(), self.baseline.responder_pid)
        await self.baseline.time_io_counts(counts)
        return self.cpu_time_s() + _read_cpu_time_s(os.getpid(), self.baseline.responder_pid) - before

    def cpu_time_s(self) -> float:
        """Return the total CPU time of the stack's processes."""
        return _read_cpu_time_s(*(process.pid for process in self.stack.processes.values()))


def _read_cpu_time_s(*pids: int) -> float:
    """Return the total CPU time of processes from Linux's schedstat; 0 if that is unavailable."""
    threads = (thread for pid in pids for thread in Path(f"/proc/{pid}/task").glob("*/schedstat"))
    return sum(int(thread.read_text().split()[0]) for thread in threads) / _NS_PER_S


@asynccontextmanager
async def start_rig(topology: str) -> AsyncIterator[BenchRig]:
    """Start a stack on a simulator with this topology. Raises Failure."""
    async with start_experiment(ExperimentConfig(topology, _REQUEST_TIMEOUT_S, lambda _: None, BENCH_ENVIRONMENT)) as (
        experiment_run,
        stack,
    ):
        assert isinstance(stack, SubprocessStack)
        async with open_raw_io(stack.url, stack.state_dir, stack.machine_socket) as baseline:
            await wait_until_registered(experiment_run.session, within_s=_REGISTRATION_TIMEOUT_S)
            yield BenchRig(experiment_run, stack, baseline)

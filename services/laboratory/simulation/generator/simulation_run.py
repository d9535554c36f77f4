"""Execute a plan: perform each action at its time, end all faults, and require the host to settle in bounded time."""

import asyncio
import contextlib
import random
import signal
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from datetime import datetime
from functools import cache
from typing import Final

import msgspec
import tomli_w

from holdfast.services.laboratory.simulation.host import SimulatedHost
from holdfast.services.laboratory.simulation.invariants.completion import (
    check_no_needless_recovery,
    check_no_repeated_registration,
    check_run_completed,
)
from holdfast.services.laboratory.simulation.invariants.dead_drivers import DeadDriver, check_dead_drivers
from holdfast.services.laboratory.simulation.invariants.final_state import (
    HostState,
    check_final_state,
    list_pending_work,
    read_function_state,
    read_slot_enables,
)
from holdfast.services.laboratory.simulation.invariants.health import (
    check_health,
    list_working_functions,
)
from holdfast.services.laboratory.simulation.invariants.health_monitor import HealthMonitor
from holdfast.services.laboratory.simulation.invariants.history import check_history
from holdfast.services.laboratory.simulation.invariants.masks import MaskMonitor
from holdfast.services.laboratory.simulation.invariants.registers import ConfigWriteMonitor
from holdfast.services.laboratory.simulation.invariants.resets import ResetMonitor
from holdfast.services.laboratory.simulation.invariants.results import (
    check_generations_published_once,
    check_one_result_each,
)
from holdfast.services.laboratory.simulation.invariants.traces import check_trace_ids
from holdfast.services.laboratory.simulation.invariants.views import check_history_rows, check_lease_views
from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.client import Session
from holdfast.shared.pcie import Address, Function, Topology, timing
from holdfast.shared.protocol import decode, fabric, subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.records import Device, RecoveryRecord
from holdfast.shared.protocol.requests import Inject, Injection
from holdfast.shared.runtime import MemoryBus, MemoryServer, Settings, observe_failpoints, wall_clock
from holdfast.shared.settings.target import BusTarget

from . import plan as plan_types
from .health_plan import list_unharmed
from .plan import ServiceFault, SimulationPlan
from .simulated_operator import SimulatedOperator
from .topologies import bus_range_below

_HOST_NAME: Final = "lab"
_MAX_LATENCY_S: Final = 2e-4  # one way, on a loopback interface
_POLL_INTERVAL_S: Final = 0.5
_DEAD_DRIVER_POLL_S: Final = 0.05
_RACE_WINDOW_S: Final = 0.001  # between a service's read of a register and its next write
_LONGER_THAN_ANY_RUN_S: Final = 1e6  # longer than any run
_LEASE_EXPIRY_TIMEOUT_S: Final = 120.0  # heartbeat timeout, grace, and a device that is never ready
_QUIET_PERIOD_S: Final = 2.0  # a late interrupt notification might still start something
_SETTLE_TIMEOUT_S: Final = 300.0  # after the last fault; drivers, devices and timeouts are slow
_DISRUPTIVE_INJECTIONS: Final = frozenset(
    {Injection.REMOVE, Injection.INSERT, Injection.SWAP, Injection.BUTTON, Injection.LINK_FLAP}
)


class RunOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one simulation run."""

    plan: SimulationPlan
    violations: tuple[Violation, ...]  # harm first
    was_aborted: bool = False  # its process has died or hung, so the other fields are unknown
    events: tuple[Event, ...] = ()
    injections_with_times: tuple[tuple[float, Inject], ...] = ()  # with their simulation times
    functions: tuple[Function, ...] = ()  # of the host, before the first action
    state_before: HostState | None = None  # before the first action
    state_after: HostState | None = None  # at the last poll
    reset_count: int = 0  # writes that set a reset bit
    steps: tuple[tuple[str, str], ...] = ()  # of the services during the actions: each service and its step
    callback_count: int = 0
    simulated_s: float = 0.0
    digest: int = 0


def describe_failed_start(unsettled: Iterable[Violation]) -> Violation:
    """Return the violation of a host that has not settled even before the first action."""
    return Violation(Harm.UNKNOWN, f"progress: not ready: {'; '.join(pending.text for pending in unsettled)}")


class SimulationRun:
    """One simulated host that executes a plan, and records what the invariant checks need."""

    def __init__(self, loop: SimulatedLoop, plan: SimulationPlan) -> None:
        self.loop = loop
        self.write_monitor: ConfigWriteMonitor | None = None
        self.injected: list[tuple[float, Inject]] = []
        self.functions: tuple[Function, ...] = ()
        self.before: HostState | None = None
        self.after: HostState | None = None
        self.steps: list[tuple[str, str]] = []
        self._plan = plan
        self._is_counting_steps = False
        self._last_step_callback = -1
        self._message_faults = plan_types.MessageFaults(at=0.0)
        self._network_rng = random.Random(f"{plan.seed} travel")  # noqa: S311 - reproducibility, not secrecy
        self._server = MemoryServer(self._delivery_delays)
        settings = Settings(
            hosts=(_HOST_NAME,),
            storm_recoveries=1000,
            reconcile_s=timing.RECONCILE_INTERVAL_S if plan.periodic_reconcile else _LONGER_THAN_ANY_RUN_S,
        )
        rng = random.Random(f"{plan.seed} disk")  # noqa: S311
        topology = tomli_w.dumps({"firmware_first": plan.firmware_first, "function": list(plan.topology)})
        self._host = SimulatedHost(loop, topology, self._server, settings, rng)
        self._masks = MaskMonitor(self._host.machine)
        self._resets = ResetMonitor(self._host.machine, self._host.list_leases)
        self._host.machine.board.drivers.on_call = self._resets.note_driver_call
        self._host.on_step = self._on_step
        self._operator = SimulatedOperator(MemoryBus(self._server), _HOST_NAME)
        self._armed_faults: list[tuple[ServiceFault, list[int]]] = []
        self._expiry_violations: list[Violation] = []  # leases that never expired
        self._card_swaps: list[tuple[datetime, Address]] = []  # functions whose card was swapped
        self._dead_drivers: list[DeadDriver] = []
        self._health: HealthMonitor | None = None
        self._archived_events: dict[str, bytes] = {}  # survives a server that loses its storage
        # The checks read the whole history at every poll.
        self._decode_event: Callable[[bytes], Event] = cache(lambda data: decode(data, Event))

    @property
    def reset_count(self) -> int:
        """How many resets were started."""
        return self.write_monitor.reset_count if self.write_monitor else 0

    async def run(self) -> list[Violation]:
        """Run the plan, and return the violations."""
        with observe_failpoints(self._on_failpoint):
            return await self._run_and_check()

    async def _run_and_check(self) -> list[Violation]:
        await self._host.start()
        before, unsettled = await self._wait_until_settled(None)
        if unsettled:
            return [describe_failed_start(unsettled)]
        self.before = before
        topology = await self._request_topology()
        self.functions = topology.functions
        self.write_monitor = ConfigWriteMonitor(topology, self._host.machine.read)
        self._host.on_write = self._inspect_write
        async with self._monitoring_health(topology) as of_health:
            await self._run_actions()
            if self._plan.has_hang:
                masks = await self._wait_for_unmask()
                return [*masks, *self._check_safety(topology), *await self._check_views(), *of_health]
            after, unsettled = await self._wait_until_settled(before)
        prefix = f"progress: not settled {_SETTLE_TIMEOUT_S:g} s after the last fault"
        unsettled = [Violation(pending.harm, f"{prefix}: {pending.text}") for pending in unsettled]
        if any(pending.is_harm for pending in unsettled):  # the other checks would mostly report its consequences
            return [*self.write_monitor.violations, *unsettled]
        history = self._list_history()
        forgotten = (
            before.responding_functions.keys() - after.responding_functions.keys()
            if self._server.incarnation
            else frozenset[Address]()
        )
        return [
            *unsettled,
            *self._check_safety(topology),
            *await self._check_views(),
            *check_run_completed(history, topology, tuple(self._card_swaps), forgotten, after.journals),
            *(() if self._has_fault_in("dpc") else check_no_needless_recovery(history)),
            *(
                ()
                if self._has_fault_in("hotplug") or self._has_nats_fault()
                else check_no_repeated_registration(history)
            ),
            *check_final_state(
                before,
                after,
                history,
                undisturbed=frozenset(self._undisturbed_functions(topology)),
                registry_lost=bool(self._server.incarnation),
            ),
            *self._check_dead_drivers(),
            *await self._check_results(),
            *of_health,
            *await self._check_health(None),
        ]

    def _inspect_write(self, address: Address, offset: int, data: bytes) -> None:
        assert self.write_monitor is not None
        self.write_monitor(address, offset, data)
        self._masks.note_write(address, offset, data)

    def _check_safety(self, topology: Topology) -> list[Violation]:
        """Return the violations of the rules that hold even if the host never settles."""
        assert self.write_monitor is not None
        return [
            *self.write_monitor.violations,
            *check_history(self._list_history(), topology),
            *self._check_generations(),
            *self._resets.check_resets_happened(self._list_history()),
            *self._expiry_violations,
        ]

    async def _check_results(self) -> list[Violation]:
        """Return the violations of the rules for results, on a host that has settled."""
        deadline = self.loop.now + _SETTLE_TIMEOUT_S  # a restarted coordinator may have yet to publish a result
        stored = self._stored_events()
        lost_events = (self._decode_event(data) for key, data in self._archived_events.items() if key not in stored)
        lost = {event.lease for event in lost_events if event.what is EventType.RECOVERY_STARTED}
        while any(check_one_result_each(self._list_history(), lost)) and self.loop.now < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        registry = (await self._read_host_state()).registry

        def is_shown_failed(function: Address) -> bool:
            return function not in registry or not registry[function].present or registry[function].has_failed

        return [
            *check_one_result_each(self._list_history(), lost),
            *check_trace_ids(self._list_history()),
            *self._resets.check_drivers_told(self._host.kernel, is_shown_failed),
        ]

    async def _check_views(self) -> list[Violation]:
        """Compare the views with the events. Once NATS has lost its storage, they have only a part of those."""
        if self._server.incarnation:
            return []
        history = sorted(self.iter_events(), key=lambda event: event.at)
        session = Session(MemoryBus(self._server), BusTarget("memory", _HOST_NAME))
        rows = check_history_rows(history, self._operator.request_count)
        return [*rows, *await check_lease_views(session, history)]

    def _list_history(self) -> list[Event]:
        return sorted(self.iter_events(), key=lambda event: event.at)

    async def _wait_for_unmask(self) -> list[Violation]:
        """Wait for a moment without an error mask, on a host that may never settle. Return those that remain."""
        deadline = self.loop.now + _SETTLE_TIMEOUT_S
        while (masks := list(self._masks.list_remaining_masks())) and self.loop.now < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        return masks

    @contextlib.asynccontextmanager
    async def _monitoring_health(self, topology: Topology) -> AsyncIterator[Collection[Violation]]:
        """Yield the violations, which grow until the exit."""
        if not self._plan.checks_health:
            yield ()
            return
        session = Session(MemoryBus(self._server), BusTarget("memory", _HOST_NAME))
        unharmed = list_unharmed(self._plan, topology)
        self._health = HealthMonitor(session, topology, self._host.machine, self._host.kernel, unharmed)
        rng = random.Random(f"{self._plan.seed} moments")  # noqa: S311
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(self._health.run(rng))
            yield self._health.violations
            task.cancel()

    def _forget_failures(self, port: Address | None) -> None:
        if self._health is not None:
            self._health.forget(port)

    def _check_generations(self) -> Iterator[Violation]:
        if not self._server.incarnation:  # a new registry starts with generation 1 again
            yield from check_generations_published_once(tuple(self.iter_events()))

    def _check_dead_drivers(self) -> Iterator[Violation]:
        is_calm = all(
            isinstance(action, plan_types.OperatorRequest) and action.operation in {"reset", "hold"}
            for action in self._plan.actions
            if not (isinstance(action, plan_types.HardwareInjection) and action.inject.driver.get("dead"))
        )
        return check_dead_drivers(self._dead_drivers, self.iter_events(), is_calm=is_calm)

    def _is_driver_dead(self, function: Address) -> bool:
        driver = self._host.machine.board.drivers.bound_drivers.get(function)
        return driver is not None and driver.dead

    def _note_dead_driver(self, inject: Inject) -> None:
        if inject.driver.get("dead"):
            self._dead_drivers.append(DeadDriver(inject.target, wall_clock(), wall_clock()))
            self._follow_dead_driver(self._dead_drivers[-1])

    def _follow_dead_driver(self, death: DeadDriver) -> None:
        if self._is_driver_dead(death.function):
            death.last_seen = wall_clock()
            self.loop.call_later(_DEAD_DRIVER_POLL_S, self._follow_dead_driver, death)

    async def _check_health(
        self, kernel: SimulatedKernel | None, may_be_unknown: Collection[Address] = ()
    ) -> list[Violation]:
        for name, process in self._host.processes.items():  # a restarted one may not have updated its records yet
            try:
                async with asyncio.timeout(_SETTLE_TIMEOUT_S):
                    await process.wait_ready()
            except TimeoutError:
                return [Violation(Harm.UNKNOWN, f"progress: {name} does not become ready")]
        session = Session(MemoryBus(self._server), BusTarget("memory", _HOST_NAME))
        while True:  # a restarted kernel service may bind a driver during the reading
            works = list_working_functions(self._host.machine, kernel)
            found = await check_health(session, works, may_be_unknown, registry_lost=bool(self._server.incarnation))
            if not found or works == list_working_functions(self._host.machine, kernel):
                return found

    def iter_events(self) -> Iterator[Event]:
        """Iterate over all events that were ever stored, each once."""
        return map(self._decode_event, (self._archived_events | self._stored_events()).values())

    def _stored_events(self) -> dict[str, bytes]:
        return {event.dedup_id: event.data for event in self._server.events}

    # --- Actions ---

    async def _run_actions(self) -> None:
        """Run the workload and the faults, then end every fault."""
        self._is_counting_steps = True
        async with asyncio.TaskGroup() as group:
            for action in self._plan.actions:
                if not action.step:
                    group.create_task(self._perform_action(action))
            group.create_task(asyncio.sleep(plan_types.ACTION_WINDOW_S))
        self._is_counting_steps = False
        await self._end_all_faults()

    async def _perform_action(self, action: plan_types.PlannedAction) -> None:
        await asyncio.sleep(action.at)
        match action:
            case plan_types.HardwareInjection():
                await self._perform_injection(action)
            case plan_types.OperatorRequest():
                await self._perform_request(action)
                if action.operation == "power_off":
                    self._forget_failures(action.target)
            case ServiceFault(failpoint=""):
                self._begin_fault(action)
                await self._end_fault_later(action)
            case ServiceFault():
                self._armed_faults.append((action, [action.nth]))
            case plan_types.NatsFault():
                self._server.stop()
                await asyncio.sleep(action.for_s)
                # Including new ones, if an overlapping fault has restarted it.
                self._archived_events |= self._stored_events()
                self._server.start(lose_data=action.loses_storage)
                if action.loses_storage:
                    self._forget_failures(None)
            case plan_types.ClockRateFault():
                self._host.processes[action.service].node.set_clock_rate(action.rate, self.loop.now)
            case plan_types.MessageFaults():
                self._message_faults = action

    async def _perform_injection(self, action: plan_types.HardwareInjection) -> None:
        at = self.loop.now
        if await self._inject(action.inject):
            self.injected.append((at, action.inject))
            self._note_dead_driver(action.inject)
            if action.inject.what in {Injection.INSERT, Injection.SWAP}:
                self._forget_failures(action.inject.target)
            self._card_swaps = [
                swap for swap in self._card_swaps if not self._is_on_nested_card(action.inject, swap[1])
            ]
            if action.inject.what is Injection.SWAP:
                self._card_swaps += self._swapped_functions(action.inject)
            if action.inject.what is Injection.LINK_FLAP:  # a fault like any other, whose end the run waits for
                await asyncio.sleep(action.inject.for_s or 0.0)

    async def _perform_request(self, action: plan_types.OperatorRequest) -> None:
        if action.operation == "escalate":
            assert self.write_monitor is not None
            port = next(table for table in self._plan.topology if table.get("bus", (0,))[0] == action.target.bus)
            if not port.get("slot", {}).get("out_of_band_presence"):
                self.write_monitor.probed_slots.add(Address.parse(port["address"]))
        await self._operator.perform_request(action)

    def _delivery_delays(self, _subject: str) -> tuple[float, ...]:
        """Return the delay in seconds of each copy of a message: none if it is lost, two if it is duplicated.

        The normal latency was measured on a real server.
        """
        rng = self._network_rng
        faults = self._message_faults
        usual_s = rng.random() * _MAX_LATENCY_S
        per_mille = rng.random() * 1000
        late_s = rng.random() * faults.max_delay_s
        if per_mille < faults.lost_per_mille:
            return ()
        if per_mille < faults.lost_per_mille + faults.duplicated_per_mille:
            return usual_s, 2 * usual_s
        return (
            late_s
            if per_mille < faults.lost_per_mille + faults.duplicated_per_mille + faults.delayed_per_mille
            else usual_s,
        )

    async def _inject(self, inject: Inject) -> bool:
        with self._racing_with_writes(inject.target):
            return await self._operator.inject(inject)

    @contextlib.contextmanager
    def _racing_with_writes(self, port: Address, window_s: float = _RACE_WINDOW_S) -> Iterator[None]:
        """Allow for an injection that falls between a service's last read of a port and its write."""
        assert self.write_monitor is not None, "nothing happens before it looks"
        self.write_monitor.being_removed.add(port)
        yield
        self.loop.call_later(window_s, self.write_monitor.being_removed.discard, port)

    def _has_fault_in(self, service: str) -> bool:
        return any(isinstance(fault, ServiceFault) and fault.service == service for fault in self._plan.actions)

    def _has_nats_fault(self) -> bool:
        """Return whether replies may be lost, in which case a removal can be stored without an event."""
        return any(isinstance(fault, plan_types.NatsFault | plan_types.MessageFaults) for fault in self._plan.actions)

    def _is_on_nested_card(self, insertion: Inject, function: Address) -> bool:
        """Return whether a function is on a card below the inserted one, which comes with its original cards."""
        if insertion.what not in {Injection.INSERT, Injection.SWAP} or function.domain != insertion.target.domain:
            return False
        first, last = bus_range_below(insertion.target, self._plan.topology)
        return first < function.bus <= last

    def _swapped_functions(self, swap: Inject) -> Iterator[tuple[datetime, Address]]:
        """Yield the functions that a swap has replaced, each with the current time."""
        bus, _ = bus_range_below(swap.target, self._plan.topology)
        for number in swap.card:
            yield wall_clock(), Address(swap.target.domain, bus, 0, int(number))

    def _on_step(self, name: str) -> None:
        """Start the actions that the plan has for this step. No fault can fall between the steps of one callback."""
        self._resets.sample()
        if not self._is_counting_steps or self.loop.callback_count == self._last_step_callback:
            return
        self._last_step_callback = self.loop.callback_count
        processes = self._host.processes
        self.steps.append((next((key for key in processes if processes[key].node is self.loop.current_node), ""), name))
        for action in self._plan.actions:
            if action.step != len(self.steps):
                continue
            if isinstance(action, ServiceFault) and not action.at:
                self._begin_fault(action)
                self._operator.spawn_task(self._end_fault_later(action))
            else:
                self._operator.spawn_task(self._perform_action(action))

    def _on_failpoint(self, failpoint: str) -> None:
        """Kill or freeze the current service if the plan has a fault for this failpoint."""
        self._on_step(failpoint)
        if self._health is not None and failpoint == EventType.LEASE_CLOSED:
            self._health.sample_truth()
        for entry in tuple(self._armed_faults):
            fault, remaining = entry
            if fault.failpoint != failpoint or self.loop.current_node is not self._host.processes[fault.service].node:
                continue
            remaining[0] -= 1
            if not remaining[0]:
                self._armed_faults.remove(entry)
                self._begin_fault(fault)
                self._operator.spawn_task(self._end_fault_later(fault))

    def _begin_fault(self, fault: ServiceFault) -> None:
        self._host.processes[fault.service].send_signal(signal.SIGSTOP if fault.frozen else signal.SIGKILL)
        if fault.power_loss:
            self._host.disk.simulate_power_failure()

    async def _end_fault_later(self, fault: ServiceFault) -> None:
        if fault.permanent:
            return
        await asyncio.sleep(fault.for_s)
        process = self._host.processes[fault.service]
        if fault.frozen:
            process.send_signal(signal.SIGCONT)
        elif process.exit_code is not None:
            self._host.launch_service(fault.service)

    async def _end_all_faults(self) -> None:
        """End every fault, and restart the services that are dead."""
        self._armed_faults.clear()
        await self._operator.wait_for_tasks()
        self._message_faults = plan_types.MessageFaults(at=0.0)
        for service in self._host.services:
            process = self._host.processes[service]
            process.send_signal(signal.SIGCONT)
            if service == "coordinator" and process.exit_code is not None:
                await self._wait_for_lease_expiry()
            if process.exit_code is not None:
                self._host.launch_service(service)

    async def _wait_for_lease_expiry(self) -> None:
        """Wait until all leases have expired, while their holder is dead and no other takes over (P2)."""
        deadline = self.loop.now + _LEASE_EXPIRY_TIMEOUT_S
        while (reply := await self._request_leases()) is None or reply.leases:
            if self.loop.now > deadline:
                if reply:
                    self._expiry_violations += [
                        Violation(Harm.STUCK_MASK, f"P2: lease {lease.id} did not expire after its holder died")
                        for lease in reply.leases
                    ]
                return
            await asyncio.sleep(_POLL_INTERVAL_S)

    # --- Final state ---

    async def _wait_until_settled(self, before: HostState | None) -> tuple[HostState, list[Violation]]:
        """Wait until nothing is pending. Return the host's state and, on timeout, the work that was pending last."""
        quiet_s = 0.0
        deadline = self.loop.now + _SETTLE_TIMEOUT_S
        last_pending: list[Violation] = []
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            state = self.after = await self._read_host_state()
            pending_work = [*list_pending_work(before or state, state), *self._masks.list_remaining_masks()]
            quiet_s = 0.0 if pending_work else quiet_s + _POLL_INTERVAL_S
            if quiet_s >= _QUIET_PERIOD_S:
                return state, []
            last_pending = pending_work or last_pending
            if self.loop.now >= deadline:
                return state, last_pending

    async def _read_host_state(self) -> HostState:
        machine = self._host.machine
        reachable = frozenset(machine.enumerate_addresses())
        devices: list[Device] = [decode(stored.value, Device) for stored in self._server.keys(f"device.{_HOST_NAME}.")]
        return HostState(
            slot_enables=read_slot_enables(machine),
            responding_functions={
                function.address: read_function_state(function)
                for function in machine.board.iter_functions()
                if function.address in reachable
            },
            registry={device.function: device for device in devices},
            journals=tuple(
                decode(stored.value, RecoveryRecord) for stored in self._server.keys(f"recovery.{_HOST_NAME}.")
            ),
            leases=await self._request_leases(),
        )

    def _undisturbed_functions(self, topology: Topology) -> Iterator[Address]:
        """Yield the functions that were not removed or powered off, and whose link did not go down without a lease."""
        touched: set[Address] = set()
        for action in self._plan.actions:
            match action:
                case plan_types.HardwareInjection(inject=Inject(what=kind, target=port)) if (
                    kind in _DISRUPTIVE_INJECTIONS
                ):
                    touched.add(port)
                case plan_types.OperatorRequest(operation="power_on" | "power_off", target=slot):
                    touched.add(slot)
        for function in topology:
            if not touched & {above.address for above in topology.ancestors(function.address)}:
                yield function.address

    async def _request_topology(self) -> Topology:
        """Return the fabric's topology; an empty one if it does not reply."""
        request = subjects.fabric(_HOST_NAME, "topology"), fabric.GetTopology(), fabric.TopologyReply
        reply = await self._operator.request(*request)
        return reply.topology if isinstance(reply, fabric.HostTopology) else Topology(owned_ports=())

    async def _request_leases(self) -> fabric.LeaseList | None:
        reply = await self._operator.request(
            subjects.fabric(_HOST_NAME, "leases"), fabric.ListLeases(), fabric.LeasesReply
        )
        return reply if isinstance(reply, fabric.LeaseList) else None

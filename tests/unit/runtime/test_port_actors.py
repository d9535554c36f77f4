"""How port actors are started, woken and stopped."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any

import pytest
import uvloop

from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol import Reason, Refused, subjects, to_builtins
from holdfast.shared.protocol.events import DeviceAdded, Event, EventType, Interrupt
from holdfast.shared.runtime import BusUnreachable
from holdfast.shared.runtime.ports import FabricReader, PortActor, PortActorSupervisor, RefusedError, WakeReason
from holdfast.shared.runtime.service import ServiceContext
from tests.port_bench import DOWN_0, GPU_0, HOST, NVME, ROOT, SWITCH_ROOT, PortBench


class Watcher(PortActor):
    """A port actor that records the wake reasons of each poll."""

    def __init__(self, port: Address, ports: PortActorSupervisor) -> None:
        super().__init__(f"watcher {port}", port, ports)
        self.polls: list[frozenset[WakeReason]] = []
        self.polled = asyncio.Event()
        self.errors: list[Exception] = []
        self.busy: asyncio.Event | None = None  # a poll blocks on this after its read
        self.reads = False  # whether a poll reads through the fabric

    async def reconcile(self, wake_reasons: frozenset[WakeReason]) -> None:
        self.polls.append(wake_reasons)
        if self.errors:
            raise self.errors.pop(0)
        if self.reads:
            await self.supervisor.fabric.read((), timeout_s=0.01)
        if self.busy is not None:
            self.mark_first_read_done()
            await self.busy.wait()
        self.polled.set()

    async def next_poll(self) -> frozenset[WakeReason]:
        """Wait for the next poll, and return its wake reasons."""
        await asyncio.wait_for(self.polled.wait(), 2)
        self.polled.clear()
        return self.polls[-1]


class Lab:
    """A PortActorSupervisor with a Watcher for every root port."""

    def __init__(self) -> None:
        self.bench = PortBench()
        self.watchers: dict[Address, Watcher] = {}
        self.errors: dict[Address, list[Exception]] = {}  # raised by the first polls
        self.busy: dict[Address, asyncio.Event] = {}
        self.complete = asyncio.Event()
        client = FabricReader(self.bench, HOST)  # type: ignore[arg-type]
        self.ports = PortActorSupervisor(self.bench.context, client, _roots, self._make)

    def _make(self, port: Address, ports: PortActorSupervisor) -> Watcher:
        watcher = self.watchers[port] = Watcher(port, ports)
        watcher.errors, watcher.busy = self.errors.get(port, []), self.busy.get(port)
        if len(self.watchers) == len(_roots(self.bench.topology)):
            self.complete.set()
        return self.watchers[port]

    async def wait_started(self) -> None:
        await asyncio.wait_for(self.complete.wait(), 2)
        for watcher in self.watchers.values():
            assert await watcher.next_poll() == {WakeReason.START}

    def interrupt(self, port: Address, *services: str) -> None:
        self._deliver(subjects.irq(HOST, "*"), Interrupt(port=port, services=services))

    def publish(self, event_type: EventType, port: Address, **data: Any) -> None:
        event = Event(what=event_type, host=HOST, port=port, service="fabric", seq=1, at=datetime.now(UTC), data=data)
        self._deliver(subjects.event(HOST, "*", event_type), event)

    def _deliver(self, subject: str, message: Interrupt | Event) -> None:
        self.bench.handlers[subject](message)


def _roots(topology: Topology) -> tuple[Address, ...]:
    return tuple(function.address for function in topology if function.parent is None)


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    lab = Lab()
    running = asyncio.create_task(lab.ports.run())
    await lab.wait_started()
    yield lab
    lab.bench.context.stopping.set()
    await asyncio.wait_for(running, 2)


@contextlib.asynccontextmanager
async def running_lab(lab: Lab) -> AsyncIterator[ServiceContext]:
    """Run a lab that has faults injected, and yield once its first polls are done."""
    running = asyncio.create_task(lab.ports.run())
    await settle()
    yield lab.bench.context
    lab.bench.context.stopping.set()
    await running


async def wait_for_status(lab: Lab, waiting: str | None) -> None:
    """Wait until the service reports this reason for not being ready."""
    async with asyncio.timeout(2):
        while lab.bench.context.not_ready_reason != waiting:
            await settle()


async def settle() -> None:
    """Let all runnable tasks run, including a reload of the topology."""
    await asyncio.sleep(0.01)
    for _ in range(100):
        await asyncio.sleep(0)


async def test_p9_service_is_ready_once_every_port_has_been_read(lab: Lab) -> None:
    await settle()
    assert lab.bench.context.not_ready_reason is None


async def test_unread_port_keeps_the_service_unready_and_is_named() -> None:
    lab = Lab()
    lab.errors[ROOT] = [BusUnreachable("gone")]
    async with running_lab(lab) as context:
        assert context.not_ready_reason == f"not read yet: {ROOT}"
        lab.interrupt(ROOT)
        await settle()
        assert context.not_ready_reason is None


async def test_readiness_does_not_wait_for_work_after_the_read() -> None:
    lab = Lab()
    lab.busy[ROOT] = asyncio.Event()
    async with running_lab(lab) as context:
        assert len(lab.watchers[ROOT].polls) == 1
        assert context.not_ready_reason is None


async def test_service_is_unready_until_the_fabric_has_found_hardware() -> None:
    lab = Lab()
    hardware, lab.bench.topology = lab.bench.topology, Topology()
    async with running_lab(lab) as context:
        assert context.not_ready_reason == "the fabric has not found any hardware yet"
        lab.bench.topology = hardware
        lab.ports.request_topology_refresh()
        await lab.wait_started()
        await settle()
        assert context.not_ready_reason is None


async def test_service_is_unready_while_topology_requests_time_out(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.shared.runtime.timeouts.TOPOLOGY_REPLY_TIMEOUT_S", 0.01)
    await settle()
    lab.bench.fabric_is_down = True
    lab.ports.request_topology_refresh()
    await wait_for_status(lab, "no reply from the fabric")
    lab.bench.fabric_is_down = False
    lab.ports.request_topology_refresh()
    await wait_for_status(lab, None)


async def test_service_is_unready_while_register_reads_time_out(lab: Lab) -> None:
    await settle()
    lab.watchers[ROOT].reads = True
    lab.bench.fabric_is_down = True
    lab.interrupt(ROOT)
    await wait_for_status(lab, "no reply from the fabric")
    lab.bench.fabric_is_down = False
    await wait_for_status(lab, None)  # it retries by itself


async def test_failure_of_another_service_leaves_this_one_ready(lab: Lab) -> None:
    await settle()
    lab.watchers[ROOT].errors = [BusUnreachable("no coordinator")]
    lab.interrupt(ROOT)
    await settle()
    assert len(lab.watchers[ROOT].polls) == 2
    assert lab.bench.context.not_ready_reason is None


async def test_interrupt_wakes_only_its_port(lab: Lab) -> None:
    lab.interrupt(ROOT)
    assert await lab.watchers[ROOT].next_poll() == {WakeReason.INTERRUPT}
    assert len(lab.watchers[SWITCH_ROOT].polls) == 1


async def test_an_interrupt_wakes_the_services_that_it_names(lab: Lab) -> None:
    lab.interrupt(ROOT, "hotplug", "dpc")
    await settle()
    assert len(lab.watchers[ROOT].polls) == 1
    lab.interrupt(ROOT, "hotplug", "aer")
    assert await lab.watchers[ROOT].next_poll() == {WakeReason.INTERRUPT}


async def test_p9_an_interrupt_of_an_unknown_port_changes_nothing(lab: Lab) -> None:
    lab.interrupt(Address.parse("0000:ff:00.0"))
    await asyncio.sleep(0)
    assert all(len(watcher.polls) == 1 for watcher in lab.watchers.values())


async def test_many_wakes_coalesce_into_one_poll_with_all_reasons(lab: Lab) -> None:
    for _ in range(100):
        lab.interrupt(ROOT)
    lab.publish(EventType.LEASE_PREEMPTED, ROOT)
    assert await lab.watchers[ROOT].next_poll() == {WakeReason.INTERRUPT, WakeReason.LEASE_ENDED}
    assert len(lab.watchers[ROOT].polls) == 2


async def test_the_end_of_a_lease_wakes_the_ports_of_its_tree(lab: Lab) -> None:
    lab.publish(EventType.RECOVERY_CLOSED, DOWN_0)
    assert await lab.watchers[SWITCH_ROOT].next_poll() == {WakeReason.LEASE_ENDED}
    assert len(lab.watchers[ROOT].polls) == 1


@pytest.mark.parametrize(
    "told", [(EventType.LEASE_CLOSED, EventType.RECOVERY_CLOSED), (EventType.RECOVERY_CLOSED, EventType.LEASE_CLOSED)]
)
async def test_lease_and_recovery_closing_together_cause_one_poll(lab: Lab, told: tuple[EventType, EventType]) -> None:
    for event_type in told:
        lab.publish(event_type, ROOT)
        await settle()
    assert await lab.watchers[ROOT].next_poll() == {WakeReason.LEASE_ENDED}
    await asyncio.sleep(0.3)
    assert len(lab.watchers[ROOT].polls) == 2


@pytest.mark.parametrize("times", [1, 2])  # NATS may redeliver
async def test_closed_lease_wakes_even_without_recovery_closed(lab: Lab, times: int) -> None:
    for _ in range(times):
        lab.publish(EventType.LEASE_CLOSED, ROOT)
    assert await lab.watchers[ROOT].next_poll() == {WakeReason.LEASE_ENDED}


async def test_slot_deferred_wakes_the_port_like_an_interrupt(lab: Lab) -> None:
    lab.publish(EventType.SLOT_DEFERRED, DOWN_0)
    assert await lab.watchers[SWITCH_ROOT].next_poll() == {WakeReason.INTERRUPT}
    assert len(lab.watchers[ROOT].polls) == 1


async def test_actor_is_started_and_stopped_with_its_port(lab: Lab) -> None:
    whole = lab.bench.topology
    lab.bench.topology = Topology(tuple(function for function in whole if function.address != ROOT))
    lab.publish(EventType.DEVICE_REMOVED, SWITCH_ROOT)
    await settle()
    lab.interrupt(ROOT)
    await asyncio.sleep(0)
    assert len(lab.watchers[ROOT].polls) == 1, "nobody is left to look"
    gone = lab.watchers.pop(ROOT)
    lab.bench.topology = whole
    lab.publish(EventType.DEVICE_ADDED, ROOT)
    await settle()
    assert await lab.watchers[ROOT].next_poll() == {WakeReason.START}
    assert lab.watchers[ROOT] is not gone


async def test_known_device_causes_no_reload_and_many_changes_cause_one(lab: Lab) -> None:
    """At startup a large host registers every function, all of which are in the topology already."""
    await settle()
    before = lab.bench.topology_requests
    nvme = lab.bench.topology.get(NVME)
    added = DeviceAdded(function=NVME, identity=nvme.identity, generation=1, driver=None, why="")
    for _ in range(100):
        lab.publish(EventType.DEVICE_ADDED, ROOT, **to_builtins(added))
    await settle()
    assert lab.bench.topology_requests == before
    for _ in range(100):
        lab.publish(EventType.DEVICE_REMOVED, ROOT)
    await settle()
    assert lab.bench.topology_requests == before + 1


async def test_removed_function_wakes_the_ports_of_its_tree(lab: Lab) -> None:
    lab.bench.topology = Topology(tuple(function for function in lab.bench.topology if function.address != GPU_0))
    lab.publish(EventType.DEVICE_REMOVED, DOWN_0)
    assert await lab.watchers[SWITCH_ROOT].next_poll() == {WakeReason.POLL}
    lab.publish(EventType.DEVICE_REMOVED, DOWN_0)
    await settle()
    assert [len(lab.watchers[port].polls) for port in (ROOT, SWITCH_ROOT)] == [1, 2], "nothing has changed since"


async def test_p9_running_poll_consumes_the_wakes_before_its_read(lab: Lab) -> None:
    watcher = lab.watchers[ROOT]
    watcher.busy = asyncio.Event()
    lab.interrupt(ROOT)
    await settle()
    lab.interrupt(ROOT)
    assert watcher.take_wake_reasons() == {WakeReason.INTERRUPT}
    watcher.busy.set()
    await settle()
    assert len(watcher.polls) == 2


async def test_poll_that_failed_without_nats_is_retried_with_its_reasons(lab: Lab) -> None:
    watcher = lab.watchers[ROOT]
    watcher.errors = [BusUnreachable("down"), BusUnreachable("down")]
    lab.interrupt(ROOT)
    assert await watcher.next_poll() == {WakeReason.INTERRUPT, WakeReason.SCHEDULED}


async def test_retry_delay_grows_and_resets_after_a_success(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    watcher, pauses = lab.watchers[ROOT], list[float]()
    monkeypatch.setattr(watcher, "schedule_reconcile", pauses.append)
    for error_count in (3, 0, 1):
        watcher.errors = [BusUnreachable("down") for _ in range(error_count)]
        for _ in range(max(error_count, 1)):
            await watcher.on_start()
    first, second, third, after = pauses
    assert first < second < third
    assert after == first


async def test_unknown_port_refusal_reloads_the_topology(lab: Lab) -> None:
    lab.bench.topology = Topology(tuple(function for function in lab.bench.topology if function.address != DOWN_0))
    lab.watchers[SWITCH_ROOT].errors = [RefusedError(Refused(reason=Reason.UNKNOWN_PORT, message="no function"))]
    lab.interrupt(SWITCH_ROOT)
    assert WakeReason.POLL in await lab.watchers[SWITCH_ROOT].next_poll()
    assert lab.ports.topology == lab.bench.topology


async def test_p9_every_port_is_polled_after_a_reconnect(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.shared.runtime.ports._port_actors.RECONNECT_CHECK_INTERVAL_S", 0.01)
    lab.ports.request_topology_refresh()  # so that the new interval takes effect
    await settle()
    lab.bench.reconnects += 1
    assert await lab.watchers[ROOT].next_poll() == {WakeReason.POLL}


async def test_port_that_needs_no_periodic_read_is_read_after_lost_messages(lab, monkeypatch):
    monkeypatch.setattr(Watcher, "needs_periodic_read", property(lambda watcher: watcher.port != ROOT))

    async def poll():
        lab.ports._next_poll_time = 0.0
        lab.ports.request_topology_refresh()
        await lab.watchers[SWITCH_ROOT].next_poll()
        await settle()
        return len(lab.watchers[ROOT].polls) - 1

    assert await poll() == 0
    lab.bench.reconnects += 1
    assert await poll() == 1
    assert await poll() == 1
    lab.bench.dropped_messages += 1
    assert await poll() == 2


async def test_earliest_scheduled_poll_wins(lab: Lab) -> None:
    watcher = lab.watchers[ROOT]
    watcher.schedule_reconcile(60)
    watcher.schedule_reconcile(0)
    watcher.schedule_reconcile(60)
    assert await watcher.next_poll() == {WakeReason.SCHEDULED}


def test_immediate_poll_can_be_scheduled_twice_on_uvloop() -> None:
    """On uvloop a zero delay returns a handle that has no due time."""

    async def twice() -> None:
        watcher = Watcher(ROOT, Lab().ports)
        watcher.schedule_reconcile(0)
        watcher.schedule_reconcile(0)
        watcher.schedule_reconcile(60)
        await asyncio.sleep(0.01)
        await watcher.receive(None)
        assert watcher.polls == [{WakeReason.SCHEDULED}]

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(twice())

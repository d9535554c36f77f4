"""The cost of recoveries and leases in messages, syncs and hardware accesses, which is the same on every machine."""

import asyncio
from typing import Final

import pytest

from holdfast.services.laboratory.bench.leases import (
    LEASE_IO_COUNTS,
    RECOVERY_IO_COUNTS,
    WHOLE_RECOVERY_IO_COUNTS,
    open_renew_close_lease,
)
from holdfast.services.laboratory.bench.rig import make_bench_topology, port_address_by_index
from holdfast.services.laboratory.bench.table import BENCHMARKS
from holdfast.services.laboratory.stack.experiment import ObservedStack
from holdfast.shared.protocol.events import EventType, RecoveryVote
from holdfast.shared.protocol.fabric import Open, Opened, Priority, Role, Scope
from holdfast.shared.protocol.requests import DriverStep, Inject, Injection
from holdfast.shared.runtime.ports import FabricClient
from tests.topologies import card, function
from tests.topologies import port as root_port

from .effort import measure_effort

MAX_MESSAGES: Final = 28  # requests, notifications and record accesses, plus up to two ownership heartbeats
MAX_SYNCS: Final = 4
MAX_EVENTS: Final = 32
MAX_TRIPS: Final = 60  # round trips to the hardware: the registers of one step, or a check that they may be read


async def recover_one_port(experiment: ObservedStack) -> None:
    """Trigger DPC on one port, and wait until hotplug has kept the device and unfrozen its channel."""
    await experiment.inject(Inject(what=Injection.DPC, target=port_address_by_index(0), reason="uncorrectable"))
    async with experiment.event_arrived:
        await experiment.event_arrived.wait_for(
            lambda: sum(event.what is EventType.DEVICE_CHANNEL for event in experiment.events) == 2
        )


@pytest.mark.parametrize("ports", [1, 64])
def test_a_recovery_costs_the_same_however_many_ports_the_host_has(ports: int) -> None:
    effort = measure_effort(make_bench_topology(ports), recover_one_port)

    assert effort.requests + effort.notifications + effort.stream_records + effort.record_reads <= MAX_MESSAGES
    assert len(effort.synced) <= MAX_SYNCS
    assert effort.hardware_trips <= MAX_TRIPS


def test_a_recovery_publishes_few_events() -> None:
    async def recover_and_count(experiment: ObservedStack) -> None:
        await recover_one_port(experiment)
        assert len(experiment.events) <= MAX_EVENTS

    measure_effort(make_bench_topology(1), recover_and_count)


@pytest.mark.system  # a long simulation
def test_a_storm_takes_few_more_trips_for_each_port_than_one_recovery() -> None:
    ports = 64
    repeated_checks = 20  # a step that has waited for other ports checks its card again

    async def storm(experiment: ObservedStack) -> None:
        errors = (
            Inject(what=Injection.DPC, target=port_address_by_index(number), reason="uncorrectable")
            for number in range(ports)
        )
        await asyncio.gather(*map(experiment.inject, errors))
        async with experiment.event_arrived:
            await experiment.event_arrived.wait_for(
                lambda: sum(event.what is EventType.DEVICE_KEPT for event in experiment.events) == ports
            )

    assert measure_effort(make_bench_topology(ports), storm).hardware_trips <= (MAX_TRIPS + repeated_checks) * ports


def switch_with(slots: int) -> str:
    """Return the topology of a root port with a switch below it, which has a card in every slot."""
    last = 2 + slots
    ports = (
        function(f"0000:02:{number:02x}.0", "downstream_port", bus=[3 + number] * 2, slot={"number": number + 1})
        for number in range(slots)
    )
    above = root_port(1, last=last) + function("0000:01:00.0", "upstream_port", bus=[2, last])
    return above + "".join((*ports, *(card(3 + number) for number in range(slots))))


async def open_reset_lease(experiment: ObservedStack) -> None:
    """Open a lease for a reset of the port above the switch."""
    fabric = FabricClient(experiment.session.bus, experiment.session.host, Role.COORDINATOR, "test")
    command = Open(
        id="test",
        port=port_address_by_index(8),
        priority=Priority.HOLD,
        cause="hold",
        holder="test",
        scope=Scope.LINK_RESET,
    )
    lease = await fabric.open_lease(command)
    assert isinstance(lease, Opened)
    assert all(slot.enables for slot in lease.lease.slots if slot.native_hotplug)


def test_masking_takes_as_few_trips_with_many_slots_as_with_two() -> None:
    few, many = (measure_effort(switch_with(slots), open_reset_lease).hardware_trips for slots in (2, 12))

    assert many <= few


async def recover_until_resume(experiment: ObservedStack) -> None:
    """Trigger DPC on one port, and wait for the driver's resume callback."""
    await experiment.inject(Inject(what=Injection.DPC, target=port_address_by_index(0), reason="uncorrectable"))

    def has_resumed() -> bool:
        votes = (event.read(RecoveryVote) for event in experiment.events)
        return any(vote is not None and vote.step == DriverStep.RESUME for vote in votes)

    async with experiment.event_arrived:
        await experiment.event_arrived.wait_for(has_resumed)


async def cycle_lease(experiment: ObservedStack) -> None:
    """Open a lease on a port, send a heartbeat, and close the lease."""
    await open_renew_close_lease(experiment.session.bus, experiment.session.host)


def test_recovery_baseline_matches_a_real_recovery() -> None:
    effort = measure_effort(BENCHMARKS["recovery"].topology, recover_until_resume)

    actual, baseline = (
        counts.requests + counts.notifications + counts.stream_records for counts in (effort, RECOVERY_IO_COUNTS)
    )
    assert abs(actual - baseline) <= 2, "beats of owners may fall into the time"
    assert abs(effort.hardware_trips - RECOVERY_IO_COUNTS.hardware_trips) <= 2
    whole = measure_effort(BENCHMARKS["recovery"].topology, recover_one_port)
    assert len(whole.synced) == len(WHOLE_RECOVERY_IO_COUNTS.synced_write_sizes)
    assert abs(whole.hardware_trips - WHOLE_RECOVERY_IO_COUNTS.hardware_trips) <= 2


def test_lease_baseline_matches_a_real_lease() -> None:
    assert len(measure_effort(BENCHMARKS["lease"].topology, cycle_lease).synced) == len(
        LEASE_IO_COUNTS.synced_write_sizes
    )

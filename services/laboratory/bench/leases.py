"""Measure a lease, a recovery and a mask against their raw I/O and their required delays."""

import asyncio
import time
from itertools import count
from typing import Final

from holdfast.services.laboratory.stack.experiment import wait_until_registered
from holdfast.shared.pcie import Address, timing
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Open, Opened, Priority, Role, Scope
from holdfast.shared.protocol.requests import Injection
from holdfast.shared.runtime import Bus
from holdfast.shared.runtime.ports import FabricClient, LeaseHandle

from .baseline.raw_io import OperationIoCounts
from .benchmark import SamplesWithBaseline, Trial
from .rig import LINK_TRAINING_S, MIN_RECOVERY_DURATION_S, BenchRig, port_address_by_index

RECOVERY_PORT_COUNT: Final = 4
_PORT_ABOVE_SWITCH: Final = Address.parse("00:01.0")  # in the default topology; the switch has four slots
# The I/O of each operation, counted in a simulation by the unit tests of this package.
LEASE_IO_COUNTS: Final = OperationIoCounts(requests=3, synced_write_sizes=(7530, 969, 3494), hardware_trips=53)
# From the injection until the mask, until `resume`, and until all services are idle again. The last includes 32 events.
MASK_IO_COUNTS: Final = OperationIoCounts(requests=4, notifications=1, synced_write_sizes=(2494,), hardware_trips=10)
RECOVERY_IO_COUNTS: Final = OperationIoCounts(
    requests=12, notifications=1, stream_records=5, synced_write_sizes=(2494, 530), hardware_trips=44
)
WHOLE_RECOVERY_IO_COUNTS: Final = OperationIoCounts(
    requests=17, notifications=1, stream_records=9 + 32, synced_write_sizes=(2494, 530, 3892, 1204), hardware_trips=60
)
_LEASES_PER_TRIAL: Final = 20
_RECOVERIES_PER_TRIAL: Final = 5
_IDLE_MASK_SAMPLES: Final = 8
_BASELINE_SAMPLE_COUNT: Final = 20
# How long hotplug could block a recovery, as criticised in the linux-pci thread of 2018.
_LINUX_2018_BLOCKING_S: Final = 2 * timing.LINK_ACTIVE_MAX_S + timing.LINK_TO_FIRST_CONFIG_S
_lease_counter = count()


async def measure_lease(rig: BenchRig) -> Trial:
    """Measure a lease's round trips against their raw I/O."""
    durations = []
    baseline = []
    for _ in range(_LEASES_PER_TRIAL):
        start_time = time.perf_counter()
        await open_renew_close_lease(rig.session.bus, rig.session.host)
        durations.append(time.perf_counter() - start_time)
        baseline.append(await rig.baseline.time_io_counts(LEASE_IO_COUNTS))
    return Trial((SamplesWithBaseline(tuple(durations), tuple(baseline)),))


async def open_renew_close_lease(bus: Bus, host: str) -> None:
    """Open a lease above the switch, send one heartbeat, and close it."""
    fabric = FabricClient(bus, host, Role.COORDINATOR, "bench")
    name = f"bench-{next(_lease_counter)}"
    command = Open(
        id=name, port=_PORT_ABOVE_SWITCH, priority=Priority.HOLD, cause="hold", holder="bench", scope=Scope.LINK_RESET
    )
    opened = await fabric.open_lease(command)
    assert isinstance(opened, Opened), opened
    handle = LeaseHandle(opened.lease)
    await fabric.send_heartbeat(handle)
    await fabric.close_lease(handle)


async def measure_recovery(rig: BenchRig) -> Trial:
    """Measure single recoveries against their raw I/O."""
    samples = []
    baseline = []
    baseline_cpu = []
    for number in range(_RECOVERIES_PER_TRIAL):
        samples.append(await rig.trigger_dpc_and_wait([port_address_by_index(number % RECOVERY_PORT_COUNT)]))
        baseline.append(await rig.baseline.time_io_counts(RECOVERY_IO_COUNTS))
        baseline_cpu.append(await rig.measure_raw_cpu_time_s(WHOLE_RECOVERY_IO_COUNTS))
    totals_s = tuple(sample.resume_times[-1] for sample in samples)
    return Trial(
        (
            SamplesWithBaseline(tuple(sample - MIN_RECOVERY_DURATION_S for sample in totals_s), tuple(baseline)),
            SamplesWithBaseline(totals_s, tuple(raw_s + MIN_RECOVERY_DURATION_S for raw_s in baseline)),
            SamplesWithBaseline(tuple(sample.cpu_time_s for sample in samples), tuple(baseline_cpu)),
        ),
        timeline=samples[-1].timeline(),
    )


# Card insertions: the training time, the card's ready delay, and the time after which DPC triggers, which falls into
# one of hotplug's waits. All in seconds.
_INSERTION_TIMINGS: Final = (
    (0.4, 0.0, 0.2),  # while hotplug waits for the link
    (LINK_TRAINING_S, 0.0, LINK_TRAINING_S + timing.LINK_TO_FIRST_CONFIG_S / 2),  # before its first request
    (LINK_TRAINING_S, 0.6, 0.35),  # for a card that is not ready yet
)


async def measure_mask_latency(rig: BenchRig) -> Trial:
    """Measure the time to mask an idle slot, and a slot that hotplug is bringing up."""
    samples = [await rig.trigger_dpc_and_wait([port_address_by_index(0)]) for _ in range(_IDLE_MASK_SAMPLES)]
    for training_s, ready_s, contained_after_s in _INSERTION_TIMINGS:
        await _reseat_card(rig, training_s, ready_s)
        await asyncio.sleep(contained_after_s)
        samples.append(await rig.trigger_dpc_and_wait([port_address_by_index(0)]))
    baseline = tuple([await rig.baseline.time_io_counts(MASK_IO_COUNTS) for _ in range(_BASELINE_SAMPLE_COUNT)])
    masked = tuple(sample.event_times(EventType.LEASE_MASKED)[0] for sample in samples)
    return Trial(
        (SamplesWithBaseline(masked, baseline), SamplesWithBaseline((max(masked),), (_LINUX_2018_BLOCKING_S,)))
    )


async def _reseat_card(rig: BenchRig, training_s: float, ready_s: float) -> None:
    """Remove the card and insert it again with these delays."""
    await rig.inject(Injection.REMOVE, port_address_by_index(0))
    await asyncio.sleep(timing.LINK_ACTIVE_MAX_S)
    await wait_until_registered(rig.session)
    await rig.inject(Injection.STUCK_TRAINING, port_address_by_index(0), for_s=training_s)
    await rig.inject(Injection.SLOW_READY, port_address_by_index(0), for_s=ready_s)
    await rig.inject(Injection.INSERT, port_address_by_index(0))

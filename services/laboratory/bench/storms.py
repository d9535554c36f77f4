"""Measure load: simultaneous containments on one host, and a recovery during a flood of correctable errors."""

import asyncio
from statistics import median
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import Injection

from .benchmark import SamplesWithBaseline, ScalingPoint, Trial
from .leases import MASK_IO_COUNTS, WHOLE_RECOVERY_IO_COUNTS
from .rig import MIN_RECOVERY_DURATION_S, BenchRig, port_address_by_index

STORM_PORT_COUNTS: Final = (16, 64, 256)
_REPORTED_STORM_SIZE: Final = 64
_SINGLE_PORT_SAMPLES: Final = 8  # the median is used
_FLOOD_ERROR_COUNT: Final = 20_000
_FLOOD_DURATION_S: Final = 2.0
_AER_FLUSH_WAIT_S: Final = 6.0  # aer publishes rate-limited errors 5 s later
_SAMPLES_BEFORE_FLOOD: Final = 3
_FLOODING_DEVICE: Final = Address(0, 2, 0, 0)  # the drive in the second port


async def measure_storm(rig: BenchRig) -> Trial:
    """Measure storms of every size on one host that has enough ports for the largest."""
    single_port = [
        await rig.trigger_dpc_and_wait([port_address_by_index(number)]) for number in range(_SINGLE_PORT_SAMPLES)
    ]
    single_s = median(sample.resume_times[-1] for sample in single_port)
    single_cpu_s = median(sample.cpu_time_s for sample in single_port)
    storms = {
        size: await rig.trigger_dpc_and_wait([port_address_by_index(number) for number in range(size)])
        for size in STORM_PORT_COUNTS
    }
    measured = storms[_REPORTED_STORM_SIZE]
    raw_masks_s = await rig.baseline.time_concurrently(MASK_IO_COUNTS, _REPORTED_STORM_SIZE)
    raw_recoveries_s = await rig.baseline.time_concurrently(WHOLE_RECOVERY_IO_COUNTS, _REPORTED_STORM_SIZE)
    largest = max(STORM_PORT_COUNTS)
    curves = {
        "time until all ports resume": {size: sample.resume_times[-1] / single_s for size, sample in storms.items()},
        "CPU time per port": {size: sample.cpu_time_s / size / single_cpu_s for size, sample in storms.items()},
    }
    return Trial(
        comparisons=(
            SamplesWithBaseline((measured.resume_times[-1],), (MIN_RECOVERY_DURATION_S + raw_recoveries_s,)),
            SamplesWithBaseline((measured.event_times(EventType.LEASE_MASKED)[-1],), (raw_masks_s,)),
            SamplesWithBaseline((storms[largest].cpu_time_s / largest,), (single_cpu_s,)),
        ),
        scaling=tuple(ScalingPoint(curve, *point) for curve, points in curves.items() for point in points.items()),
    )


async def measure_flood(rig: BenchRig) -> Trial:
    """Measure a recovery during a flood of correctable errors against one without it."""
    single_port = [await rig.trigger_dpc_and_wait([port_address_by_index(0)]) for _ in range(_SAMPLES_BEFORE_FLOOD)]
    await rig.inject(
        Injection.ERROR, _FLOODING_DEVICE, names=("BadTLP",), count=_FLOOD_ERROR_COUNT, for_s=_FLOOD_DURATION_S
    )
    await asyncio.sleep(_FLOOD_DURATION_S / 4)
    during_flood = await rig.trigger_dpc_and_wait([port_address_by_index(0)])
    await asyncio.sleep(_FLOOD_DURATION_S + _AER_FLUSH_WAIT_S)
    return Trial(
        (
            SamplesWithBaseline(
                (during_flood.resume_times[-1],), tuple(sample.resume_times[-1] for sample in single_port)
            ),
        )
    )

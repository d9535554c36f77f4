"""In a storm every port is masked before any is recovered, but no port waits long for another."""

import asyncio

from holdfast.services.coordinator.sessions.mask_first import MaskFirstGate
from holdfast.services.laboratory.simulation.simulate import run_in_virtual_time


def time_wait(openings):
    """Return how long a recovery waits if leases are being opened in these (start, duration) periods."""

    async def run(loop):
        gate = MaskFirstGate()

        async def open_lease(start_s, duration_s):
            await asyncio.sleep(start_s)
            with gate.opening_lease():
                await asyncio.sleep(duration_s)

        tasks = [asyncio.create_task(open_lease(*opening)) for opening in openings]
        await asyncio.sleep(0.001)
        started = loop.time()
        await gate.wait()
        waited_s = loop.time() - started
        await asyncio.gather(*tasks)
        return round(waited_s, 2)

    return run_in_virtual_time(run)


def test_a_single_recovery_does_not_wait():
    assert time_wait([]) == 0


def test_a_recovery_waits_until_the_last_port_of_a_storm_is_masked():
    assert time_wait([(0, 0.01 * number) for number in range(1, 41)]) == 0.4


def test_a_port_whose_hardware_is_slow_delays_the_others_only_briefly():
    assert time_wait([(0, 5)]) == 0.1


def test_errors_that_never_stop_do_not_prevent_a_recovery():
    assert time_wait([(0.02 * number, 0.05) for number in range(500)]) == 1

"""P3, P6, P9 and P10 under error faults: floods, nested containment, lost interrupts and dead services."""

import asyncio

import pytest

from holdfast.shared.protocol.events import Event, EventType
from tests.integration.bench import Bench
from tests.integration.invariants import assert_kept, opened_leases, verdicts, wait_quiet
from tests.integration.port_faults import drop_interrupts, read_pending_status
from tests.simulated import simulated

pytestmark = simulated("session")

FLOOD_COUNT, FLOOD_S = 1000, 1.0
BURST_EVENTS, EVENT_INTERVAL_S = 10, 5.0  # the rate limit: a burst, then one event per interval


@pytest.fixture
def bench(attacked: Bench) -> Bench:
    """Use the stack for fault injection."""
    return attacked


async def wait_for_verdicts(bench: Bench, port: str, since: int) -> dict[str, str]:
    started = await bench.wait_event(EventType.RECOVERY_STARTED, port, since=since)
    return verdicts(await bench.wait_closed(port, started.lease))


def correctable_events(bench: Bench, function: str, since: int) -> list[Event]:
    return [
        event for event in bench.events(EventType.ERROR_CORRECTABLE, since=since) if event.data["function"] == function
    ]


async def test_correctable_flood_is_rate_limited_and_leaves_nothing_latched(bench: Bench) -> None:
    since, start_time = bench.mark(), asyncio.get_running_loop().time()
    async with assert_kept(bench, "00:01.0"):
        await bench.inject("error", "01:00.0", names=["BadTLP"], count=FLOOD_COUNT, for_s=FLOOD_S)
        await bench.inject("error", "01:00.1", names=["BadDLLP"], after_s=FLOOD_S)  # marks the end of the flood
        # A fatal error below another root port is still recovered during the flood.
        async with assert_kept(bench, "00:02.0", resets=True):
            mark = bench.mark()
            await bench.inject("error", "02:00.0", names=["MalfTLP"])
            assert set((await wait_for_verdicts(bench, "00:02.0", mark)).values()) == {"kept"}

        async def over() -> bool | None:
            return bool(correctable_events(bench, "0000:01:00.1", since)) or None

        async def is_cleared() -> bool | None:
            return (
                not (await read_pending_status(bench, "00:01.0") or await read_pending_status(bench, "01:00.0")) or None
            )

        await bench.eventually(over, "the flood is over")
        await bench.eventually(is_cleared, "nothing latched")
    reported = correctable_events(bench, "0000:01:00.0", since)
    took_s = asyncio.get_running_loop().time() - start_time
    assert 0 < len(reported) <= BURST_EVENTS + 1 + took_s / EVENT_INTERVAL_S
    assert not opened_leases(bench, since, "00:01.0")


async def test_p6_nested_containments_are_recovered_from_the_upper_port(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:04.0", resets=True), assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "21:00.0", reason="uncorrectable")
        await bench.inject("dpc", "00:04.0", reason="uncorrectable")
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        first, second = await asyncio.gather(
            wait_for_verdicts(bench, "00:04.0", since), wait_for_verdicts(bench, "00:01.0", since)
        )
        assert set(first.values()) | set(second.values()) == {"kept"}
    for port in ("00:04.0", "21:00.0", "21:01.0", "00:01.0"):
        assert not await read_pending_status(bench, port)


async def test_p9_lost_dpc_interrupts_only_add_latency(bench: Bench) -> None:
    await drop_interrupts(bench, "00:01.0")
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "00:01.0", reason="rp_pio")
        assert set((await wait_for_verdicts(bench, "00:01.0", since)).values()) == {"kept"}
    await drop_interrupts(bench, "00:01.0", lost=False)


@pytest.mark.parametrize(("victim", "port", "what"), [("aer", "00:02.0", "error"), ("dpc", "00:01.0", "dpc")])
async def test_p3_p10_error_during_service_outage_is_deferred_then_recovered(
    bench: Bench, victim: str, port: str, what: str
) -> None:
    bench.kill(victim)
    since = bench.mark()
    async with assert_kept(bench, port, resets=True):
        if what == "dpc":
            await bench.inject("dpc", port, reason="uncorrectable")
            deferred = await bench.wait_event(EventType.SLOT_DEFERRED, port, since=since)
            assert "DPC triggered" in deferred.data["why"]
        else:
            await bench.inject("error", "02:00.0", names=["MalfTLP"])
            await bench.inject("link_flap", port, for_s=0.1)
            deferred = await bench.wait_event(EventType.SLOT_DEFERRED, port, since=since)
            assert "has received ERR_FATAL" in deferred.data["why"]
        await asyncio.sleep(0.5)
        assert not bench.events(EventType.DEVICE_REMOVED, since=since)
        await bench.restart(victim)
        assert set((await wait_for_verdicts(bench, port, since)).values()) == {"kept"}
    assert not await read_pending_status(bench, port)


async def test_simultaneous_errors_are_both_counted_and_cleared(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=False):
        await bench.inject("error", "01:00.0", names=["BadTLP"])
        await bench.inject("error", "01:00.1", names=["BadDLLP"])

        async def both() -> bool | None:
            reported = {str(event.data["function"]) for event in bench.events(EventType.ERROR_CORRECTABLE, since=since)}
            return reported == {"0000:01:00.0", "0000:01:00.1"} or None

        await bench.eventually(both, "both errors")
    await wait_quiet(bench, "00:01.0")
    for port in ("00:01.0", "01:00.0", "01:00.1"):
        assert not await read_pending_status(bench, port)


async def test_p3_fatal_error_below_switch_port_without_dpc_resets_only_that_port(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:03.0"):
        await bench.inject("error", "12:00.0", names=["MalfTLP"])
        assert await wait_for_verdicts(bench, "11:00.0", since) == {"0000:12:00.0": "kept"}
    touched = {str(event.data["function"]) for event in bench.events(EventType.RECOVERY_VOTE, since=since)}
    assert touched == {"0000:12:00.0"}


async def test_hung_driver_fails_only_its_own_function(bench: Bench) -> None:
    await bench.hang_driver("01:00.1", "error_detected")
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        results = await wait_for_verdicts(bench, "00:01.0", since)
    assert results == {"0000:01:00.0": "kept", "0000:01:00.1": "failed"}
    await bench.unhang_driver("01:00.1")

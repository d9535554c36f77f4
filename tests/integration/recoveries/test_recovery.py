"""A device that fails is recovered and kept, for every combination of driver votes."""

from itertools import product

import pytest

from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench
from tests.integration.campaign import some_of
from tests.integration.invariants import assert_kept, opened_leases, verdicts
from tests.simulated import simulated

pytestmark = simulated("session")

VOTE_PAIRS = list(product(("none", "can_recover", "need_reset", "disconnect"), repeat=2))
HEADER = (0x60000080, 0xAB0000FF, 0x00000102, 0x276FE000)


def votes(bench: Bench, since: int) -> list[tuple[str, str, str]]:
    """Return the callback, function and vote of each driver call, in order."""
    events = bench.events(EventType.RECOVERY_VOTE, since=since)
    return [(event.data["step"], str(event.data["function"]), event.data["vote"]) for event in events]


async def wait_for_verdicts(bench: Bench, port: str, since: int) -> dict[str, str]:
    """Wait for the first recovery after `since`, and return its verdicts."""
    started = await bench.wait_event(EventType.RECOVERY_STARTED, port, since=since)
    return verdicts(await bench.wait_closed(port, started.lease))


async def test_p3_local_uncorrectable_error_triggers_dpc_and_keeps_device(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("error", "00:01.0", names=["MalfTLP"], header=HEADER)
        assert await wait_for_verdicts(bench, "00:01.0", since) == {"0000:01:00.0": "kept"}
    entered = await bench.wait_event(EventType.CONTAINMENT_ENTERED, "00:01.0", since=since)
    assert "unmasked uncorrectable error" in entered.data["text"][0]
    error = await bench.wait_event(EventType.ERROR_FATAL, "00:01.0", since=since)
    assert (error.data["names"], error.data["header"]) == (["MalfTLP"], list(HEADER))


async def test_p3_received_err_fatal_triggers_dpc_and_keeps_both_functions(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:02.0", resets=True):
        await bench.inject("error", "02:00.1", names=["MalfTLP"])
        assert set((await wait_for_verdicts(bench, "00:02.0", since)).values()) == {"kept"}
    entered = await bench.wait_event(EventType.CONTAINMENT_ENTERED, "00:02.0", since=since)
    assert "ERR_FATAL received from 0000:02:00.1" in entered.data["text"][0]


async def test_p3_aer_fatal_on_a_port_without_dpc_is_a_secondary_bus_reset(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:03.0", resets=True):
        await bench.inject("error", "03:00.0", names=["MalfTLP"])
        assert await wait_for_verdicts(bench, "00:03.0", since) == {"0000:03:00.0": "kept"}
    assert [step for step, _, _ in votes(bench, since)] == ["error_detected", "slot_reset", "resume"]


async def test_p3_nonfatal_error_needs_no_reset_if_all_vote_can_recover(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:03.0", resets=False):
        await bench.inject("error", "03:00.0", names=["CmpltAbrt"])
        assert await wait_for_verdicts(bench, "00:03.0", since) == {"0000:03:00.0": "kept"}
    assert [step for step, _, _ in votes(bench, since)] == ["error_detected", "mmio_enabled", "resume"]


@pytest.mark.parametrize(("first", "second"), some_of(VOTE_PAIRS, 2, 5, 7, 11, 15))
async def test_p3_every_merge_of_two_votes_on_a_nonfatal_error(bench: Bench, first: str, second: str) -> None:
    """If one driver needs a reset, all get slot_reset. A driver that disconnects fails only without a reset."""
    vote_by_function = {"0000:04:00.0": first, "0000:04:00.1": second}
    for function, vote in vote_by_function.items():
        await bench.inject("driver", function, driver={"name": "ice", "error_detected": vote})
    since, resets = bench.mark(), "need_reset" in vote_by_function.values()
    async with assert_kept(bench, "00:04.0", resets=resets):
        await bench.inject("error", "04:00.0", names=["CmpltAbrt"])
        outcomes = await wait_for_verdicts(bench, "00:04.0", since)
    assert outcomes == {
        address: "failed" if vote == "disconnect" and not resets else "kept"
        for address, vote in vote_by_function.items()
    }
    notified = {function for step, function, _ in votes(bench, since) if step == "slot_reset"}
    assert notified == (set(vote_by_function) if resets else set())


async def test_correctable_errors_are_only_counted(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:03.0", resets=False):
        await bench.inject("error", "03:00.0", names=["BadTLP"], count=3)
        event = await bench.wait_event(EventType.ERROR_CORRECTABLE, since=since)
        assert event.data["names"] == ["BadTLP"]
    assert not opened_leases(bench, since)


async def test_p5_slow_driver_keeps_its_lease(bench: Bench) -> None:
    await bench.hang_driver("01:00.0", "error_detected")
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("dpc", "00:01.0", reason="uncorrectable")
        await bench.wait_event(EventType.RECOVERY_PROGRESS, "00:01.0", since=since)
        await bench.unhang_driver("01:00.0")
        assert await wait_for_verdicts(bench, "00:01.0", since) == {"0000:01:00.0": "kept"}


async def test_p3_driver_without_callbacks_does_not_affect_its_siblings(bench: Bench) -> None:
    since, before = bench.mark(), await bench.registry()
    async with assert_kept(bench, "00:08.0", except_for=["0000:08:00.1"], resets=True):
        await bench.inject("dpc", "00:08.0", reason="uncorrectable")
        outcomes = await wait_for_verdicts(bench, "00:08.0", since)
        await bench.wait_event(EventType.DEVICE_REBOUND, since=since)
    assert outcomes == {
        "0000:08:00.0": "kept",
        "0000:08:00.1": "rebound",
        "0000:08:00.2": "kept",
        "0000:08:00.3": "kept",
    }
    after = await bench.registry()
    assert after["0000:08:00.1"].generation == before["0000:08:00.1"].generation + 1
    vote_by_function = {function: vote for step, function, vote in votes(bench, since) if step == "error_detected"}
    assert vote_by_function["0000:08:00.1"] == "no_handler"
    assert vote_by_function["0000:08:00.2"] == "none"


async def test_p3_a_slotless_port_recovers_without_a_mask(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:07.0", resets=True):
        await bench.inject("dpc", "00:07.0", reason="uncorrectable")
        assert await wait_for_verdicts(bench, "00:07.0", since) == {"0000:07:00.0": "kept"}


@pytest.mark.parametrize("late_s", some_of([0.0, 0.03, 0.1], 0, 2))
@pytest.mark.parametrize("service", ["hotplug", "dpc"])
async def test_p3_link_down_may_arrive_before_with_or_after_dpc(bench: Bench, service: str, late_s: float) -> None:
    await bench.inject("interrupt_delay", "00:0a.0", service=service, for_s=late_s)
    since = bench.mark()
    async with assert_kept(bench, "00:0a.0", resets=True):
        await bench.inject("dpc", "00:0a.0", reason="uncorrectable")
        assert await wait_for_verdicts(bench, "00:0a.0", since) == {"0000:0a:00.0": "kept"}
    await bench.inject("interrupt_delay", "00:0a.0", service=service, for_s=0.0)


@pytest.mark.parametrize("late_s", some_of([0.0, 0.03, 0.1], 0, 2))
@pytest.mark.parametrize("service", ["hotplug", "aer"])
async def test_p3_link_down_may_arrive_before_with_or_after_aer(bench: Bench, service: str, late_s: float) -> None:
    await bench.inject("interrupt_delay", "00:0b.0", service=service, for_s=late_s)
    since = bench.mark()
    async with assert_kept(bench, "00:0b.0", resets=True):
        await bench.inject("error", "0b:00.0", names=["MalfTLP"])
        await bench.inject("link_flap", "00:0b.0", for_s=0.2)
        assert await wait_for_verdicts(bench, "00:0b.0", since) == {"0000:0b:00.0": "kept"}
    await bench.inject("interrupt_delay", "00:0b.0", service=service, for_s=0.0)


async def test_p3_link_goes_down_80_ms_before_dpc_triggers(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, "00:0a.0", resets=True):
        await bench.inject("dpc", "00:0a.0", reason="uncorrectable", after_s=0.08)
        await bench.inject("link_flap", "00:0a.0", for_s=0.3)
        assert set((await wait_for_verdicts(bench, "00:0a.0", since)).values()) == {"kept"}

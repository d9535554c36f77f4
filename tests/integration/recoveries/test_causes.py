"""Unusual recovery causes: duplicate reports, lost interrupts, stale status, integrated endpoints, and EDR."""

from typing import Final

from holdfast.shared.protocol.events import Event, EventType
from tests.integration.bench import Bench
from tests.integration.conftest import StartStack
from tests.integration.invariants import assert_kept, verdicts
from tests.integration.port_faults import read_pending_status
from tests.simulated import simulated
from tests.topologies import EVENT_COLLECTOR_TOPOLOGY, card, port, slot

pytestmark = simulated()

LONG_S: Final = "300"  # no periodic reconcile: only interrupts and events find anything

TOPOLOGY: Final = (
    slot(1, quirks=["reports_both"])
    + port(2, dpc=True, dpc_trigger="nonfatal", stale=["MalfTLP"], slot={"number": 2}, vectors={"aer": 1, "dpc": 2})
    + card(2, stale=["CmpltTO", "UnsupReq"])
    + EVENT_COLLECTOR_TOPOLOGY
)


async def start_bench(start_stack: StartStack) -> Bench:
    return await start_stack(TOPOLOGY, environment={"HOLDFAST_RECONCILE_S": LONG_S})


def ignored_errors(bench: Bench, reason: str) -> list[Event]:
    return [event for event in bench.events(EventType.ERROR_IGNORED) if event.data["reason"] == reason]


async def wait_for_verdicts(bench: Bench, port: str, since: int) -> dict[str, str]:
    first = await bench.wait_event(EventType.RECOVERY_STARTED, port, since=since)
    return verdicts(await bench.wait_closed(port, first.lease))


async def test_p6_fault_reported_by_both_aer_and_dpc_is_recovered_once(start_stack: StartStack) -> None:
    bench = await start_bench(start_stack)
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("error", "01:00.0", names=["MalfTLP"])
        assert set((await wait_for_verdicts(bench, "00:01.0", since)).values()) == {"kept"}

        async def is_cleared() -> bool | None:
            return not await read_pending_status(bench, "00:01.0") or None

        await bench.eventually(is_cleared, "the root port's latch acknowledged")
    assert len(bench.events(EventType.RECOVERY_STARTED, since=since)) == 1
    assert {event.data["reason"] for event in bench.events(EventType.ERROR_IGNORED, "00:01.0", since)} <= {
        "contained",
        "provoked",
    }


async def test_p9_lost_dpc_interrupt_is_compensated_by_hotplug(start_stack: StartStack) -> None:
    bench = await start_bench(start_stack)
    since = bench.mark()
    await bench.inject("interrupt_lost", "00:02.0", service="dpc")
    async with assert_kept(bench, "00:02.0", resets=True):
        await bench.inject("error", "02:00.0", names=["TLP"], header=[0x4A000001, 0xF, 0, 0])
        assert set((await wait_for_verdicts(bench, "00:02.0", since)).values()) == {"kept"}
    entered = await bench.wait_event(EventType.CONTAINMENT_ENTERED, "00:02.0", since=since)
    assert entered.data["reason"] == "err_nonfatal"


async def test_scenario_31_stale_status_is_reported_cleared_and_harmless(start_stack: StartStack) -> None:
    bench = await start_bench(start_stack)

    async def are_both_reported() -> bool | None:
        return len(ignored_errors(bench, "stale")) == 2 or None

    await bench.eventually(are_both_reported, "both functions' stale status")
    for address in ("00:02.0", "02:00.0"):

        async def cleared(address: str = address) -> bool | None:
            return not {"device", "uncorrectable"} & (await read_pending_status(bench, address)).keys() or None

        await bench.eventually(cleared, f"no status left at {address}")
    assert not bench.events(EventType.RECOVERY_STARTED)
    since = bench.mark()
    await bench.inject("remove", "00:02.0")
    removed = await bench.wait_event(EventType.DEVICE_REMOVED, "00:02.0", since=since)
    assert removed.data["function"] == "0000:02:00.0"


async def test_integrated_endpoint_is_recovered_at_its_own_address(start_stack: StartStack) -> None:
    bench = await start_bench(start_stack)
    since = bench.mark()
    await bench.inject("error", "00:1f.0", names=["UncorrIntErr"])
    error = await bench.wait_event(EventType.ERROR_FATAL, "00:1f.0", since=since)
    assert error.data["function"] == "0000:00:1f.0"
    recovery = await bench.wait_event(EventType.RECOVERY_STARTED, "00:1f.0", since=since)
    record = await bench.wait_closed("00:1f.0", recovery.lease)
    assert record.verdicts == {"0000:00:1f.0": "kept"}
    assert not await read_pending_status(bench, "00:1f.0")


FIRMWARE_FIRST: Final = "firmware_first = true\n" + slot(1)
SUCCESS: Final = 0x80
FAILURE: Final = 0x81


async def test_firmware_first_containment_is_recovered_on_edr_and_answered(
    start_stack: StartStack,
) -> None:
    bench = await start_stack(FIRMWARE_FIRST, environment={"HOLDFAST_RECONCILE_S": LONG_S})
    since = bench.mark()
    async with assert_kept(bench, "00:01.0", resets=True):
        await bench.inject("error", "01:00.0", names=["MalfTLP"])
        recovery = await bench.wait_event(EventType.RECOVERY_STARTED, "00:01.0", since=since)
        assert recovery.cause == "edr"
        assert set(verdicts(await bench.wait_closed("00:01.0", recovery.lease)).values()) == {"kept"}
        response = await bench.wait_event(EventType.LEASE_FIRMWARE_ANSWERED, "00:01.0", since=since)
        assert response.data["status"] == SUCCESS
    assert not bench.events(EventType.ERROR_FATAL, since=since)

    # A spurious notification is answered too.
    since = bench.mark()
    await bench.inject("edr", "00:01.0")
    response = await bench.wait_event(EventType.LEASE_FIRMWARE_ANSWERED, "00:01.0", since=since)
    assert response.data["status"] == SUCCESS


async def test_firmware_first_edr_for_quarantined_port_is_answered_with_failure(
    start_stack: StartStack,
) -> None:
    """No lease is opened there, so no close would send the response, and the firmware would wait forever."""
    bench = await start_stack(FIRMWARE_FIRST, environment={"HOLDFAST_READY_S": "1", "HOLDFAST_RECONCILE_S": LONG_S})
    port, since = "00:01.0", bench.mark()
    await bench.inject("slow_ready", port, for_s=1000.0)
    await bench.inject("dpc", port, reason="uncorrectable")
    await bench.wait_event(EventType.QUARANTINE_ENTERED, port, since=since)
    await bench.wait_event(EventType.LEASE_CLOSED, port, since=since)
    entered = await bench.wait_event(EventType.LEASE_FIRMWARE_ANSWERED, port, since=since)
    assert entered.data["status"] == FAILURE

    since = bench.mark()
    await bench.inject("edr", port)
    again = await bench.wait_event(EventType.LEASE_FIRMWARE_ANSWERED, port, since=since)
    assert again.data["status"] == FAILURE
    assert not (await bench.leases()).open_edr_ports
    assert not bench.events(EventType.RECOVERY_STARTED, since=since)


async def test_firmware_first_uncontained_error_is_left_to_firmware(start_stack: StartStack) -> None:
    bench = await start_stack(FIRMWARE_FIRST, environment={"HOLDFAST_RECONCILE_S": LONG_S})
    since = bench.mark()
    await bench.inject("error", "01:00.0", names=["CmpltTO"])
    await bench.inject("interrupt", "00:01.0", service="aer")
    event = await bench.wait_event(EventType.ERROR_IGNORED, "00:01.0", since=since)
    assert event.data["reason"] == "firmware"
    assert not bench.events(EventType.RECOVERY_STARTED, since=since)
    assert not bench.events(EventType.LEASE_ACKNOWLEDGED)

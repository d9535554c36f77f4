"""Every kind of hardware survives a reset or an error flood: ARI, SR-IOV, conventional PCI and others."""

from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import CORRECTABLE_STATUS, SRIOV_CONTROL, Correctable
from holdfast.shared.protocol.events import Event, EventType
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.hardware import poked
from tests.integration.invariants import assert_kept, verdicts
from tests.integration.port_faults import read_pending_status
from tests.simulated import simulated

pytestmark = simulated("module")

EVERYTHING = DATA_DIRECTORY / "everything.toml"
NIC_PORT = "0000:00:02.0"
BRIDGE_PORT = "0000:00:01.0"
DRIVE = "0000:42:00.0"
BURST, WINDOW_S = 10, 5.0  # aer's rate limit for the events of one function
VIRTUAL = [f"0000:10:02.{n}" for n in range(4)]


bench = simulated_stack_fixture(EVERYTHING.read_text(), reconcile_s=3)


async def are_vfs_registered(bench: Bench, *, present: bool) -> bool | None:
    """Return True if all virtual functions are registered as `present`."""
    registry = await bench.registry()
    return {registry[address].present for address in VIRTUAL} == {present} or None


async def test_p3_vfs_integrated_endpoints_and_conventional_pci_are_kept(bench: Bench) -> None:
    topology = await bench.topology()
    assert [str(function.address) for function in topology if function.physical_function is not None] == VIRTUAL

    since = bench.mark()
    async with assert_kept(bench, NIC_PORT, resets=True):
        await bench.inject("dpc", NIC_PORT, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, NIC_PORT, since=since)
        results = verdicts(await bench.wait_closed(NIC_PORT, started.lease))
    assert {results[address] for address in ("0000:10:00.0", "0000:10:01.0", *VIRTUAL)} == {"kept"}

    physical = next(function for function in topology if function.physical_function is not None).physical_function
    assert physical is not None
    sriov = topology.get(physical).capabilities.sriov
    async with poked(bench, str(physical), SRIOV_CONTROL, 0, sriov):
        await bench.eventually(lambda: are_vfs_registered(bench, present=False), "disabled virtual functions are gone")
    await bench.eventually(lambda: are_vfs_registered(bench, present=True), "they are there again")

    since = bench.mark()
    async with assert_kept(bench, "0000:00:03.0", resets=True):
        await bench.inject("error", "0000:18:00.0", names=("MalfTLP",))
        started = await bench.wait_event(EventType.RECOVERY_STARTED, "0000:00:03.0", since=since)
        await bench.wait_closed("0000:00:03.0", started.lease)

    since = bench.mark()
    async with assert_kept(bench, "0000:00:0c.0", resets=False):
        await bench.inject("error", "0000:00:0c.0", names=("CmpltTO",))
        reported = await bench.wait_event(EventType.ERROR_NONFATAL, since=since)
        assert reported.data["function"] == "0000:00:0c.0"
        started = await bench.wait_event(EventType.RECOVERY_STARTED, since=since)
        await bench.wait_closed(str(started.port), started.lease)

    # A conventional function that asserts SERR# has no error registers: only the bridge's message reports it.
    since = bench.mark()
    async with assert_kept(bench, BRIDGE_PORT, resets=True):
        await bench.inject("error", "0000:02:00.0", names=("MalfTLP",))
        started = await bench.wait_event(EventType.RECOVERY_STARTED, BRIDGE_PORT, since=since)
        results = verdicts(await bench.wait_closed(BRIDGE_PORT, started.lease))
    assert set(results.values()) == {"kept"}
    await wait_status_clear(bench, BRIDGE_PORT)


async def test_flood_count_is_bounded_by_status_clears_and_rate_limited(
    bench: Bench,
) -> None:
    """Errors that arrive while the status bit is set leave no trace. All others are counted, published or not.

    An acknowledgement that a slow fabric answered too late is sent again, and clears nothing that was counted.
    """
    status = (await bench.topology()).get(Address.parse(DRIVE)).capabilities.aer + CORRECTABLE_STATUS.offset
    since = bench.mark()
    await bench.inject("error", DRIVE, names=("BadTLP",), count=500, for_s=1.25)
    await bench.inject("error", DRIVE, names=("RxErr",), after_s=5.5)

    async def is_counted() -> bool | None:
        cleared = [
            event
            for event in bench.events(EventType.LEASE_ACKNOWLEDGED, since=since)
            if _is_write_to(event, DRIVE, status)
        ]
        # None: no response.
        cleared_count = sum(bool((event.data["value"] or 0) & Correctable.BAD_TLP) for event in cleared)
        counted = [event.data["counts"] for event in bench.events(EventType.ERROR_CORRECTABLE, since=since)]
        last = counted[-1] if counted else {}
        return (last.get("RxErr") == 1 and 0 < last["BadTLP"] <= cleared_count) or None

    await bench.eventually(is_counted, "the flood is counted, and told in the end with what came after it")
    events = bench.events(EventType.ERROR_CORRECTABLE, since=since)
    windows = 2 + (events[-1].at - events[0].at).total_seconds() / WINDOW_S
    assert len(events) <= windows * BURST
    assert not bench.events(EventType.RECOVERY_STARTED, since=since)
    await wait_status_clear(bench, DRIVE)


async def wait_status_clear(bench: Bench, port: str) -> None:
    """Wait until no status register of the port holds an event or an error."""

    async def is_clear() -> bool | None:
        return not await read_pending_status(bench, port) or None

    await bench.eventually(is_clear, f"nothing is left at {port}")


def _is_write_to(event: Event, function: str, offset: int) -> bool:
    return (event.data["function"], event.data["offset"]) == (function, offset)

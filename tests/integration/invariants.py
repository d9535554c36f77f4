"""Assertions for the guarantees, over the events and registers of a run and independent of the code under test.

Those that need only events are shared with `holdfast scenario`. `async with assert_kept(bench, port, …)` asserts P1,
P2, P3 and P6 for everything that happens in its body.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from holdfast.services.laboratory.simulation.invariants import history as checkers
from holdfast.shared.pcie import Address, Function, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.records import Device, RecoveryRecord
from holdfast.shared.runtime import wall_clock
from tests.integration.bench import Bench


def assert_p1_mask_before_reset(events: Iterable[Event], topology: Topology) -> int:
    """Assert P1 over every write that the fabric executed; return how many reset bits were written."""
    history = tuple(events)
    violations = checkers.check_events_well_formed(history) or checkers.check_p1_mask_before_reset(history, topology)
    assert not violations, violations
    return len(checkers.find_reset_writes(history, topology))


def assert_p2_close_order(events: Iterable[Event], topology: Topology) -> None:
    """Assert that each lease closed after `resume`, and restored exactly the enables that it had saved (P2)."""
    violations = checkers.check_p2_close_order(events, topology)
    assert not violations, violations


def assert_p6_no_overlap(events: Iterable[Event], topology: Topology) -> None:
    """Assert that no two recoveries overlapped: the upper one must preempt the lower one, or wait."""
    violations = checkers.check_p6_no_overlapping_recoveries(events, topology)
    assert not violations, violations


def opened_leases(bench: Bench, since: int, port: Address | str | None = None) -> list[Event]:
    """Return the `lease.opened` events, except those of slot operations, which hotplug may start at any time."""
    events = bench.events(EventType.LEASE_OPENED, port, since)
    return [event for event in events if event.data["rank"] != "slot_operation"]


async def wait_for_single_lease(bench: Bench, since: int, port: Address | str) -> Event:
    """Wait until a lease other than a slot operation is opened, assert that there is only one, and return its event."""

    async def find_opened() -> list[Event] | None:
        return opened_leases(bench, since, port) or None

    (event,) = await bench.eventually(find_opened, f"a lease of {port} is opened")
    return event


async def read_enables(bench: Bench, ports: Iterable[Address]) -> dict[str, int | None]:
    """Read the enables that a lease masks, by port."""
    by_port = {}
    for port in ports:
        control = await bench.slot_control(port)
        by_port[str(port)] = None if control is None else int(control & reg.MASKED_SLOT_ENABLES)
    return by_port


async def read_config(bench: Bench, function: Function) -> dict[str, int | None]:
    """Read the software-configured registers of a function that must survive a reset."""
    registers: list[tuple[reg.Register, int]] = [(reg.COMMAND, 0), (reg.DEVICE_CONTROL, function.capabilities.express)]
    if function.kind.is_bridge:
        registers += [(reg.SECONDARY_BUS, 0), (reg.SUBORDINATE_BUS, 0), (reg.MEMORY_BASE, 0), (reg.MEMORY_LIMIT, 0)]
    else:
        registers.append((reg.BAR[0], 0))
    return {row.name: await bench.read(function.address, row, base) for row, base in registers}


@asynccontextmanager
async def assert_invariants(bench: Bench) -> AsyncIterator[None]:
    """Assert P1, P2 and P6 over the events of the body."""
    since, topology = bench.mark(), await bench.topology()
    yield
    events = bench.events(since=since)
    assert_p1_mask_before_reset(events, topology)
    assert_p2_close_order(events, topology)
    assert_p6_no_overlap(events, topology)


@asynccontextmanager
async def assert_kept(
    bench: Bench, port: str, *, except_for: Iterable[str] = (), resets: bool | None = None
) -> AsyncIterator[None]:
    """Assert that every function below `port` is kept, apart from `except_for`: P1, P2, P3 and P6.

    `resets` says whether a reset bit must have been written (True) or must not (False).
    """
    topology, since, started_at = await bench.topology(), bench.mark(), wall_clock()
    behind = topology.descendants(Address.parse(port))
    slots = [slot.address for slot in topology.hotplug_slots(Address.parse(port))]
    before, enables_before = await bench.registry(), await read_enables(bench, slots)
    saved = {function.address: await read_config(bench, function) for function in behind}
    yield
    await wait_quiet(bench, port)
    assert await read_enables(bench, slots) == enables_before, "P2: not the enables that were found"
    if resets:
        await bench.eventually(lambda: _has_reset_event(bench, since, topology), "a reset bit written")
    events = bench.events(since=since)
    written = assert_p1_mask_before_reset(events, topology)
    assert resets is None or bool(written) is resets, f"{written} reset bits were written"
    assert_p2_close_order(events, topology)
    assert_p6_no_overlap(events, topology)
    after = await bench.registry()
    events = [event for event in events if event.at >= started_at]  # those of the stack's start may arrive late
    for function in behind:
        if str(function.address) not in except_for:
            assert_p3_kept(str(function.address), before, after, events)
            assert await read_config(bench, function) == saved[function.address], (
                f"config of {function.address} is lost"
            )


async def _has_reset_event(bench: Bench, since: int, topology: Topology) -> bool | None:
    """Return True once an event reports a reset write. Events may arrive after their effects are visible."""
    return bool(checkers.find_reset_writes(bench.events(since=since), topology)) or None


def assert_p3_kept(function: str, before: dict[str, Device], after: dict[str, Device], events: Iterable[Event]) -> None:
    """Assert that the function has the same generation, and was neither removed nor added in between."""
    if function not in before:
        return
    assert after[function].present, f"P3: {function} is gone"
    assert after[function].generation == before[function].generation, f"P3: {function} was registered again"
    changes = [
        event
        for event in events
        if event.what in {EventType.DEVICE_ADDED, EventType.DEVICE_REMOVED}
        and str(event.data.get("function")) == function
    ]
    assert not changes, f"P3: {changes}"


async def wait_quiet(bench: Bench, port: str) -> None:
    """Wait until no lease covers the port or anything below, and every channel is normal again."""
    topology = await bench.topology()
    behind = {function.address for function in topology.subtree(Address.parse(port))}

    async def is_quiet() -> bool | None:
        leases = (await bench.leases()).leases
        above = {bridge.address for bridge in topology.ancestors(Address.parse(port))}
        if any(lease.port in behind | above for lease in leases):
            return None
        devices = (await bench.registry()).values()
        frozen = [
            device for device in devices if device.present and device.function in behind and device.channel != "normal"
        ]
        return None if frozen else True

    await bench.eventually(is_quiet, f"quiet at {port}")


def verdicts(record: RecoveryRecord) -> dict[str, str]:
    """Return a recovery's verdicts for the functions below its port, as strings."""
    return {function: str(verdict) for function, verdict in record.verdicts.items() if function != str(record.port)}

"""Run one cell from start to end."""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from operator import itemgetter
from typing import Final

import psutil

from holdfast.services.laboratory.simulation.invariants.history import check_history
from holdfast.services.laboratory.simulation.invariants.results import check_one_result_each
from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.requests import Cause, DriverStep
from tests.chaos import workload
from tests.chaos.cells import Cell, ProcessFault, Workload
from tests.chaos.chaos_bench import GRACE_S, HEARTBEAT_TIMEOUT_S, ChaosBench
from tests.chaos.entry import CLIENT

FROZEN_S: Final = HEARTBEAT_TIMEOUT_S + GRACE_S + 0.2
_COORDINATOR: Final = "coordinator"
_FABRIC: Final = "fabric"
_FROM_ABOVE: Final = frozenset({Workload.ABOVE, Workload.OVERTAKEN})
_ERROR_CALLBACKS: Final = {DriverStep.ERROR_DETECTED, "perm_failure"}  # the second means that the device is lost
_CLOSING_CALLBACKS: Final = {  # for each opening callback, the one that must follow
    DriverStep.RESET_PREPARE: DriverStep.RESET_DONE,
    DriverStep.ERROR_DETECTED: DriverStep.RESUME,
}


async def run_cell(bench: ChaosBench, cell: Cell) -> float | None:
    """Run a cell and check the invariants.

    Return the time from the fault to the last unmask, or None without a mask.
    """
    since = bench.mark()
    bench.votes.clear()
    bench.truth.lines.clear()
    if cell.victim == CLIENT:
        async with workload.cli_hold(bench) as tool:
            fault_time = await _run_operations(bench, cell, since, tool=tool)
    else:
        async with workload.hold(bench) as end_tool:
            if cell.workload is Workload.RELEASED:
                fault_time = await _end_hold(bench, cell, end_tool)
            else:
                on_fault = end_tool if cell.workload is Workload.TOOL_EXITS else None
                fault_time = await _run_operations(bench, cell, since, on_fault=on_fault)
    await wait_settled(bench)
    await check_invariants(bench, since)
    return _seconds_until_unmasked(bench.events(since=since), fault_time, cell)


async def _end_hold(bench: ChaosBench, cell: Cell, end_tool: Callable[[], None]) -> datetime:
    """Apply the fault while the hold is ending, and return its time."""
    await bench.arm(cell.service, f"{cell.failpoint}:stop")
    end_tool()
    await bench.wait_stopped(cell.service)
    fault_time = datetime.now(UTC)
    await apply_fault(bench, cell)
    return fault_time


async def _run_operations(
    bench: ChaosBench,
    cell: Cell,
    since: int,
    *,
    tool: psutil.Process | None = None,
    on_fault: Callable[[], None] | None = None,
) -> datetime:
    """Apply the fault while the operations run beside the hold, and return its time."""
    if cell.workload is not Workload.TAKEOVER:
        await bench.arm(cell.service, f"{cell.failpoint}:stop")
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(workload.reseat(bench))
        if cell.workload is Workload.OVERTAKEN:
            await bench.wait_stopped(cell.service)
        tasks.create_task(
            workload.inject_faults(bench, workload.ROOT if cell.workload in _FROM_ABOVE else workload.CONTAINED)
        )
        tasks.create_task(workload.reset(bench))
        if cell.workload is Workload.OVERTAKEN:
            await bench.wait_event(EventType.LEASE_PREEMPTED, since=since, timeout_s=bench.timeout_s)
        if cell.workload is Workload.TAKEOVER:
            tasks.create_task(_replace_coordinator(bench, cell))
        await bench.wait_stopped(cell.service)
        if tool is not None:
            tasks.create_task(
                workload.assert_tool_outlives_client(
                    bench, tool, FROZEN_S + HEARTBEAT_TIMEOUT_S, preempted=cell.workload in _FROM_ABOVE
                )
            )
        fault_time = datetime.now(UTC)
        if on_fault is not None:
            on_fault()
        await apply_fault(bench, cell)
    return fault_time


async def _replace_coordinator(bench: ChaosBench, cell: Cell) -> None:
    """Kill the coordinator in the middle of the workload, and start another one."""
    await bench.arm(_COORDINATOR, "recovery.step.slot_reset:kill")
    await bench.stack.wait_exited(_COORDINATOR)
    await bench.arm(cell.service, f"{cell.failpoint}:stop")
    await bench.stack.spawn(_COORDINATOR)


async def apply_fault(bench: ChaosBench, cell: Cell) -> None:
    """Apply the fault to the victim at this instant, and then resume the service at the failpoint."""
    bench.kill(cell.victim, signal.SIGSTOP if cell.fault is ProcessFault.FROZEN else signal.SIGKILL)
    if cell.victim != cell.service:
        bench.kill(cell.service, signal.SIGCONT)
    match cell.fault:
        case ProcessFault.KILLED:
            await bench.stack.restart(cell.victim)
        case ProcessFault.DEAD:
            await _wait_unmasked_without_victim(bench, cell)
            if cell.victim != CLIENT:
                await bench.stack.restart(cell.victim)
        case ProcessFault.FROZEN:
            await asyncio.sleep(FROZEN_S)
            await _wait_unmasked_without_victim(bench, cell)
            bench.kill(cell.victim, signal.SIGCONT)


async def _wait_unmasked_without_victim(bench: ChaosBench, cell: Cell) -> None:
    """Wait until all masks are gone without the victim. A hold stays masked until its client has released it."""
    if cell.victim in {_COORDINATOR, NATS_PROCESS_NAME}:
        is_released = cell.victim == _COORDINATOR and cell.workload in {Workload.TOOL_EXITS, Workload.RELEASED}
        await bench.wait_unmasked(but=None if is_released else workload.HELD)


async def wait_settled(bench: ChaosBench) -> None:
    """Wait until the initial state is restored. Raise AssertionError with the remaining differences."""
    pending = ["nothing answers"]

    async def is_settled() -> bool | None:
        pending[:] = await bench.differences(reseated=workload.RESEATED)
        return None if pending else True

    try:
        await bench.eventually(is_settled, "all is as it was")
    except AssertionError as error:
        raise AssertionError("\n  ".join((f"{error}; still pending:", *pending))) from None


async def check_invariants(bench: ChaosBench, since: int) -> None:
    """Assert the invariants over all events after `since`, once the events in flight have arrived."""

    async def all_leases_ended() -> bool | None:
        return None if _open_leases(bench.events(since=since)) else True

    await bench.eventually(all_leases_ended, "the end of every lease is published (P10)")
    events = sorted(bench.events(since=since), key=lambda event: event.at)
    violations = check_history(events, bench.functions)
    assert not violations, violations
    await p13_true_results(bench, since)
    p3_kept(events)
    p3_drivers_resume(bench.votes)
    p7_no_premature_takeover(events)
    assert not bench.crashes, bench.crashes


async def p13_true_results(bench: ChaosBench, since: int) -> None:
    """Assert that each operation gets one result, which is true, and that the drivers are told of every reset."""
    violations: list[object] = []

    async def is_true() -> bool | None:
        events = bench.events(since=since)
        violations[:] = [*check_one_result_each(events), *bench.truth.list_violations(events)]
        return None if violations else True

    with contextlib.suppress(AssertionError):
        await bench.eventually(is_true, "the results are true")
    assert not violations, violations


def p3_kept(events: list[Event]) -> None:
    """Assert that no device was removed, except the one whose slot was powered off."""
    changed = {
        str(event.data["function"])
        for event in events
        if event.what in {EventType.DEVICE_REMOVED, EventType.DEVICE_ADDED}
    }
    assert changed <= {workload.RESEATED}, f"P3: {changed} were removed or added"


def p3_drivers_resume(votes: Sequence[Mapping[str, str]]) -> None:
    """Assert that every driver that got error_detected or reset_prepare also got the closing callback.

    If a reset was impossible because a link above was down, an error callback closes it.
    """
    waiting: dict[tuple[str, str], str] = {}  # (function, awaited callback) -> lease
    for vote in sorted(votes, key=itemgetter("at")):
        function, step, lease = vote["function"], vote["step"], vote["lease"]
        waiting.pop((function, step), None)
        if step in _ERROR_CALLBACKS and waiting.get((function, DriverStep.RESET_DONE)) == lease:
            del waiting[function, DriverStep.RESET_DONE]
        if step in _CLOSING_CALLBACKS:
            waiting[function, _CLOSING_CALLBACKS[DriverStep(step)]] = lease
    assert not waiting, f"P3: never heard: {sorted(waiting)}"


def p7_no_premature_takeover(events: list[Event]) -> None:
    """Assert that the fabric has taken over no lease that had not expired."""
    premature = [event for event in events if event.what is EventType.LEASE_TAKEN_OVER and not event.data["expired"]]
    assert all(event.data["holder"] != _FABRIC for event in premature), (
        f"P7: adopted in spite of its holder: {premature[0]}"
    )


def _open_leases(events: list[Event]) -> set[str | None]:
    opened = {event.lease for event in events if event.what is EventType.LEASE_OPENED}
    return opened - {
        event.lease for event in events if event.what in {EventType.LEASE_CLOSED, EventType.LEASE_PREEMPTED}
    }


def _seconds_until_unmasked(events: list[Event], fault_time: datetime, cell: Cell) -> float | None:
    """Return the seconds from the fault until the last mask that existed at that time was removed.

    The hold's mask counts only if its client was the victim. Otherwise the test decides when it ends.
    """
    masks = (event for event in events if event.what is EventType.LEASE_MASKED and event.at <= fault_time)
    masked = {event.lease for event in masks if event.cause != Cause.HOLD or cell.victim == CLIENT}
    ends = [
        event.at
        for event in events
        if event.what is EventType.LEASE_UNMASKED and event.lease in masked and event.at > fault_time
    ]
    return (max(ends) - fault_time).total_seconds() if ends else None

"""The chaos matrix: every failpoint that a workload reaches, combined with every victim and fault."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME
from tests.chaos.entry import CLIENT


class ProcessFault(StrEnum):
    """The fault that the victim suffers."""

    KILLED = "killed"  # and restarted at once, as by a supervisor
    DEAD = "dead"  # killed, and restarted only when no mask is left
    FROZEN = "frozen"  # stopped for longer than every timeout, then resumed


class Workload(StrEnum):
    """How the concurrent operations relate to each other."""

    BESIDE = "beside"  # each operation has its own port
    ABOVE = "above"  # one recovery preempts everything below it
    OVERTAKEN = "overtaken"  # a recovery preempts the slot operation that is stopped at the failpoint
    TAKEOVER = "takeover"  # the coordinator has already died, and its successor takes over
    TOOL_EXITS = "tool_exits"  # as BESIDE, but the tool of the hold exits at the moment of the fault
    RELEASED = "released"  # the tool has exited, and the failpoint is on the way to the end of its hold


class Cell(msgspec.Struct, frozen=True):
    """One chaos test: a workload, a failpoint, a victim and its fault."""

    workload: Workload
    service: str  # the service that has the failpoint
    failpoint: str
    victim: str
    fault: ProcessFault

    def __str__(self) -> str:
        """Return the cell's name, which is its pytest ID."""
        return "-".join(msgspec.structs.astuple(self))


_Points = Mapping[str, tuple[str, ...]]  # service -> its failpoints
_BESIDE: Final[_Points] = {
    "fabric": (
        "ledger.lease_granted", "lease.opened", "lease.masked", "ledger.sync", "ledger.facts_published",
        "ledger.procedure_started", "ledger.step_done", "lease.executed", "recovery.step.release",
        "containment.released", "recovery.step.link", "recovery.step.ready", "recovery.step.restore",
        "recovery.step.errors", "recovery.errors", "recovery.step.verify", "ledger.procedure_ended",
        "ledger.close_started", "lease.unmasked", "ledger.lease_retired", "lease.closed", "lease.acknowledged",
        "ledger.command_started", "ledger.command_done",
    ),
    "coordinator": (
        "recovery.started", "recovery.step.error_detected", "recovery.vote", "recovery.step.reset", "recovery.progress",
        "recovery.step.slot_reset", "recovery.step.resume", "recovery.step.close", "recovery.closed",
        "recovery.step.reset_prepare", "recovery.step.reset_done",
    ),
    "hotplug": (
        "slot.deferred", "device.channel", "device.kept", "slot.state.power_off", "device.removed", "slot.state.off",
        "slot.state.power_on", "link.up", "device.added", "slot.state.on",
    ),
    "dpc": ("containment.entered",),
    "aer": ("error.fatal",),
}  # fmt: skip
_ABOVE: Final[_Points] = {  # only those where preemption makes a difference
    "fabric": (
        "ledger.lease_granted", "lease.absorbed", "lease.masked", "lease.executed", "recovery.step.restore",
        "ledger.close_started", "ledger.lease_retired",
    ),
    "coordinator": ("recovery.started", "recovery.step.error_detected", "recovery.step.resume", "recovery.closed"),
    "hotplug": ("slot.deferred", "device.kept"),
}  # fmt: skip
_TAKEOVER: Final[_Points] = {"fabric": ("ledger.holder_changed", "lease.adopted")}
_OVERTAKEN: Final[_Points] = {"hotplug": ("slot.state.power_off", "device.removed", "slot.state.power_on", "link.up")}
_TOOL_EXITS: Final[_Points] = {"fabric": ("lease.masked",), "coordinator": ("recovery.step.slot_reset",)}
_RELEASED: Final[_Points] = {
    "fabric": ("ledger.procedure_started", "ledger.close_started"),
    "coordinator": ("recovery.step.close",),
}
FAILPOINTS: Final[Mapping[Workload, _Points]] = {
    Workload.BESIDE: _BESIDE,
    Workload.ABOVE: _ABOVE,
    Workload.OVERTAKEN: _OVERTAKEN,
    Workload.TAKEOVER: _TAKEOVER,
    Workload.TOOL_EXITS: _TOOL_EXITS,
    Workload.RELEASED: _RELEASED,
}
FAULTS_BY_VICTIM: Final[Mapping[str, tuple[ProcessFault, ...]]] = {
    "coordinator": (ProcessFault.KILLED, ProcessFault.DEAD, ProcessFault.FROZEN),
    "fabric": (ProcessFault.KILLED, ProcessFault.FROZEN),
    NATS_PROCESS_NAME: (ProcessFault.KILLED, ProcessFault.DEAD, ProcessFault.FROZEN),
    "hotplug": (ProcessFault.KILLED, ProcessFault.FROZEN),
    "aer": (ProcessFault.KILLED, ProcessFault.FROZEN),
    "dpc": (ProcessFault.KILLED, ProcessFault.FROZEN),
    CLIENT: (ProcessFault.DEAD, ProcessFault.FROZEN),
}
_ENDING_HOLDS: Final = frozenset({Workload.TOOL_EXITS, Workload.RELEASED})
_HOLD_SERVICES: Final = frozenset({"coordinator", "fabric", NATS_PROCESS_NAME})


def matrix() -> tuple[Cell, ...]:
    """Return every cell."""
    cells = (Cell(*point, *victim_fault) for point in _failpoints() for victim_fault in _victim_faults())
    return tuple(cell for cell in cells if cell.workload not in _ENDING_HOLDS or cell.victim in _HOLD_SERVICES)


def core() -> frozenset[Cell]:
    """Return the cells that always run: each fault of each victim once, at failpoints spread over all workloads.

    The simulation tests reach all the other failpoints in every run.
    """
    points, victim_faults = [point for point in _failpoints() if point[0] not in _ENDING_HOLDS], _victim_faults()
    lost_release = Cell(Workload.RELEASED, "fabric", "ledger.procedure_started", "coordinator", ProcessFault.DEAD)
    return frozenset({lost_release}).union(
        Cell(*points[index * len(points) // len(victim_faults)], *victim_fault)
        for index, victim_fault in enumerate(victim_faults)
    )


def _failpoints() -> tuple[tuple[Workload, str, str], ...]:
    return tuple(
        (workload, service, point)
        for workload, table in FAILPOINTS.items()
        for service, points in table.items()
        for point in points
    )


def _victim_faults() -> tuple[tuple[str, ProcessFault], ...]:
    return tuple((victim, fault) for victim, faults in FAULTS_BY_VICTIM.items() for fault in faults)

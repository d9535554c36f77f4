"""Build the status banner of a host from the health of its services and ports. No I/O."""

from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Final

import msgspec

from holdfast.shared.health import Assessment, Health, describe_dead_service, worst_health
from holdfast.shared.health.remedies import RemedyTarget
from holdfast.shared.health_rules.order import order_problems
from holdfast.shared.protocol.fabric import HostTopology, Mode
from holdfast.shared.protocol.routes import User

from .port_rows import PortRowView
from .unsettled import Operation

MAX_AGE_S: Final = 9.5  # of a reading, from its start; the rest of 10 s is for the way to the screen
NOT_READ_YET: Final = "not read yet"
_SIMULATOR_DESCRIPTION: Final = "Simulated host; no real hardware is affected."
_MODE_DESCRIPTIONS: Final = {
    Mode.OBSERVE: "Observe mode: the kernel controls all ports, and Holdfast is read-only.",
    Mode.GUARD: "Guard mode: the kernel controls all ports, except during a hold or a reset.",
    Mode.PROTECT: "Protect mode: Holdfast handles hotplug; the kernel handles errors and calls the drivers.",
    Mode.OWN: "Own mode: Holdfast controls the configured ports, and the kernel controls the rest.",
}


class HostView(msgspec.Struct, frozen=True):
    """The banner of a host. `stale_reason` is None if the port rows are current."""

    host: str
    health: Health
    problems: tuple[Assessment, ...]  # the worst first
    operations: tuple[Operation, ...]
    services: tuple[Assessment, ...]
    is_silent: bool  # none of its services responds
    stale_reason: str | None
    description: str  # of its mode
    simulated: bool
    read_at: datetime | None  # of the port rows
    counting_since: datetime | None  # the oldest event in the error counters
    current_until: float | None  # on the monotonic clock; a browser shows all of this as stale from then on
    is_loading: bool  # the first reading is incomplete, and nothing has prevented it so far


class HostObservations(msgspec.Struct, kw_only=True):
    """The latest observations of one host. Each `..._error` is the reason why those data are not current."""

    host: str
    services: Sequence[Assessment] = ()  # empty until they have been checked
    services_begun_at: float = 0.0  # when their check began, on the monotonic clock
    ports_begun_at: float = 0.0  # likewise
    dead_services: Collection[str] = ()  # those that do not respond
    topology: HostTopology | None = None
    ports: Collection[PortRowView] = ()
    device_problems: Sequence[Assessment] = ()  # by the address of a port, or of a function without one
    operations: Sequence[Operation] = ()
    has_live_service: bool = False
    ports_read_at: datetime | None = None
    ports_error: str | None = NOT_READ_YET
    events_error: str | None = None
    counting_since: datetime | None = None


def build_host_view(observed: HostObservations) -> HostView:
    """Return the banner. Port rows that may be stale count as unknown, whatever they last showed."""
    stale_reason = _find_stale_reason(observed)
    assessments = [
        Assessment(service.component, service.health, describe_dead_service(service.component))
        if service.component in observed.dead_services
        else service
        for service in observed.services
    ] or [Assessment("Services", Health.UNKNOWN, "not checked yet")]
    names = {str(port.port): port.name for port in observed.ports}
    of_devices = [
        msgspec.structs.replace(problem, component=names.get(problem.component, problem.component))
        for problem in (observed.device_problems if stale_reason is None else ())
    ]
    if stale_reason is not None:
        assessments.append(Assessment("Ports", Health.UNKNOWN, stale_reason))
    if observed.events_error is not None:
        assessments.append(Assessment("Events", Health.UNKNOWN, observed.events_error))
    qualify = RemedyTarget(observed.host).qualify
    unhealthy = order_problems(of_devices, assessments)
    problems = [msgspec.structs.replace(item, reason=qualify(item.reason)) for item in unhealthy]
    operations = observed.operations if stale_reason is None else ()
    begun_at = (observed.services_begun_at, *(() if stale_reason else (observed.ports_begun_at,)))
    topology = observed.topology
    is_simulated = topology is not None and not topology.kernel_release
    description = "" if topology is None else _MODE_DESCRIPTIONS[topology.mode]
    return HostView(
        host=observed.host,
        health=worst_health(
            [item.health for item in (*of_devices, *assessments)] + [item.health for item in operations]
        ),
        problems=tuple(problems),
        operations=tuple(operations),
        services=tuple(msgspec.structs.replace(item, reason=qualify(item.reason)) for item in observed.services),
        is_silent=bool(observed.services) and not observed.has_live_service,
        stale_reason=stale_reason and qualify(stale_reason),
        description=_SIMULATOR_DESCRIPTION if is_simulated else description,
        simulated=is_simulated,
        read_at=observed.ports_read_at,
        counting_since=observed.counting_since,
        current_until=min(begun_at) + MAX_AGE_S if observed.services else None,
        is_loading=_is_loading(observed),
    )


def _is_loading(observed: HostObservations) -> bool:
    if observed.events_error is not None or observed.ports_error not in {None, NOT_READ_YET}:
        return False
    if any(service.health in {Health.FAILED, Health.UNKNOWN} for service in observed.services):
        return False
    return observed.ports_error == NOT_READ_YET or not observed.services


def _find_stale_reason(observed: HostObservations) -> str | None:
    """Return why the port rows may be stale. A hung read reports no error, so the fabric's health counts too."""
    if observed.ports_error is not None:
        return observed.ports_error
    fabric = next((service for service in observed.services if service.component == User.FABRIC), None)
    if not observed.services:
        return "not checked yet"
    if fabric is None or fabric.health in {Health.FAILED, Health.UNKNOWN}:
        return "cannot be read without the fabric"
    return None

"""The readiness and the health of a service, for /readyz, the metrics and replies to pings.

A service is ready if NATS is connected, each host's owner is known, its registers were read, it does not keep
crashing, and it can write its records. An owner proves the last with its heartbeats, which are writes to the bucket
that also has the journals.

Both are computed for each request and never cached. An expired ownership or a connection that was just lost therefore
cannot be reported as healthy.
"""

import os
import re
import socket
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.health import (
    NATS_COMPONENT,
    UNIQUE_NAME_METADATA_KEY,
    Assessment,
    Health,
    InstanceHealth,
    health_metadata_key,
    worst_health,
)
from holdfast.shared.runtime._crashes import CrashHistory
from holdfast.shared.runtime.bus import Bus, BusStatistics

from ._context import ServiceContext
from ._ownership import HostOwnership

_NOT_CONNECTED: Final = "not connected to NATS"
_STORE_ADVICE: Final = (
    "free space on its disk, then restart the NATS server (`holdfast up` and holdfast-nats.service restart it by "
    "themselves)"
)


class HostOwnershipRole(StrEnum):
    """The role of this process for a host."""

    UNKNOWN = "unknown"  # the owner is not known at the moment
    STANDBY = "standby"  # another instance owns the host
    OWNER = "owner"
    SERVING = "serving"  # the service needs no ownership, because each host runs exactly one


class ServedHostStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one host in this process."""

    role: HostOwnershipRole
    owner: str | None = None
    waiting: str | None = None  # why it is not ready; None if it is, and for a standby


class ReadinessReport(msgspec.Struct, frozen=True, kw_only=True):
    """The body of /readyz. `reasons` lists why the service is not ready, and is empty if it is."""

    ready: bool
    service: str
    instance: str
    bus: bool
    hosts: Mapping[str, ServedHostStatus]
    reasons: tuple[str, ...]
    health: Health = Health.UNKNOWN  # the worst of all hosts; a service that is ready may be degraded
    problems: tuple[Assessment, ...] = ()  # the components that are not healthy


def not_ready_reasons(hosts: Mapping[str, ServedHostStatus], *, bus: bool, stopping: bool) -> tuple[str, ...]:
    """Return the reasons why a process is not ready; none if it is."""
    reasons = []
    if stopping:
        reasons.append("the service is stopping")
    if not bus:
        reasons.append(_NOT_CONNECTED)
    for name, host in hosts.items():
        if (reason := _host_obstacle(host)) is not None:
            reasons.append(f"{name}: {reason}")
    return tuple(reasons)


def _host_obstacle(host: ServedHostStatus) -> str | None:
    return host.waiting or ("the owner of the host is not known" if host.role is HostOwnershipRole.UNKNOWN else None)


def _describe_denials(bus: BusStatistics | None) -> str:
    if bus is None or not bus.denied_subscriptions:
        return ""
    return (
        f"its NATS permissions lack {', '.join(bus.denied_subscriptions)}, so it receives nothing there; run "
        "`holdfast keys init DIR --if-missing` of this release on the NATS server's keys, and restart that server"
    )


def assess_nats(bus: BusStatistics | None, store_error: str) -> Assessment:
    """Return the health of NATS as one service observes it. `bus` is None before the first connection."""
    if bus is None or not bus.connected:
        return Assessment(NATS_COMPONENT, Health.FAILED, _NOT_CONNECTED)
    if store_error:
        return Assessment(NATS_COMPONENT, Health.FAILED, f"cannot store records ({store_error}); {_STORE_ADVICE}")
    if bus.server_disk_full:
        reason = "its disk is full; recovery stops when the reserve is used up, so free space now"
        return Assessment(NATS_COMPONENT, Health.DEGRADED, reason)
    if bus.event_error:
        reason = f"cannot store events ({bus.event_error}), so the history is incomplete; {_STORE_ADVICE}"
        return Assessment(NATS_COMPONENT, Health.DEGRADED, reason)
    return Assessment(NATS_COMPONENT, Health.HEALTHY)


class ServedHost:
    """The state of one of this process's hosts, across periods of ownership."""

    def __init__(self, *, needs_ownership: bool) -> None:
        self._needs_ownership = needs_ownership
        self.ownership: HostOwnership | None = None  # the latest
        self.context: ServiceContext | None = None  # while a runner runs
        self.was_ready = False  # any runner, at least once
        self.crashes: CrashHistory | None = None  # of all its runners; None until the first starts

    def on_runner_ended(self) -> None:
        """Record that the host's runner has ended."""
        self.was_ready = self.was_ready or (self.context is not None and self.context.was_ready)
        self.context = None

    @property
    def store_error(self) -> str:
        """Why NATS rejects this instance's records; empty if it does not."""
        return "" if self.ownership is None else self.ownership.store_error

    @property
    def ledger_health(self) -> Assessment | None:
        """The health of the ledger; None if the service has none."""
        return None if self.context is None else self.context.ledger_health

    def health(self) -> ServedHostStatus:
        """Return the host's current role and readiness."""
        waiting = "not being served yet" if self.context is None else self.context.not_ready_reason
        if self.store_error:
            waiting = "cannot write its records to NATS"
        elif self.ledger_health is not None and self.ledger_health.health is Health.FAILED:
            waiting = "cannot write the ledger"
        elif self.crashes is not None:
            waiting = self.crashes.describe_repeated_crash() or waiting
        if not self._needs_ownership:
            return ServedHostStatus(role=HostOwnershipRole.SERVING, waiting=waiting)
        ownership = self.ownership
        if ownership is not None and ownership.is_held:
            return ServedHostStatus(role=HostOwnershipRole.OWNER, owner=ownership.owner, waiting=waiting)
        if ownership is not None and ownership.observed_owner is not None and not self.store_error:
            return ServedHostStatus(role=HostOwnershipRole.STANDBY, owner=ownership.observed_owner)
        return ServedHostStatus(role=HostOwnershipRole.UNKNOWN, waiting=waiting if self.store_error else None)


def make_unique_name(instance: str) -> str:
    """Return this process's name. Replicas of a container share `instance` and their pid, but not their host name."""
    return re.sub(r"[^\w-]", "-", f"{instance}-{socket.gethostname()}-{os.getpid()}", flags=re.ASCII)


class ProcessHealth:
    """The health of one process. Its `ServiceProcess` keeps the attributes up to date."""

    def __init__(self, service: str, instance: str) -> None:
        self.bus: Bus | None = None  # None before the first connection, and after it is closed
        self.hosts: dict[str, ServedHost] = {}
        self.stopping = False
        self._service = service
        self._instance = instance
        self.unique_name = make_unique_name(instance)

    def readiness(self) -> ReadinessReport:
        """Compute the current readiness."""
        hosts = {name: served.health() for name, served in self.hosts.items()}
        bus = self.bus is not None and self.bus.statistics().connected
        reasons = not_ready_reasons(hosts, bus=bus, stopping=self.stopping)
        assessments = dict.fromkeys(item for name in self.hosts for item in self.assess(name).assessments)
        return ReadinessReport(
            ready=not reasons,
            service=self._service,
            instance=self._instance,
            bus=bus,
            hosts=hosts,
            reasons=reasons,
            health=Health.FAILED if reasons else worst_health([Health.HEALTHY, *(item.health for item in assessments)]),
            problems=tuple(item for item in assessments if item.health is not Health.HEALTHY),
        )

    def assess(self, host: str) -> InstanceHealth:
        """Return the current health of this instance for one host, and of the stores that it writes to."""
        served = self.hosts[host]
        bus = None if self.bus is None else self.bus.statistics()
        state = served.health()
        process_obstacles = not_ready_reasons({}, bus=bus is not None and bus.connected, stopping=self.stopping)
        reason = next(iter(process_obstacles), None) or _host_obstacle(state)
        own_degradation = "" if served.context is None else served.context.describe_degradation()
        degradation = "; ".join(filter(None, (own_degradation, _describe_denials(bus))))
        if reason:
            health = Health.FAILED
        elif degradation:
            health = Health.DEGRADED
        else:
            health = Health.HEALTHY
        own = Assessment(self._service, health, reason or degradation)
        ledger = () if served.ledger_health is None else (served.ledger_health,)
        return InstanceHealth(
            state.role is HostOwnershipRole.STANDBY, (own, assess_nats(bus, served.store_error), *ledger)
        )

    def ping_metadata(self) -> dict[str, str]:
        """Return the health for each host, in the form that a reply to a ping carries."""
        health = {health_metadata_key(host): msgspec.json.encode(self.assess(host)).decode() for host in self.hosts}
        return health | {UNIQUE_NAME_METADATA_KEY: self.unique_name}

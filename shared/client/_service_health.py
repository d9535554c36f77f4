"""Assess the health of a service from the reports of its instances. No I/O."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from holdfast.shared.health import NOT_RESPONDING, Health, InstanceHealth, health_rank, worst_assessment


class PingedInstance(NamedTuple):
    """An instance that has replied to a ping. `health` is None if it reports none."""

    version: str
    health: InstanceHealth | None
    unique_name: str = ""
    has_duplicate_name: bool = False  # another process has this instance name, and is more likely to be active


def name_instances(service: str, replies: Iterable[tuple[str, PingedInstance]]) -> dict[str, PingedInstance]:
    """Return the processes by name. Of those that share one, the active one keeps it, and the others get their own."""

    def rank(reply: tuple[str, PingedInstance]) -> tuple[bool, int, str]:
        health, _ = evaluate_service(service, None, dict([reply]))
        return bool(reply[1].health and reply[1].health.is_standby), health_rank(health), reply[1].unique_name

    instances: dict[str, PingedInstance] = {}
    for name, instance in sorted(replies, key=rank):
        if instance.unique_name not in {instances.setdefault(name, instance).unique_name, ""}:
            instances[instance.unique_name] = instance._replace(has_duplicate_name=True)
    return {name: instances[name] for name in sorted(instances)}


def evaluate_service(service: str, owner: str | None, instances: Mapping[str, PingedInstance]) -> tuple[Health, str]:
    """Return a service's health and the reason. `owner`: the instance that its ownership record names, if any."""
    if not instances:
        return Health.FAILED, NOT_RESPONDING
    active = [
        instance
        for name, instance in instances.items()
        if name == owner or not (owner in instances or instance.has_duplicate_name)
        if instance.health is None or not instance.health.is_standby
    ]
    if not active:
        return Health.FAILED, f"no instance is active; waiting for {', '.join(instances)} to take over"
    reports = [
        item
        for instance in active
        if instance.health
        for item in instance.health.assessments
        if item.component == service
    ]
    if not reports:
        return Health.UNKNOWN, "running, but it does not report its health"
    worst = worst_assessment(reports)
    return worst.health, worst.reason

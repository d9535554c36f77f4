"""Assess the health of a service from the reports of its instances. No I/O."""

from collections.abc import Mapping
from typing import NamedTuple

from holdfast.shared.health import NOT_RESPONDING, Health, InstanceHealth, worst_assessment


class PingedInstance(NamedTuple):
    """An instance that has replied to a ping. `health` is None if it reports none, as releases before 0.3.0."""

    version: str
    health: InstanceHealth | None


def evaluate_service(service: str, owner: str | None, instances: Mapping[str, PingedInstance]) -> tuple[Health, str]:
    """Return a service's health and the reason. `owner`: the instance that its ownership record names, if any."""
    if not instances:
        return Health.FAILED, NOT_RESPONDING
    active = [
        instance
        for name, instance in instances.items()
        if name == owner or owner not in instances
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
        return Health.UNKNOWN, f"running, but release {active[0].version} does not report its health"
    worst = worst_assessment(reports)
    return worst.health, worst.reason

"""Test that the banner is healthy only on current, positive evidence."""

import pytest

from holdfast.services.page.host_view import HostObservations, build_host_view
from holdfast.shared.health import Assessment, Health, describe_dead_service
from tests.unit.page.rows import assess, make_row

FABRIC = Assessment("fabric", Health.HEALTHY)
DEAD_COORDINATOR = Assessment("coordinator", Health.FAILED, "not responding")


@pytest.mark.parametrize(
    ("changes", "health", "components", "is_stale"),
    [
        ({}, Health.HEALTHY, [], False),
        ({"services": ()}, Health.UNKNOWN, ["Services", "Ports"], True),
        ({"services": (FABRIC, DEAD_COORDINATOR)}, Health.FAILED, ["coordinator"], False),
        ({"services": (Assessment("fabric", Health.FAILED, "frozen"),)}, Health.FAILED, ["fabric", "Ports"], True),
        ({"device_problems": assess(up=False).problems}, Health.FAILED, ["Slot 4"], False),
        ({"ports_error": "timeout"}, Health.UNKNOWN, ["Ports"], True),
        ({"events_error": "timeout"}, Health.UNKNOWN, ["Events"], False),
    ],
)
def test_banner_has_the_worst_state_and_names_its_causes(changes, health, components, is_stale):
    observed = {"services": (FABRIC,), "ports": [make_row()], "ports_error": None} | changes
    view = build_host_view(HostObservations(host="lab", **observed))
    assert (view.health, [problem.component for problem in view.problems]) == (health, components)
    assert (view.stale_reason is not None) == is_stale


def test_fabric_is_not_blamed_before_the_services_are_checked():
    assert build_host_view(HostObservations(host="lab", ports_error=None)).stale_reason == "not checked yet"


def test_banner_gives_the_advice_of_doctor_for_a_dead_service():
    observed = HostObservations(host="lab", services=(FABRIC, DEAD_COORDINATOR), dead_services=["coordinator"])
    assert (
        build_host_view(observed).problems[0].reason
        == describe_dead_service("coordinator") + " (log in to host lab for this)"
    )


@pytest.mark.parametrize(
    ("observed", "is_loading"),
    [
        ({}, True),
        ({"ports_error": None}, True),
        ({"services": [Assessment("fabric", Health.HEALTHY, "")]}, True),
        ({"services": [Assessment("fabric", Health.HEALTHY, "")], "ports_error": None}, False),
        ({"services": [Assessment("aer", Health.FAILED, "does not respond")]}, False),
        ({"ports_error": "no reply"}, False),
        ({"events_error": "no reply"}, False),
    ],
)
def test_a_host_is_loading_until_it_is_read_or_has_a_problem(observed, is_loading):
    assert build_host_view(HostObservations(host="lab", **observed)).is_loading == is_loading

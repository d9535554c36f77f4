"""The health of services, from what was observed."""

import pytest

from holdfast.shared.client._service_health import PingedInstance, evaluate_service, name_instances
from holdfast.shared.client._services import _needed_services
from holdfast.shared.health import Assessment, Health, InstanceHealth
from holdfast.shared.pcie import Topology
from holdfast.shared.protocol.fabric import HostTopology, Mode
from holdfast.shared.protocol.routes import REAL_HOST_SERVICES


def instance(health=Health.HEALTHY, *, is_standby=False):
    return PingedInstance("0.3.0", InstanceHealth(is_standby, (Assessment("aer", health),)))


@pytest.mark.parametrize(
    ("instances", "health"),
    [
        ({}, Health.FAILED),
        ({"one": instance()}, Health.HEALTHY),
        ({"one": instance(Health.FAILED), "two": instance(is_standby=True)}, Health.FAILED),
        ({"one": instance(), "two": instance(Health.FAILED)}, Health.HEALTHY),
        ({"two": instance(is_standby=True)}, Health.FAILED),
        ({"one": instance(is_standby=True)}, Health.FAILED),  # restarted under the same name
        ({"one": PingedInstance("0.2.0", None)}, Health.UNKNOWN),
    ],
)
def test_service_has_the_health_of_its_active_instance(instances, health):
    assert evaluate_service("aer", "one", instances)[0] is health


@pytest.mark.parametrize(
    ("mode", "needed"), [(Mode.OWN, {"aer", "dpc", "hotplug"}), (Mode.PROTECT, {"hotplug"}), (Mode.GUARD, set())]
)
def test_mode_determines_the_needed_services(mode, needed):
    host = HostTopology(topology=Topology(owned_ports=()), mode=mode, kernel_release="6.1.0")
    assert _needed_services(host, has_kernel_service=False) == REAL_HOST_SERVICES | needed


@pytest.mark.parametrize("other", [instance(is_standby=True), instance(Health.FAILED)], ids=["standby", "starting"])
@pytest.mark.parametrize("owner", ["aer", None])
@pytest.mark.parametrize("names", ["ab", "ba"])
def test_a_second_process_with_the_same_name_does_not_fail_its_service(other, owner, names):
    replies = [("aer", item._replace(unique_name=name)) for item, name in zip((instance(), other), names, strict=True)]
    for order in (replies * 2, replies[::-1]):
        instances = name_instances("aer", order)
        assert {*instances} == {"aer", names[1]}
        assert evaluate_service("aer", owner, instances)[0] is Health.HEALTHY

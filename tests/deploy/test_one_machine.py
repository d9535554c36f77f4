"""One command starts everything, and no later failure loses a device or leaves a slot masked."""

import signal
from functools import partial
from typing import Any, Final

import pytest

from tests.deploy import engine
from tests.deploy.conftest import Deployments
from tests.deploy.deployment import Deployment
from tests.deploy.host import CARD, DRIVER_DELAY_S, PORT, Host, now

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(900)]

TERMINATED: Final = 128 + signal.SIGTERM
SERVICES: Final = ("aer", "coordinator", "dpc", "fabric", "hotplug", "machine")


@pytest.fixture
def host(lab: Deployment) -> Host:
    return Host(lab)


def test_everything_becomes_healthy(lab: Deployment, host: Host) -> None:
    assert lab.services() == (*SERVICES, "nats", "page")
    host.run("doctor")


def test_p3_contained_error_is_recovered_and_logged_with_its_lease(lab: Deployment, host: Host) -> None:
    before = host.generations()
    lease = host.trigger_dpc()
    outcome = host.wait_for_recovery(lease).outcome
    assert all(function in outcome for function in CARD)
    assert host.generations() == before
    assert host.masked_ports() == []
    for service in ("fabric", "coordinator"):
        assert lab.eventually(partial(log_lines_for_lease, lab, service, lease), f"{service} logs {lease}")
    assert "coordinator" in host.run("logs", lease)


def log_lines_for_lease(deployment: Deployment, service: str, lease: str) -> list[dict[str, Any]] | None:
    """Return the lines of `docker-compose logs` of a service that name a lease."""
    return [line for line in deployment.log(service) if line.get("lease") == lease] or None


def test_p2_a_coordinator_killed_in_the_middle_of_a_recovery_leaves_no_mask(lab: Deployment, host: Host) -> None:
    before = host.generations()
    lease = host.trigger_dpc(driver_s=DRIVER_DELAY_S)
    assert host.masked_ports() == [PORT]
    killed = now()
    lab.compose("kill", "-s", "SIGKILL", "coordinator")
    assert lab.state("coordinator")["ExitCode"] == 137
    lab.compose("start", "coordinator")
    assert host.wait_for_recovery(lease).ended > killed
    assert host.masked_ports() == []
    assert host.generations() == before
    lab.wait_until_healthy("coordinator")
    host.run("doctor")


def test_service_stopped_during_startup_exits_without_being_killed(deploy: Deployments) -> None:
    """It may not have installed its handler yet, without which a container's first process ignores SIGTERM."""
    deployment = deploy("compose.yaml")
    deployment.compose("up", "--no-start", "--no-deps", "hotplug")
    started = deployment.container("hotplug")
    engine.docker("start", started)
    engine.docker("stop", started)
    assert deployment.state("hotplug")["ExitCode"] in {0, TERMINATED}


def test_all_services_stop_gracefully_with_exit_code_0(lab: Deployment) -> None:
    """The exit codes are read after `stop`, because `down` also removes the containers."""
    lab.compose("stop")
    exit_codes = {service: lab.state(service)["ExitCode"] for service in lab.services()}
    assert exit_codes == dict.fromkeys(lab.services(), 0)
    assert {line["event"] for line in lab.log("coordinator")} >= {"stopping", "stopped"}

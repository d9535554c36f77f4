"""Each bad input is reported by name, has its own exit code, and leaves nothing half started."""

import shutil
import socket
import time
from pathlib import Path

import pytest

from tests.deploy.conftest import Deployments, make_keys
from tests.deploy.deployment import Deployment

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def bus(deploy: Deployments) -> Deployment:
    """A deployment in which only NATS runs."""
    deployment = deploy("compose.yaml")
    deployment.compose("up", "-d", "nats")
    deployment.wait_until_healthy("nats")
    return deployment


def run_service(deployment: Deployment, service: str, *options: str) -> tuple[int, str]:
    """Run a service with options of `compose run` until it exits, and return its exit code and output."""
    return deployment.try_compose("run", "--rm", "--no-deps", "-T", *options, service)


@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ("HOLDFAST_LEASE_SILENCE_S=5", "HOLDFAST_LEASE_SILENCE_S"),
        ("HOLDFAST_OWNER_S=0.01", "HOLDFAST_OWNER_S"),
        ("HOLDFAST_TLS=maybe", "HOLDFAST_TLS"),
    ],
)
def test_a_bad_setting_is_named(bus: Deployment, setting: str, named: str) -> None:
    code, output = run_service(bus, "hotplug", "-e", setting)
    assert code == 2, output
    assert named in output


def test_a_missing_credential_is_named(bus: Deployment) -> None:
    code, output = run_service(bus, "hotplug", "-e", "HOLDFAST_NATS_CREDENTIAL=/run/secrets/none")
    assert code == 77, output
    assert "/run/secrets/none" in output


def test_a_server_of_another_authority_is_not_trusted(bus: Deployment, tmp_path: Path) -> None:
    make_keys(tmp_path / "other")
    other = tmp_path / "other" / "ca.pem"
    code, output = run_service(bus, "hotplug", "-v", f"{other}:/other.pem:ro", "-e", "HOLDFAST_NATS_CA=/other.pem")
    assert code == 76, output
    assert "/other.pem" in output


def test_unwritable_ledger_volume_is_named(bus: Deployment, tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    code, output = run_service(bus, "fabric", "-v", f"{tmp_path}:/elsewhere", "-e", "HOLDFAST_LEDGER=/elsewhere/ledger")
    assert code == 74, output
    assert "/elsewhere" in output


def test_unavailable_health_address_is_named(bus: Deployment) -> None:
    code, output = run_service(bus, "hotplug", "-e", "HOLDFAST_HEALTH=203.0.113.1:9462")
    assert code == 71, output
    assert "203.0.113.1:9462" in output


def test_an_unreadable_credential_shows_as_a_container_that_does_not_run(
    deploy: Deployments, tmp_path: Path, keys: Path
) -> None:
    copied_keys = Path(shutil.copytree(keys, tmp_path / "keys"))
    (copied_keys / "hotplug.nk").chmod(0o600)
    deployment = deploy("compose.yaml", keys=copied_keys)
    deployment.compose("up", "-d", "--no-deps", "hotplug")

    def exit_code() -> int | None:
        state = deployment.state("hotplug")
        return state["ExitCode"] if state["Restarting"] else None  # restarts with increasing delays

    assert deployment.eventually(exit_code, "hotplug ends") == 77
    assert deployment.health("hotplug") != "healthy"
    assert "/run/secrets/credential" in deployment.compose("logs", "--no-color", "hotplug")


def test_a_published_port_in_use_stops_compose_and_is_named(deploy: Deployments) -> None:
    deployment = deploy("compose.yaml")
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", int(deployment.environment["HOLDFAST_PORT"])))
        taken.listen()
        code, output = deployment.try_compose("up", "-d")
    assert code != 0
    assert deployment.environment["HOLDFAST_PORT"] in output
    assert not [service for service in deployment.services() if deployment.state(service)["Running"]]
    deployment.compose("up", "-d", "machine")  # the port is free now
    deployment.wait_until_healthy("machine")


def test_cluster_without_keys_does_not_start_and_no_directory_is_made_in_their_place(
    deploy: Deployments, tmp_path: Path
) -> None:
    deployment = deploy("compose.cluster.yaml", servers=3, keys=tmp_path / "none")
    code, output = deployment.try_compose("up", "-d")
    assert code != 0
    assert str(tmp_path / "none") in output
    assert not (tmp_path / "none").exists()


def test_each_service_reports_a_killed_nats_without_errors_of_asyncio(deploy: Deployments) -> None:
    deployment = deploy("compose.yaml")
    deployment.up()
    starts = {service: len(deployment.log(service)) for service in ("fabric", "coordinator", "hotplug", "aer", "dpc")}
    deployment.compose("kill", "nats")
    time.sleep(25)  # for several attempts to resolve its name
    for service, start in starts.items():
        events = [line["event"] for line in deployment.log(service)[start:] if line["level"] in {"warning", "error"}]
        assert (events.count("cannot connect to NATS, retrying"), "never retrieved" in str(events)) == (1, False), (
            events
        )

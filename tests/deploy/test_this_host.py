"""Observe the real host from containers. Its kernel drives the ports, and nothing is written."""

from pathlib import Path

import pytest

from tests.deploy.conftest import THIS_HOST, Deployments
from tests.deploy.host import Host

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(900)]


@pytest.mark.skipif(not Path("/sys/bus/pci/devices").is_dir(), reason="this host has no PCI")
def test_functions_of_this_host_are_listed_and_doctor_passes(deploy: Deployments) -> None:
    deployment = deploy("compose.host.yaml", HOLDFAST_HOST=THIS_HOST)
    deployment.up()
    host = Host(deployment, THIS_HOST)
    assert deployment.services() == ("coordinator", "fabric", "kernel", "monitor", "nats", "page")
    (functions,) = host.run_json("topology")
    addresses = {function["address"] for function in functions}
    assert addresses == {file.name for file in Path("/sys/bus/pci/devices").iterdir()}
    checks = host.run_json("doctor")
    assert {check["grade"] for check in checks} == {"ok"}, checks

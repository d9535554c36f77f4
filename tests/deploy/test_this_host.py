"""Observe the real host from containers. Its kernel drives the ports, and nothing is written."""

import os
import urllib.request
from pathlib import Path

import pytest

from holdfast.services.fabric.linux.protect import standby
from holdfast.services.fabric.linux.protect.orders import STATUS_FILE_NAME
from tests.deploy import engine
from tests.deploy.conftest import THIS_HOST, Deployments, _free_port
from tests.deploy.host import Host
from tests.unit.fabric.fake_hardware import ROOT
from tests.unit.fabric.linux_tree import PCIEHP_BIND, LinuxTree, populate_slot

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


def test_fabric_gets_the_ports_for_injection(deploy: Deployments) -> None:
    deployment = deploy("compose.host.yaml", HOLDFAST_HOST=THIS_HOST, HOLDFAST_INJECT="0000:00:08.0")
    deployment.compose("up", "--no-start", "--no-deps", "fabric")
    assert "HOLDFAST_INJECT=0000:00:08.0" in engine.inspect(deployment.container("fabric"))["Config"]["Env"]


# The slot does not exist, and the run directory is the container's own, so the watchdog only reads.
START_WATCHDOG = """
import pathlib, time
from holdfast.services.fabric.linux.protect.watchdog_control import WatchdogController
controller = WatchdogController(pathlib.Path("/tmp"), pathlib.Path("/"))
controller.arm(["ffff:ff:1f.7"], 60, {})
while not any(controller.status):
    time.sleep(0.1)
    controller.renew(60)
print(controller.status)
controller.arm([], 60, {})
"""


def test_p11_the_watchdog_can_lock_its_memory_in_the_container_of_the_fabric(deploy: Deployments) -> None:
    deployment = deploy("compose.host.yaml", HOLDFAST_HOST=THIS_HOST)
    output = deployment.compose("run", "--rm", "--no-deps", "-T", "fabric", "python", "-c", START_WATCHDOG)
    assert "is_running=True, defect=''" in output, output


# Files stand in for sysfs, because a test may not take a slot of this host from its pciehp.
PROTECT_SLOT = f"""
import pathlib, time
from holdfast.services.fabric.linux.protect.watchdog_control import WatchdogController
controller = WatchdogController(pathlib.Path("/host/run"), pathlib.Path("/host"))
controller.arm(["{ROOT}"], 5, {{}})
while True:
    time.sleep(0.1)
    controller.renew(5)
"""


def test_slots_return_to_pciehp_if_the_container_of_the_fabric_is_killed(deploy: Deployments, tmp_path: Path) -> None:
    populate_slot(LinuxTree(tmp_path))
    (tmp_path / "run").mkdir()
    deployment = deploy("compose.host.yaml", HOLDFAST_HOST=THIS_HOST, COMPOSE_PROFILES="protect")
    run = ("run", "-d", "--no-deps", "-v", f"{tmp_path}:/host")
    fabric = f"holdfast-test-fabric-{os.getpid()}"
    deployment.compose(*run, "--name", fabric, "fabric", "python", "-c", PROTECT_SLOT)
    deployment.compose(*run, "watchdog", "python", "-m", standby.__name__, "/host/run", "/host")
    deployment.eventually(lambda: (tmp_path / "run" / STATUS_FILE_NAME).exists() or None, "the first watchdog runs")
    assert not (tmp_path / PCIEHP_BIND).read_text()
    engine.docker("kill", fabric)
    assert str(ROOT) in deployment.eventually(lambda: (tmp_path / PCIEHP_BIND).read_text() or None, "pciehp is bound")
    assert not engine.inspect(fabric)["State"]["Running"]


def test_monitor_serves_and_is_probed_at_the_configured_address(deploy: Deployments) -> None:
    metrics, source = (f"127.0.0.1:{_free_port()}" for _ in range(2))
    settings = {"HOLDFAST_METRICS": metrics, "HOLDFAST_METRICS_SOURCES": f"fabric={source}"}
    deployment = deploy("compose.host.yaml", HOLDFAST_HOST=THIS_HOST, **settings)
    deployment.compose("up", "-d", "--no-deps", "nats", "monitor")

    def has_answered() -> bool | None:  # without a fabric it is not ready
        checks = deployment.state("monitor")["Health"]["Log"]
        return any('"service":"monitor"' in check["Output"] for check in checks) or None

    deployment.eventually(has_answered, "the monitor answers its health check")
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{metrics}/metrics") as reply:
        assert source in reply.read().decode()

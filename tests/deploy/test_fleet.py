"""`deploy/compose fleet`: three hosts join a hub, recover without it, and are still joined after a restart."""

import base64
import json
import os
import subprocess
import urllib.request

import pytest

from tests.deploy import engine
from tests.deploy.conftest import _free_port
from tests.deploy.deployment import DEPLOY, UP_TIMEOUT_S, Deployment

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(900)]

HOSTS = ("host-1", "host-2", "host-3")
RECOVERY_ON_THE_HUB_S = 180.0  # JetStream retries a source at least every two minutes


class ComposeFleet(Deployment):
    """The project that the script starts."""

    def script(self, *arguments, check=True):
        command = (DEPLOY / "compose", "fleet", *arguments)
        completed = subprocess.run(
            command, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=UP_TIMEOUT_S, check=False,
        )  # fmt: skip
        assert completed.returncode == 0 or not check, completed.stderr + self.compose("logs", "--tail", "10")
        return completed.stdout

    def on_hub(self, *arguments):
        return self.script("run", "--rm", "-T", "holdfast", *arguments, check=False)

    def wait_for_healthy_hosts(self):
        def are_healthy():
            rows = map(json.loads, self.on_hub("hosts", "--json").splitlines())
            return {row["host"]: row["health"] for row in rows} == dict.fromkeys(HOSTS, "healthy") or None

        self.eventually(are_healthy, "three healthy hosts")


@pytest.fixture(scope="module")
def fleet(variables, keys, image):
    name = f"holdfast-test-{os.getpid()}"
    settings = {"HOLDFAST_IMAGE": image, "HOLDFAST_PAGE_PORT": str(_free_port()), "COMPOSE_PROJECT_NAME": name}
    fleet = ComposeFleet("compose.fleet.yaml", f"{name}-fleet", keys, variables | settings, ports=())
    try:
        assert "The fleet is up" in fleet.script("up")
        yield fleet
    finally:
        fleet.remove()


def test_hub_and_its_web_ui_list_three_healthy_hosts(fleet):
    fleet.wait_for_healthy_hosts()
    password = fleet.execute("page", "cat", "/hub/config/page.password").strip()
    request = urllib.request.Request(
        f"http://127.0.0.1:{fleet.environment['HOLDFAST_PAGE_PORT']}/events",
        headers={"Authorization": f"Basic {base64.b64encode(f':{password}'.encode()).decode()}"},
    )
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as stream:
        update = json.loads(next(line for line in stream if b"summary//" in line).removeprefix(b"data:"))
    assert {f"summary//{host}" for host in HOSTS} <= update["changed"].keys()


def test_host_recovers_while_the_hub_is_stopped_and_the_hub_gets_its_events(fleet):
    fleet.script("stop", "hub")
    keys = "/var/lib/holdfast/keys"
    settings = ("NATS_URL=tls://nats-2:4222", f"NATS_CREDENTIAL={keys}/operator.nk", f"NATS_CA={keys}/ca.pem")
    local = ("env", *(f"HOLDFAST_{setting}" for setting in settings), "holdfast")
    fleet.execute("host-2", *local, "inject", "dpc", "slot:41", "--host", "host-2")
    fleet.eventually(lambda: "device.kept" in fleet.compose("logs", "host-2") or None, "the recovery")
    engine.docker("start", fleet.container("hub"))

    def count_recoveries():
        return fleet.on_hub("history", "--host", "host-2", "--json").count('"what":"recovery.closed"') or None

    assert fleet.eventually(count_recoveries, "the recovery on the hub", RECOVERY_ON_THE_HUB_S) == 1


def test_up_can_be_repeated_and_keeps_the_keys_after_down(fleet):
    ca = fleet.execute("host-1", "cat", "/var/lib/holdfast/keys/ca.pem")
    fleet.script("up")
    fleet.script("stop", "host-1")
    assert fleet.state("host-1")["ExitCode"] == 0
    fleet.script("down")
    assert fleet.services() == ()
    fleet.script("up")
    assert fleet.execute("host-1", "cat", "/var/lib/holdfast/keys/ca.pem") == ca
    assert "healthy" in fleet.on_hub("doctor", "--host", "host-1")
    fleet.wait_for_healthy_hosts()

"""The profile `observability` gives a real Prometheus everything that the alerts need."""

import json
import re
import urllib.parse
import urllib.request

import pytest

from tests.deploy import engine, standins
from tests.deploy.conftest import _free_port
from tests.deploy.deployment import DEPLOY
from tests.deploy.host import Host

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(900)]

RULES = re.sub(r"(?m)^ *#.*", "", (DEPLOY / "observability/alerts.yml").read_text())


@pytest.mark.parametrize(
    ("file", "servers", "targets", "hosts"),
    [
        ("compose.yaml", 1, "targets.yml", ["lab"]),
        ("compose.cluster.yaml", 3, "targets.cluster.yml", ["host-a", "host-b"]),
    ],
    ids=["one machine", "cluster"],
)
def test_every_metric_of_a_rule_is_scraped_and_an_unstable_card_alerts(deploy, file, servers, targets, hosts):
    port = _free_port()
    variables = {"COMPOSE_PROFILES": "observability", "PROMETHEUS_PORT": str(port), **standins.prometheus_variables()}
    stack = deploy(file, servers=servers, **variables)

    def get(path):
        with urllib.request.urlopen(
            f"http://127.0.0.1:{port}/api/v1/{path}", timeout=engine.COMMAND_TIMEOUT_S
        ) as reply:
            return json.load(reply)["data"]

    def query(expression):
        return [series["metric"] for series in get(f"query?query={urllib.parse.quote(expression)}")["result"]] or None

    try:
        services = set(stack.compose("config", "--services").split()) - {"grafana", "holdfast", "keys"}
        stack.compose("up", "-d", *services)
        stack.wait_until_healthy(*services - {"prometheus"})
        count = len(re.findall(r':\d+"', (DEPLOY / "observability" / targets).read_text()))
        stack.eventually(lambda: query(f"count(up == 1) == {count}"), "every target")
        # A metric without a sample is known by its type.
        exported = {entry["metric"].removesuffix("_total") for entry in get("targets/metadata")}
        used = {name.removesuffix("_total") for name in re.findall(r"\bholdfast_\w+", RULES)}
        assert len(used) > 20
        assert used - exported == set()
        assert query(f'count(holdfast_bus_connected{{service="machine"}}) == {len(hosts)}')
        healthy = f'count(holdfast_pcie_health{{state="healthy"}} == 1) == {len(hosts)}'
        stack.eventually(lambda: query(healthy), healthy, 120)

        for _ in range(3):
            (host := Host(stack, hosts[-1])).wait_for_recovery(host.trigger_dpc())
        firing = f'ALERTS{{alertname="HoldfastDeviceUnstable", alertstate="firing", host="{host.name}"}}'
        stack.eventually(lambda: query(firing), firing)
        degraded = f'ALERTS{{alertname="HoldfastCheckNotHealthy", alertstate="firing", host="{host.name}"}}'
        stack.eventually(lambda: query(degraded), degraded, 120)
    finally:
        stack.remove()

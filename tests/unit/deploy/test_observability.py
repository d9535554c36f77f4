"""The alert rules in deploy/observability fire when they should, and every query uses existing metrics and labels."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from prometheus_client.parser import text_string_to_metric_families

from holdfast.services.console.check.textfile import write_metrics
from holdfast.services.monitor.merge import (
    HOST_HEALTH_METRIC,
    HUB_METRIC,
    SERVICE_UP_METRIC,
    SWITCH_METRIC,
    UNSTABLE_METRIC,
)
from holdfast.shared.protocol.routes import SERVICE_USERS, SIMULATOR_SERVICES
from holdfast.shared.runtime.metrics import Metrics
from holdfast.shared.runtime.metrics import _gauges as gauges
from holdfast.shared.runtime.metrics._counters import (
    ERRORS_METRIC,
    EVENT_COUNTER_SPECS,
    EVENTS_METRIC,
    RECOVERY_DURATION_HISTOGRAM,
)

pytestmark = pytest.mark.system

ROOT: Final = Path(__file__).parents[3]
OBSERVABILITY: Final = ROOT / "deploy/observability"
DASHBOARD: Final = OBSERVABILITY / "grafana/dashboards/holdfast.json"
ALERTS: Final = OBSERVABILITY / "alerts.yml"

# Labels that Prometheus adds, or that only its own series have.
_PROMETHEUS_LABELS: Final = frozenset({"job", "instance", "le", "alertname", "alertstate"})
_RULE_LABELS: Final = frozenset({"address", "device"})  # which the rules derive from others
_VARIABLES: Final = {"$__rate_interval": "1m", "$__range": "1h", "$host": ".*"}
_COLUMNS: Final = 24  # of Grafana's grid


def known_metrics() -> frozenset[str]:
    """Return the name of every sample that a service can export."""
    names = {"up", SERVICE_UP_METRIC, HOST_HEALTH_METRIC, HUB_METRIC, SWITCH_METRIC, UNSTABLE_METRIC}
    for service in SERVICE_USERS:
        body, _ = Metrics(service).render()
        for family in text_string_to_metric_families(body.decode()):
            suffixes = {"counter": ("_total",), "histogram": ("_bucket", "_sum", "_count")}.get(family.type, ("",))
            names |= {family.name + suffix for suffix in suffixes}
    return frozenset(names)


def known_labels() -> frozenset[str]:
    event_metrics = (*EVENT_COUNTER_SPECS, EVENTS_METRIC, RECOVERY_DURATION_HISTOGRAM, ERRORS_METRIC)
    labels = {name for measure in event_metrics for name in measure.label_names}
    labels |= {label for gauge in gauges.ALL_GAUGES for label in gauge.labels}
    labels |= {"slot", "kind", "period", "switch"}  # of the monitor, for an unstable card and a failed switch
    return frozenset(
        {*labels, *_PROMETHEUS_LABELS, *_RULE_LABELS, "service", "host", "state", "endpoint", "check", "source"}
    )


def dashboard() -> dict[str, Any]:
    document: dict[str, Any] = json.loads(DASHBOARD.read_text())
    return document


def panels() -> list[dict[str, Any]]:
    return [panel for panel in dashboard()["panels"] if panel["type"] != "row"]


def dashboard_expressions() -> Iterator[str]:
    for panel in panels():
        yield from (target["expr"] for target in panel["targets"])
    yield from (annotation["expr"] for annotation in dashboard()["annotations"]["list"])


def expand_variables(expression: str) -> str:
    for name, value in _VARIABLES.items():
        expression = expression.replace(name, value)
    assert "$" not in expression, f"a variable that is not there: {expression}"
    return expression


def alert_expressions() -> Iterator[str]:
    """Return the expressions, without a YAML parser: a rule's lines from `expr:` to the next key or rule."""
    text = ALERTS.read_text()
    yield from re.findall(r"expr: (?:\|\n)?((?:.|\n)*?)\n(?:\n|        (?:for|labels):)", text)


def alert_template_labels() -> frozenset[str]:
    return frozenset(re.findall(r"\$labels\.(\w+)", ALERTS.read_text()))


EXPRESSIONS: Final = (*dashboard_expressions(), *alert_expressions())


def promtool(*arguments: str | Path) -> None:
    program = shutil.which("promtool")
    if program is None:
        pytest.skip("promtool is not installed (it comes with Prometheus)")
    completed = subprocess.run(
        [program, *map(str, arguments)], check=False, capture_output=True, text=True, timeout=200, cwd=OBSERVABILITY
    )
    assert completed.returncode == 0, completed.stdout + completed.stderr


# --- Prometheus ---


def test_alert_rules_are_valid() -> None:
    promtool("check", "rules", "--lint-fatal", ALERTS)


def test_alert_rules_pass_their_promtool_tests() -> None:
    promtool("test", "rules", OBSERVABILITY / "alerts_test.yml")


def test_every_alert_has_a_firing_and_a_silent_test_case() -> None:
    """`exp_alerts: []` marks a case in which the alert stays silent."""
    cases = (OBSERVABILITY / "alerts_test.yml").read_text()
    for name in re.findall(r"alert: (\w+)", ALERTS.read_text()):
        expectations = re.findall(rf"alertname: {name}\b(?:.*\n)*?.*exp_alerts:(.*)", cases)
        assert any("[]" not in alerts for alerts in expectations), f"{name} never fires"
        assert any("[]" in alerts for alerts in expectations), f"{name} always fires"


def test_every_command_in_an_alert_names_its_host() -> None:
    text = " ".join(re.sub(r"(?m)^ *#.*", "", ALERTS.read_text()).split())
    commands = re.findall(r"`([^`]+)`( on \{\{ (?:or )?\$labels\.host)?", text)
    assert len(commands) > 15
    for command, place in commands:
        is_local = command.startswith(("journalctl", "systemctl", "holdfast check"))
        assert place if is_local else command.endswith("--host {{ $labels.host }}"), command


@pytest.mark.parametrize("name", ["prometheus.yml", "prometheus.up.yml"])
def test_prometheus_configuration_is_valid(name: str) -> None:
    promtool("check", "config", OBSERVABILITY / name)


@pytest.mark.parametrize("name", ["targets.yml", "targets.cluster.yml"])
def test_every_service_is_a_target(name: str) -> None:
    targets = (OBSERVABILITY / name).read_text()
    expected = {"page", "monitor", *map(str, SIMULATOR_SERVICES)} - {"machine"}  # the monitor includes that one
    assert set(re.findall(r"labels: {service: (\w+)", targets)) == expected


# --- Names ---


def test_expressions_were_found() -> None:
    assert len(EXPRESSIONS) > 30
    assert len(list(alert_expressions())) == len(re.findall("- (?:alert|record):", ALERTS.read_text()))


def test_expressions_use_only_existing_metrics_and_labels(tmp_path: Path) -> None:
    write_metrics(tmp_path, None, None)
    textfile = text_string_to_metric_families((tmp_path / "holdfast.prom").read_text())
    metrics, labels = known_metrics() | {family.name for family in textfile} | {"holdfast_pcie_trouble"}, known_labels()
    for expression in EXPRESSIONS:
        without_texts = re.sub(r'"[^"]*"', '""', expression)
        used = set(re.findall(r"\b(?:holdfast|process)_\w+|\bup\b", without_texts))
        assert used or re.search("ALERTS|holdfast:", without_texts), f"{expression} asks for nothing"
        assert all(f"record: {name}\n" in ALERTS.read_text() for name in re.findall(r"holdfast:[\w:]+", without_texts))
        assert used <= metrics, expression
        grouped = re.findall(r"\b(?:by|on|ignoring|without)\s*\(([^)]*)\)", without_texts)
        matched = re.findall(r"(\w+)\s*(?:=~|!~|!=|=)\s*\"", without_texts)
        assert {label.strip() for group in grouped for label in group.split(",")} | set(matched) <= {*labels, ""}


def test_an_alert_shows_only_labels_that_exist() -> None:
    assert alert_template_labels() <= known_labels()


def test_prometheus_can_read_every_expression_of_the_dashboard(tmp_path: Path) -> None:
    rules = [
        {"record": f"dashboard:{number}", "expr": expand_variables(expression)}
        for number, expression in enumerate(dashboard_expressions())
    ]
    file = tmp_path / "dashboard.yml"
    file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))  # JSON is YAML
    promtool("check", "rules", file)


# --- Grafana ---


def test_first_panel_has_one_row_for_each_unhealthy_host(tmp_path: Path) -> None:
    series = {
        # Through a monitor.
        'up{job="holdfast",instance="ok:1",host="ok",service="monitor"}': 1,
        'holdfast_host_health{host="ok",state="healthy"}': 1,
        'holdfast_health{host="ok",component="aer",state="failed"}': 0,
        'holdfast_service_up{host="ok",service="aer"}': 1,
        'holdfast_host_health{host="bad",state="failed",component="aer",reason="not running"}': 1,
        'holdfast_health{host="bad",component="NATS",state="failed"}': 1,
        'holdfast_health{host="bad",component="ledger",state="degraded"}': 1,
        'holdfast_service_up{host="bad",service="aer"}': 0,
        'holdfast_host_health{host="lagging",state="healthy"}': 1,
        'holdfast_service_up{host="lagging",service="dpc"}': 0,
        'up{job="holdfast",instance="off:1",host="off",service="monitor"}': 0,
        'up{job="holdfast",instance="unnamed:1"}': 0,
        'up{job="other",instance="other:1"}': 0,
        # With a target for each service.
        'up{job="holdfast",instance="aer:9463",service="aer"}': 0,
        'holdfast_health{host="old",service="aer",component="NATS",state="degraded"}': 1,
        'holdfast_health{host="old",service="dpc",component="NATS",state="degraded"}': 1,
        'holdfast_quarantined{host="held",port="p"}': 1,
        'holdfast_health{host="held",component="0000:01:00.0",state="failed"}': 1,
        # Causes, and the services that fail because of them.
        'up{job="holdfast",instance="f:1",host="no-fabric",service="fabric"}': 0,
        'holdfast_health{host="no-fabric",component="aer",state="failed"}': 1,
        'up{job="holdfast",instance="m:1",host="no-machine",service="machine"}': 0,
        'holdfast_health{host="no-machine",component="fabric",state="failed"}': 1,
        'holdfast_health{host="no-nats",component="aer",state="failed"}': 1,
        'holdfast_health{host="no-nats",component="NATS",state="failed"}': 1,
        'holdfast_health{host="only-aer",component="aer",state="failed"}': 1,
        'holdfast_health{host="only-aer",component="fabric",state="healthy"}': 1,
    }
    unread = 'reason="its metrics cannot be read"'
    rows = {
        '{host="bad",component="aer",reason="not running"}': 3,
        '{host="held",component="p",reason="quarantined"}': 3,
        f'{{host="lagging",component="dpc",{unread}}}': 2,
        f'{{host="off",component="monitor",{unread}}}': 2,
        f'{{host="unnamed:1",{unread}}}': 2,
        f'{{host="aer:9463",component="aer",{unread}}}': 2,
        '{host="old",component="NATS"}': 1,
        f'{{host="no-fabric",component="fabric",{unread}}}': 2,
        f'{{host="no-machine",component="machine",{unread}}}': 2,
        '{host="no-nats",component="NATS"}': 3,
        '{host="only-aer",component="aer"}': 3,
    }
    table = dashboard()["panels"][0]
    assert (table["type"], table["gridPos"]["y"]) == ("table", 0)
    assert_panels_show(tmp_path, series, [table], rows)
    assert_panels_show(tmp_path, {}, [table], {'{reason="Prometheus has no target in the job holdfast"}': 2})


def assert_panels_show(tmp_path: Path, series: dict[str, int], shown: list[Any], samples: dict[str, int]) -> None:
    expected = [{"labels": labels, "value": value} for labels, value in samples.items()]
    queries = [
        {"expr": expand_variables(panel["targets"][0]["expr"]), "eval_time": "0s", "exp_samples": expected}
        for panel in shown
    ]
    inputs = [{"series": name, "values": str(value)} for name, value in series.items()]
    case = {"interval": "1m", "input_series": inputs, "promql_expr_test": queries}
    (file := tmp_path / "panels.yml").write_text(json.dumps({"tests": [case]}))
    promtool("test", "rules", file)


def test_no_data_is_never_green() -> None:
    """Grafana gives a panel without a value the colour of its first threshold."""
    for panel in panels():
        defaults = panel["fieldConfig"]["defaults"]
        if panel["type"] in {"stat", "state-timeline"}:
            assert defaults["thresholds"]["steps"][0]["color"] != "green", panel["title"]
        if panel["type"] == "stat":
            assert defaults["noValue"] == "unknown", panel["title"]


def test_a_count_is_zero_only_if_every_host_was_read(tmp_path: Path) -> None:
    counts = [panel for panel in panels() if panel["type"] == "stat"]
    healthy = {
        'up{job="holdfast",host="a",service="monitor"}': 1,
        'holdfast_orphan_masks{host="a"}': 0,
        'holdfast_bus_connected{host="a"}': 1,
    }
    assert_panels_show(tmp_path, healthy, counts, {"{}": 0})
    assert_panels_show(tmp_path, {}, counts, {})
    others = [panel for panel in counts if panel["title"] != "Services down"]
    for down in (
        'holdfast_service_up{host="b",service="fabric"}',
        'up{job="holdfast",service="fabric"}',
        'up{job="holdfast",host="b",service="monitor"}',
    ):
        assert_panels_show(tmp_path, healthy | {down: 0}, others, {})


def test_the_dashboard_finds_its_data_source_by_a_variable() -> None:
    """So it works whatever the Prometheus data source is called in a user's Grafana."""
    variables = {variable["name"]: variable for variable in dashboard()["templating"]["list"]}
    assert (variables["datasource"]["type"], variables["datasource"]["query"]) == ("datasource", "prometheus")
    expected = {"type": "prometheus", "uid": "${datasource}"}
    assert variables["host"]["datasource"] == expected
    for panel in panels():
        assert panel["datasource"] == expected
        assert all(target["datasource"] == expected for target in panel["targets"])
    provisioned = (OBSERVABILITY / "grafana/provisioning/datasources/prometheus.yaml").read_text()
    assert "type: prometheus\n" in provisioned


def test_dashboard_uses_the_classic_grafana_schema() -> None:
    """Grafana reads the classic model from files, and a newer Grafana migrates an older schema itself.

    Version 41 is that of Grafana 12.0, which is therefore the oldest that the compose files support.
    """
    document = dashboard()
    assert document["schemaVersion"] == 41
    assert 0 < len(document["uid"]) <= 40
    assert document["title"]
    ids = [panel["id"] for panel in document["panels"]]
    assert len(set(ids)) == len(ids)
    for panel in panels():
        assert panel["type"] in {"stat", "timeseries", "state-timeline", "table"}
        assert panel["title"]
        references = [target["refId"] for target in panel["targets"]]
        assert len(set(references)) == len(references)


def test_panels_neither_overlap_nor_exceed_the_grid() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in dashboard()["panels"]:
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= _COLUMNS
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & taken, panel["title"]
        taken |= cells


def test_every_metric_is_on_the_dashboard() -> None:
    expressions = " ".join(dashboard_expressions())
    metrics = {
        name for name in known_metrics() if name.startswith("holdfast_") and not name.endswith(("_sum", "_count"))
    }
    assert {name for name in metrics if name not in expressions} == set()

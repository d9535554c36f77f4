"""An Alertmanager route that was written for the alerts of the previous release still matches.

The inputs are the cases of that release's alerts_test.yml, and those of today's. promtool evaluates both rule files
side by side on each. To record a release:

    git archive COMMIT:deploy/observability alerts.yml alerts_test.yml | xz > tests/releases/alerts/COMMIT.tar.xz
"""

import json
import os
import re
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import NamedTuple

import pytest

from . import PREVIOUS_COMMIT

pytestmark = pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")

OBSERVABILITY = Path(__file__).parents[2] / "deploy/observability"
MAX_DURATION_S = 420  # longer than every `for`


class Case(NamedTuple):
    name: str
    interval: str
    series: tuple[tuple[str, str], ...]

    @property
    def duration_s(self):
        """The time of the last sample. `1x4` stands for five samples."""
        counts = [sum(int(term.partition("x")[2] or 0) + 1 for term in values.split()) for _, values in self.series]
        return min((max(counts) - 1) * int(self.interval[:-1]) * {"s": 1, "m": 60}[self.interval[-1]], MAX_DURATION_S)


def read_released(name):
    with tarfile.open(Path(__file__).parent / f"alerts/{PREVIOUS_COMMIT}.tar.xz") as archive:
        return archive.extractfile(name).read().decode()


def add_healthy_state(series):
    """Add the sample by which the rules find a target's host. A service always exports it, but early cases omit it."""
    failed = 'component="NATS",state="failed"'
    added = {name.replace('"failed"', '"healthy"'): "0" for name, _ in series if failed in name}
    return tuple((added | dict(series)).items())


def read_cases():
    """Return each distinct input, under its latest name."""
    cases = {}
    for text in (read_released("alerts_test.yml"), (OBSERVABILITY / "alerts_test.yml").read_text()):
        for block in re.split(r"(?m)^  - (?=name:|interval:)", text)[1:]:
            series = tuple(re.findall(r"series: '(.*)',\s+values: \"(.*)\"", block))
            assert len(series) == len(re.findall(r"\bseries:", block)) > 0, block
            interval = re.search(r"interval: (\w+)", block)[1]
            cases[interval, series] = Case(block.partition("\n")[0].removeprefix("name: "), interval, series)
    return list(cases.values())


def isolate_released_rules():
    """Return the release's rules, renamed so that they neither read nor suppress today's."""
    rules = re.sub(r'(alert: |alertname=~?"|\|)Holdfast', r"\1OldHoldfast", read_released("alerts.yml"))
    rules = rules.replace("holdfast:", "old:").replace("{severity: ", "{release: old, was: ")
    return rules.replace('severity="critical"', 'release="old", was="critical"')


def list_fired(matchers, *, labels):
    fired = f'max_over_time(ALERTS{{alertstate="firing", {matchers}}}[1h])'
    return f'group by ({labels}) (label_replace({fired}, "name", "$1", "alertname", ".*?(Holdfast.*)"))'


def list_violations():
    """Yield queries whose results must be empty."""
    then = 'release="old", component!="disk"'  # the second page for a full disk, which the changelog lists
    now = 'release=""'
    # A host in the old alert must be in the new one too.
    for labels, host in (("name", ""), ("name, host", ', host!=""')):
        yield f"{list_fired(then + host, labels=labels)} unless on ({labels}) {list_fired(now, labels=labels)}"
    old, new = list_fired(f'{then}, was="critical"', labels="name"), list_fired('severity="critical"', labels="name")
    yield f"{old} unless on (name) {new}"


def run_promtool(directory, cases, queries):
    (released := directory / "released.yml").write_text(isolate_released_rules())
    files = [str(OBSERVABILITY / "alerts.yml"), str(released)]
    tests = [
        {
            "name": case.name,
            "interval": case.interval,
            "input_series": [{"series": name, "values": values} for name, values in add_healthy_state(case.series)],
            "promql_expr_test": [
                # The comment names the case in promtool's report.
                {"expr": f"{query} # {case.name}", "eval_time": f"{case.duration_s}s", "exp_samples": []}
                for query in queries
            ],
        }
        for case in cases
    ]
    document = {"rule_files": files, "evaluation_interval": "5s", "tests": tests}
    (file := directory / "test.yml").write_text(json.dumps(document))  # JSON is YAML
    environment = os.environ | {"GOGC": "400"}  # by default, garbage collection takes much of promtool's time
    result = subprocess.run(
        ["promtool", "test", "rules", file], env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.timeout(900)
def test_every_released_alert_fires_for_the_inputs_for_which_it_fired(tmp_path):
    run_promtool(tmp_path, read_cases(), list(list_violations()))


def test_the_renamed_rules_fire(tmp_path):
    """Otherwise the comparison would pass for any rules."""
    case = Case("quarantine", "5s", (('holdfast_quarantined{host="a",port="p"}', "1x9"),))
    fired = list_fired('release="old", was="critical"', labels="name")
    run_promtool(tmp_path, [case], [f"absent({fired})"])

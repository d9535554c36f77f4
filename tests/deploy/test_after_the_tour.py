"""The tour, and then a reader's next steps. The tests share one stack, and run in order."""

import base64
import json
import os
import re
import urllib.request
from functools import partial
from pathlib import Path

import pytest

from tests.browser import chromium
from tests.deploy import engine
from tests.deploy.host import Host
from tests.deploy.reader import as_typed
from tests.docs.blocks import ROOT, TOUR_PAGE
from tests.docs.shell import DocShell
from tests.node import install_examples, run_in

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(900)]
SCALED = ("aer", "coordinator", "dpc", "hotplug")


def read_examples(page, language):
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / "docs/reference" / page).read_text(), re.DOTALL)


@pytest.fixture(scope="module")
def stack(deploy):
    return deploy("compose.yaml", HOLDFAST_LOG_FORMAT="console")


@pytest.fixture(scope="module")
def folder(tmp_path_factory, keys):
    folder = tmp_path_factory.mktemp("reader")
    (folder / "deploy").mkdir()
    (folder / "deploy/keys").symlink_to(keys)
    return folder


def open_web_ui(stack, path):
    with open(f"{stack.environment['HOLDFAST_KEYS']}/page.password", "rb") as file:  # noqa: PTH123
        login = base64.b64encode(b"me:" + file.read().strip()).decode()
    url = f"http://127.0.0.1:{stack.environment['HOLDFAST_PAGE_PORT']}/{path}"
    request = urllib.request.Request(url, headers={"Authorization": f"Basic {login}"})
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60)


def read_web_ui(stack):
    """Return the items that a browser has when the host has been read."""
    items = {}
    with open_web_ui(stack, "events?host=lab") as stream:
        for line in (line for line in stream if line.startswith(b"data: {")):
            items |= json.loads(line[5:]).get("changed", {})
            if items.get("host/lab/", {}).get("stale_reason", "unread") is None:
                break
    return items


def read_health(container):
    return engine.inspect(container)["State"]["Health"]["Status"]


def assert_healthy(stack):
    stack.eventually(lambda: "host lab: healthy" in stack.holdfast("status")[1] or None, "a healthy host")
    (status,) = stack.run_json("status")
    doctor = {check["name"]: check["says"] for check in stack.run_json("doctor")}
    assert (status["health"], doctor["health"], read_web_ui(stack)["host/lab/"]["health"]) == ("healthy",) * 3
    return status


def test_the_tour_ends_healthy_and_the_web_ui_shows_what_has_happened(stack, folder):
    variables = {name: value for name, value in stack.environment.items() if name != "PATH"}
    shell = DocShell(folder, **variables, COMPOSE_PROJECT_NAME=stack.project)
    shell.environment["COMPOSE_FILE"] = str(stack.files / "compose.yaml")
    shell.run_commands(as_typed(TOUR_PAGE, shell))
    assert_healthy(stack)
    items = read_web_ui(stack)
    findings = [item for name, item in items.items() if name.startswith("finding/")]
    assert "Malformed TLP" in [item["title"] for item in findings]
    assert not re.search("--escalate|inaccessible", str([(item["title"], item["advice"]) for item in findings]))
    rows = sorted((item for name, item in items.items() if name.startswith("event/")), key=lambda row: row["at"])
    assert rows[0]["error"] == "Fatal: MalfTLP"
    interrupted = next(row["lease"] for row in rows if row["port"] == "0000:02:00.0")
    with open_web_ui(stack, f"story?host=lab&lease={interrupted}") as reply:
        lanes = {lane["name"]: lane["bars"][-1] for lane in json.load(reply)["lanes"]}
    assert lanes["no heartbeat"]["end"] == lanes["taken over 0000:02:00.0"]["start"]
    assert lanes["step verify"]["end"] <= lanes["no coordinator"]["start"]


async def test_a_browser_shows_the_failed_recovery_that_the_tour_explains(stack):
    """With SCREENSHOTS=DIR, this also saves the tour's picture, web-ui.png."""
    password = (Path(stack.environment["HOLDFAST_KEYS"]) / "page.password").read_text().strip()
    login = base64.b64encode(f"me:{password}".encode()).decode()
    async with chromium() as tab:
        await tab.call("Network.enable")
        await tab.call("Network.setExtraHTTPHeaders", headers={"Authorization": f"Basic {login}"})
        await tab.set_viewport(1400, height=1760)
        await tab.open(f"http://127.0.0.1:{stack.environment['HOLDFAST_PAGE_PORT']}/")
        await tab.wait_until("['Recovery failed', 'Timeline'].every((text) => document.body.innerText.includes(text))")
        if directory := os.environ.get("SCREENSHOTS"):
            await tab.screenshot(Path(directory, "web-ui.png"), full_page=False)


def test_the_javascript_examples_work_and_a_subscriber_gets_each_missed_event_once(stack, folder):
    run = partial(run_in, folder)
    install_examples(folder, stack.environment["HOLDFAST_PORT"])
    assert re.search(r"(?s)3b:00.0': 'kept'.*03:00.0': 'kept'", run("node", "inject.mjs"))
    before, missed = run("node", "fetch.mjs").splitlines(), []
    for device in ("03:00.0", "04:00.0", "05:00.0", "7f:00.0", "3b:00.0") * 2:
        Host(stack).run("inject", "error", device, "--name", "CmpltTO", "--severity", "fatal")

    def fetch():
        missed.extend(run("node", "fetch.mjs").splitlines())
        return sum("recovery.closed" in line for line in missed) == 10 or None

    stack.eventually(fetch, "ten recoveries")
    assert [int(line.split()[0]) for line in before + missed] == [*range(1, len(before + missed) + 1)]


def test_a_broken_or_missing_topology_is_named_and_changes_nothing(stack, folder):
    generations, file = Host(stack).generations(), folder / "broken.toml"
    stack.environment["HOLDFAST_TOPOLOGY"] = str(file)
    code, output = stack.try_compose("run", "--rm", "--no-deps", "-T", "machine")
    assert (bool(code), f"does not exist: {file}" in output, file.exists()) == (True, True, False), output
    file.write_text("[[function]]\nadress = 1\n")
    stack.try_compose("up", "-d")
    line = r"broken\.toml.*unknown field `adress`"
    stack.eventually(lambda: re.search(line, stack.compose("logs", "--tail", "1", "machine")), "the fault")
    running = engine.docker("ps", "-q", "-f", f"name={stack.project}.fabric").split()  # Compose 2 has stopped it
    for fabric in running:
        stack.eventually(lambda id_=fabric: read_health(id_) == "unhealthy" or None, "an unhealthy fabric")
    del stack.environment["HOLDFAST_TOPOLOGY"]
    stack.up()
    assert Host(stack).generations() == generations


def test_another_topology_is_healthy_and_keeps_the_history(stack, folder):
    (folder / "mine.toml").write_text(*read_examples("topology.md", "toml"))
    stack.environment["HOLDFAST_TOPOLOGY"] = str(folder / "mine.toml")
    stack.up()
    (port,) = assert_healthy(stack)["ports"]
    assert [(device["function"], device["driver"]) for device in port["devices"]] == [("0000:01:00.0", "nvme")]
    assert "MalfTLP" in Host(stack).run("history", "5e:00.0")


def test_p3_a_standby_finishes_the_recovery_of_a_killed_coordinator(stack):
    host, generations = Host(stack), Host(stack).generations()
    stack.compose("up", "-d", *(f"--scale={service}=2" for service in SCALED))

    def list_standbys():
        standbys = {item["service"]: item["standby"] for item in assert_healthy(stack)["services"] if item["standby"]}
        return standbys if len(standbys) == len(SCALED) else None

    (standby,) = stack.eventually(list_standbys, "all standbys")["coordinator"]
    assert {stack.run_json("status")[0]["health"] for _ in range(8)} == {"healthy"}
    assert [item["was"] for item in stack.run_json("log-level", "dpc", "warning")] == ["info", "info"]
    (active,) = (replica for replica in stack.replicas("coordinator") if replica not in standby)
    host.run("inject", "driver", "01:00.0", "--driver", "delay_s={error_detected=20}")
    host.run("inject", "dpc", "01:00.0")
    lease = stack.eventually(lambda: stack.run_json("status")[0]["ports"][0]["lease"], "the lease")
    engine.docker("kill", active)
    host.wait_for_recovery(lease)
    assert re.search(r"(?s)taken over by a new coordinator.*01:00.0 kept", host.run("logs", lease))
    assert_healthy(stack)
    assert host.generations() == generations


def test_a_second_fabric_says_why_it_exits(stack):
    first = stack.container("fabric")
    started = engine.inspect(first)["State"]["StartedAt"]
    stack.try_compose("up", "-d", "--scale=fabric=2", "fabric")
    stack.eventually(lambda: "another fabric service is running" in stack.compose("logs", "fabric") or None, "why")
    assert_healthy(stack)
    assert engine.inspect(first)["State"]["StartedAt"] == started

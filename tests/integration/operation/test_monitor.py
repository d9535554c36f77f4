"""The monitor as a process, next to services that renew their ownership by reading, as on a real host."""

import asyncio
import json
import subprocess
import sys

import pytest
from prometheus_client.parser import text_string_to_metric_families

from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.services.monitor.__main__ import check_settings, read_installation
from holdfast.shared.keys.link import fingerprint
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.hosts import HostSummary
from holdfast.shared.protocol.records import OwnershipRecord
from holdfast.shared.runtime import FatalError, Settings, connect
from tests.http_client import get
from tests.integration.bench import LONG_TIMEOUTS
from tests.integration.fleet.rig import CARD, TIMEOUT_S, eventually
from tests.topologies import slot


async def test_monitor_publishes_summaries_and_serves_all_metrics(tmp_path):
    (topology := tmp_path / "topology.toml").write_text(slot(1))
    addresses, summaries = {}, asyncio.Queue()

    def on_line(name, line):
        if '"health served"' in line:
            addresses[name] = json.loads(line)["url"].removeprefix("http://")

    async def scrape(metric, label):
        _, _, text = await get(f"http://{addresses['monitor']}/metrics")
        samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
        return {sample.labels[label]: sample.value for sample in samples if sample.name == metric}

    async def has_health(state):
        return await scrape("holdfast_host_health", "state") == {state: 1}

    async def is_aer_down():
        return await scrape("holdfast_service_up", "service") == dict.fromkeys(stack.services, 1) | {"aer": 0}

    environment = {**LONG_TIMEOUTS, "HOLDFAST_OWNER_RENEWAL": "read", "HOLDFAST_METRICS": "127.0.0.1:0"}
    async with SubprocessStack(topology, environment=environment, on_line=on_line) as stack:
        sources = ",".join(f"{name}={address}" for name, address in addresses.items())
        stack.service_environments["monitor"] = {"HOLDFAST_METRICS_SOURCES": sources}
        bus = await connect(Settings(nats_url=stack.url, instance="test"), "test", create_streams=False)
        try:
            await bus.subscribe(subjects.summary("lab"), HostSummary, summaries.put_nowait)
            assert (await bus.get(subjects.owner_key("lab", "aer"))).decode_as(OwnershipRecord).renews_by_reading
            await (await stack.spawn("monitor")).wait_ready(TIMEOUT_S)
            first = await asyncio.wait_for(summaries.get(), TIMEOUT_S)
        finally:
            await bus.close()
        assert (first.health, first.mode, first.open_leases, first.installation) == ("healthy", "simulator", 0, "")
        assert (await get(f"http://{addresses['monitor']}/readyz"))[0] == 200
        assert await has_health("healthy")

        stack.kill("aer")
        assert (await stack.run_command("reset", CARD)).exit_code == 0
        await eventually(lambda: has_health("failed"), "the failure of aer")
        await eventually(is_aer_down, "every service but aer")
    assert stack.processes["monitor"].exit_code == 0


def test_settings_are_checked_before_the_start(tmp_path):
    ca = tmp_path / "ca.pem"
    with pytest.raises(FatalError, match="HOLDFAST_NATS_CA"):
        check_settings(Settings(nats_ca=ca))
    with pytest.raises(FatalError, match="HOLDFAST_HOSTS"):
        check_settings(Settings(hosts=("a", "b")))
    ca.write_bytes(b"certificate")
    assert read_installation(Settings(nats_ca=ca)) == fingerprint(b"certificate")


def test_monitor_does_not_import_cryptography():
    program = "import sys, holdfast.services.monitor.__main__; sys.exit('cryptography' in sys.modules)"
    subprocess.run((sys.executable, "-c", program), check=True)

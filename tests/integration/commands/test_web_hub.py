"""The web UI in Chromium on a real hub, with two running hosts that report through their monitors."""

import json
import shlex

from holdfast.services.laboratory.stack.subprocess_stack import WEB_UI_PROCESS
from tests.browser import chromium, needs_chromium
from tests.integration.bench import READY_TIMEOUT_S
from tests.integration.commands.web_console import Console, text_of, texts_of
from tests.integration.fleet.rig import Fleet, run
from tests.simulated import on_processes

pytestmark = [on_processes("module"), needs_chromium]

CARD = "0000:01:00.0"


async def test_the_overview_leads_to_a_failed_host_and_a_copied_command_acts_on_that_host(tmp_path):
    async with Fleet(tmp_path) as fleet, chromium() as tab:
        for host in ("well", "hung"):
            await fleet.add_and_start(host)
        await fleet.on_hub("inject", "hang", CARD, "--reason", "all_ones", "--host", "hung")
        for stack in fleet.stacks.values():
            stack.service_environments["monitor"] = {"HOLDFAST_METRICS": "off"}
            await stack.spawn("monitor")
        stack = fleet.stacks["well"]  # only to start and stop the process, which connects to the hub
        settings = {"HOLDFAST_PAGE": "127.0.0.1:0", "HOLDFAST_PAGE_BUTTONS": "on"}
        stack.service_environments[WEB_UI_PROCESS] = fleet.environment() | settings
        line = await (await stack.spawn(WEB_UI_PROCESS)).wait_ready(READY_TIMEOUT_S)
        console = Console(None, tab, json.loads(line)["url"])

        await console.open("")
        await console.wait_banner("failed", "2 hosts: 1 failed, 1 healthy")
        assert await tab.evaluate(texts_of(".host a")) == ["hung", "well"]
        await console.click("document.querySelector('.host .problem')")
        await console.wait_banner("failed", "hung: Failed")
        await console.press("Reset")
        output = await tab.wait_until(text_of("#button-result pre"))
        await console.wait_banner("healthy", "hung: Healthy")

        _, _, *arguments = shlex.split(output.splitlines()[0])
        await run(*arguments, **fleet.environment(), HOLDFAST_HOST="well")
        assert "recovery.started" not in {event.what for event in await fleet.events("well", on_hub=False)}
        await tab.wait_until(f"{texts_of('.event')}.filter((row) => row.includes('escalation')).length === 2")

        await fleet.stacks["hung"].stop()
        await console.wait_banner("unknown", "Last heard")

"""A hub is upgraded first, so it shows and commands the hosts of the previous release."""

import asyncio
import json
import os
from functools import partial

import pytest

from holdfast.services.laboratory.stack.subprocess_stack import SIMULATOR_SERVICES
from holdfast.shared.base.errors import ExitCode
from tests.integration.fleet.rig import CARD, Fleet
from tests.side_by_side.mixed_stack import MixedStack

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]
# The previous release would approve these without a look at the device's users.
UNCHECKED_COMMANDS = (
    ("reset", CARD, "--dry-run"),
    ("hold", CARD, "--dry-run"),
    ("power", "off", "slot:1", "--yes"),
)


async def test_a_hub_shows_and_resets_a_host_of_the_previous_release(previous_python, tmp_path):
    async with Fleet(tmp_path) as fleet:
        join = ("-P", "-m", "holdfast", "join", await fleet.add("a"), "--keys", fleet.keys("a"))
        joining = await asyncio.create_subprocess_exec(previous_python, *join, env=os.environ | {"HOLDFAST_HOST": "a"})
        assert await joining.wait() == 0
        await fleet.start_host("a", make_stack=partial(MixedStack, python=previous_python, old=SIMULATOR_SERVICES))

        assert CARD in (await fleet.on_hub("status", "--host", "a"))[0]
        await fleet.on_hub("doctor", "--host", "a", key="viewer")
        for options in ((), ("--method", "bus")):
            out, _ = await fleet.on_hub("reset", CARD, *options, "--yes", "--json", "--host", "a")
            assert json.loads(out)["verdicts"][CARD] == "kept"
        await fleet.on_hub("hold", CARD, "--host", "a", "--drivers", "unbind", "--", "true")
        await fleet.on_hub("inject", "hang", CARD, "--host", "a")
        await fleet.on_hub("reset", CARD, "--escalate", "--yes", "--host", "a")
        await fleet.on_hub("power", "on", "slot:1", "--yes", "--host", "a")
        for command in UNCHECKED_COMMANDS:
            _, err = await fleet.on_hub(*command, "--host", "a", code=ExitCode.POLICY)
            assert "host a runs an older release" in err
        await fleet.assert_hub_has_every_event_once("a")
